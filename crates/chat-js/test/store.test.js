// The contract of `Store` for every kind, and SQLite's promises about its file.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readdirSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { createInterface } from 'node:readline';
import { after, test } from 'node:test';
import { indexedDbStore } from '../dist/index.js';
import { sqliteStore } from '../dist/sqlite.js';
import { openDatabase, STORES } from './stores.js';

const IN_USE = { code: 'storage', message: /another process or connection/ };
const home = mkdtempSync(join(tmpdir(), 'magpie-store-'));
after(() => rmSync(home, { recursive: true }));

const save = (store, records) => store.save(new Map(Object.entries(records)));
const load = async (store, prefix = '') => Object.fromEntries(await store.load(prefix));
const newFile = () => join(mkdtempSync(join(home, 'file-')), 'chat.db');

for (const [name, create] of Object.entries(STORES)) {
  test(`${name}: a prefix selects exactly its records, with their values unchanged`, async () => {
    const store = create(home);
    const records = {
      'a_%/': null,
      'a_%/한글': { text: '안녕\0\ud800"\\', list: [1.5, true] },
      'a_%/😀': '007',
      'a_%/\'"\u{10ffff}': 0,
    };
    await save(store, { ...records, 'a_%': 1, 'a_%0': 1, 'A_%/': 1, 'abc/': 1 });
    assert.deepEqual(await load(store, 'a_%/'), records);
    assert.deepEqual(await load(create(home)), {});
  });

  test(`${name}: calls take effect in their order, and undefined deletes`, async () => {
    const store = create(home);
    const saves = [
      { a: 1, b: 1 },
      { a: 2, c: 2 },
      { a: undefined },
      { a: 4, b: undefined, d: undefined },
      {},
    ].map((records) => save(store, records));
    assert.deepEqual(await load(store), { a: 4, c: 2 });
    await Promise.all(saves);
  });

  test(`${name}: a lock has one holder, and passes over a claim that was aborted`, async () => {
    const store = create(home);
    const [first, second, third] = [1, 2, 3].map(() => new AbortController());
    await store.lock('a', first.signal);
    const aborted = store.lock('a', second.signal);
    const next = store.lock('a', third.signal).then(() => first.signal.aborted);
    second.abort();
    await assert.rejects(aborted);
    await store.lock('b', third.signal);
    first.abort();
    assert.ok(await next);
    third.abort();
    await assert.rejects(store.lock('a', third.signal));
  });

  test(`${name}: clear calls the current listeners, and leaves an empty store that works`, async () => {
    const store = create(home);
    const calls = [];
    const ended = new AbortController();
    const current = new AbortController();
    store.onClear(() => calls.push('current'), current.signal);
    store.onClear(() => calls.push('ended'), ended.signal);
    ended.abort();
    await Promise.all([save(store, { a: 1 }), store.clear()]);
    await save(store, { b: 2 });
    assert.deepEqual([calls, await load(store)], [['current'], { b: 2 }]);
    current.abort();
  });
}

test('SQLite: a file name or a promise is not a database', () => {
  for (const wrong of [undefined, 'chat.db', Promise.resolve()]) {
    assert.throws(() => sqliteStore(wrong), { code: 'bad_request' });
  }
});

test('SQLite: a second connection is refused until the first has closed', async () => {
  const file = newFile();
  const [first, second, third] = [1, 2, 3].map(() => openDatabase(file));
  assert.equal(sqliteStore(first), sqliteStore(first));
  await save(sqliteStore(first), { a: 1 });
  await assert.rejects(load(sqliteStore(second)), IN_USE);
  first.close();
  assert.deepEqual(await load(sqliteStore(second)), { a: 1 });
  // A store that has only read holds the lock too.
  await assert.rejects(load(sqliteStore(third)), IN_USE);
  second.close();
});

