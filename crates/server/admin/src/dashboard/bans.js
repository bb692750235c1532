// Who may not connect: clients, users, addresses, networks and keys.

import { ask, one, query as path } from './api.js';
import { dialog } from './dialog.js';
import { facts, field, make } from './dom.js';
import { list, searching } from './list.js';
import { adminButton } from './login.js';
import { disconnected } from './preview.js';
import { visibleTarget } from './unseen.js';
import { moment } from './words.js';

/** Bans that are read at once when one is searched for. */
const READ = 5000;
const KINDS = [['client', 'client id'], ['user', 'user name'], ['address', 'IP address'], ['network', 'network (CIDR, e.g. 192.0.2.0/24)'], ['key', 'public key (SHA-256, in hexadecimal)']];
const LENGTHS = [['', 'permanent'], ['3600', '1 hour'], ['86400', '1 day'], ['604800', '1 week'], ['2592000', '30 days']];

export function show(main, { query, signal }) {
  const bans = list({
    name: 'Bans',
    query,
    signal,
    find: [{ name: 'text', label: 'Target or reason contains' }],
    actions: [adminButton('Add a ban', () => editBan({}).then(bans.changed), { class: 'main' })],
    columns: [
      { title: 'Target', cell: ({ target }) => visibleTarget(target) },
      { title: 'Expires', is: 'brief', cell: expires },
      { title: 'Reason', cell: ({ reason }) => reason || '–' },
      { title: '', is: 'do', cell: (ban) => [
        adminButton('Edit', () => editBan(ban).then(bans.changed), { class: 'quiet', 'aria-label': `Edit the ban of ${ban.target}` }),
        adminButton('Lift', () => lift(ban), { class: 'quiet danger', 'aria-label': `Lift the ban of ${ban.target}` }),
      ] },
    ],
    empty: 'There are no bans.',
    load: ({ text }, after, limit, until) => {
      const load = async (from, most) => {
        const page = await ask(path('bans', { after: from, limit: most }), { signal: until });
        return { rows: page.bans, next: page.next };
      };
      return searching(text, ({ target, reason }) => [target, reason], (ban) => ban.target, after, limit, load, READ);
    },
  });

  async function lift({ target }) {
    await bans.changed(await dialog({
      title: `Lift the ban of ${visibleTarget(target)}?`, text: 'Affected clients can connect again immediately.', yes: 'Lift the ban',
      submit: () => ask(one('bans', target), { method: 'DELETE' }),
    }));
  }

  main.append(make('h1', {}, 'Bans'), bans.element);
}

/** Bans somebody, or changes the reason and the end of a ban. */
export async function editBan({ target, reason, until_ms: until }) {
  // The ban of a client's page may be a new one.
  const isNew = until === undefined;
  const lengths = isNew ? LENGTHS : [['same', 'unchanged'], ...LENGTHS];
  const who = target ? [] : [field('Type', { name: 'kind' }, KINDS), field('Value', { name: 'which', required: true })];
  const draft = await dialog({
    title: target ? `Ban ${target}` : 'Add a ban',
    text: 'Matching clients are disconnected immediately, on all nodes.',
    fields: [...who, field('Duration', { name: 'length' }, lengths), field('Reason', { name: 'reason', maxlength: 256, value: reason, 'data-prose': true, hint: 'Visible to operators only.' })],
    yes: isNew ? 'Preview' : 'Save',
    submit: async (given) => {
      const route = one('bans', target ?? `${given.kind}:${given.which}`);
      const save = (note) => ask(route, { method: 'PUT', body: { reason: note, ...end(given.length, until) } });
      const preview = await ask(`${route}/preview`);
      if (isNew) return { given, save, preview };
      if (!preview.existing) throw new Error('This ban has been lifted, or has expired. To ban again, add a new one.');
      return save(given.reason);
    },
  });
  return draft && isNew ? confirm(draft) : draft;
}

/** Shows the effect of a new ban, and the ban that it would replace. */
function confirm({ given, save, preview }) {
  const { existing } = preview;
  const target = visibleTarget(preview.target);
  if (!existing) return dialog({ title: `Ban ${target}?`, text: disconnected(preview), yes: 'Ban', isDangerous: true, submit: () => save(given.reason) });
  const reason = given.reason || existing.reason;
  return dialog({
    title: `Replace the ban of ${target}?`,
    text: [make('p', { class: 'note warn' }, 'This target is already banned.'), facts([
      ['Expires now', expires(existing)], ['Reason now', existing.reason || '–'],
      ['New duration', LENGTHS.find(([length]) => length === given.length)[1]], ['New reason', reason || '–'],
    ])],
    yes: 'Replace the ban',
    isDangerous: true,
    submit: () => save(reason),
  });
}

/** @param {{ until_ms: number | null }} ban */
function expires({ until_ms: until }) {
  return until === null ? 'never' : moment(until);
}

/** What is chosen of `lengths`, as the node has it; nothing for a ban that never ends. */
function end(length, until) {
  if (length === 'same') return until === null ? {} : { until_ms: until };
  return length ? { for_s: Number(length) } : {};
}