test('SQLite: a save to a full database changes nothing, and the next one works', async () => {
  const database = openDatabase(newFile());
  database.exec('PRAGMA max_page_count = 10');
  const store = sqliteStore(database);
  await save(store, { a: 1 });
  await assert.rejects(save(store, { a: undefined, b: 2, c: 'x'.repeat(100_000) }), {
    code: 'storage',
    message: /full/,
  });
  await save(store, { d: 4 });
  assert.deepEqual(await load(store), { a: 1, d: 4 });
});

test('SQLite: deleted, replaced and cleared text leaves the file and its journal', async () => {
  const file = newFile();
  const store = sqliteStore(openDatabase(file));
  const marks = (text) => [...new Set(text.match(/<text \d+>/g))].sort();
  const files = () => readdirSync(dirname(file)).filter((name) => !name.endsWith('.lock'));
  const onDisk = () =>
    marks(
      files()
        .map((name) => readFileSync(join(dirname(file), name), 'latin1'))
        .join(),
    );
  // Records of many sizes make SQLite move them between pages.
  let seed = 1;
  const random = (bound) => {
    seed = (seed * 48_271) % 2_147_483_647;
    return seed % bound;
  };
  for (let round = 0; round < 100; round++) {
    const text = (index) => {
      if (random(3) === 0) return undefined;
      const repeatsMax = random(20) === 0 ? 1000 : 40;
      return `<text ${round}${index}>`.repeat(2 + random(repeatsMax));
    };
    await store.save(
      new Map(Array.from({ length: 10 }, (_, index) => [`key${random(300)}`, text(index)])),
    );
    assert.deepEqual(onDisk(), marks(JSON.stringify(await load(store))));
  }
  await store.clear();
  assert.deepEqual(onDisk(), []);
});

test('SQLite: a process locks its file, and its confirmed saves survive a kill', async (context) => {
  const file = newFile();
  // The WebAssembly build never rolls a journal back, so only a native driver is killed while it
  // writes.
  const writer = `
    import { sqliteStore } from '../dist/sqlite.js';
    import { openDatabase } from './stores.js';
    const store = sqliteStore(openDatabase(process.argv[1]));
    for (let count = 1; process.env.SQLITE || count <= 20; count++) {
      await store.save(new Map([['first', count], ['filler', String(count).repeat(100_000)], ['last', count]]));
      console.log(String(count));
    }
    process.stdin.resume();`;
  const child = spawn(process.execPath, ['--input-type=module', '--eval', writer, file], {
    cwd: new URL('.', import.meta.url),
    stdio: ['pipe', 'pipe', 'inherit'],
  });
  context.after(() => child.kill());
  const exited = once(child, 'exit');
  const store = sqliteStore(openDatabase(file));
  let confirmed;
  for await (confirmed of createInterface({ input: child.stdout })) {
    if (confirmed !== '20') continue;
    await assert.rejects(load(store), IN_USE);
    child.kill('SIGKILL');
  }
  assert.deepEqual(await exited, [null, 'SIGKILL']);
  // The lock of the WebAssembly build is a directory.
  rmSync(`${file}.lock`, { recursive: true, force: true });
  const { first, last } = await load(store);
  assert.ok(first >= Number(confirmed));
  assert.equal(last, first);
});

test('IndexedDB: a tab that has missed a logout learns of it, and cannot write again', async (context) => {
  // A cached page gets no broadcast.
  context.mock.method(BroadcastChannel.prototype, 'postMessage', () => {});
  for (const hasLoggedInAgain of [false, true]) {
    const [cached, other] = [1, 2].map(() => indexedDbStore(`missed-${hasLoggedInAgain}`));
    const client = new AbortController();
    cached.onClear(() => client.abort(), client.signal);
    await save(cached, { a: 1 });
    await other.clear();
    if (hasLoggedInAgain) await save(other, {});
    await assert.rejects(save(cached, { b: 2 }));
    assert.deepEqual([client.signal.aborted, await load(other)], [true, {}]);
  }
});
