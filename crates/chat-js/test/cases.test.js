// Plays the cases of `cases/` against the modules without I/O.

import assert from 'node:assert/strict';
import { readdirSync, readFileSync } from 'node:fs';
import { test } from 'node:test';
import { Cache } from '../dist/cache.js';
import { PAGE } from '../dist/copy.js';
import { ChatError } from '../dist/errors.js';
import { follow } from '../dist/excerpt.js';
import { toEntry } from '../dist/protocol.js';
import { Roster } from '../dist/roster.js';
import { findPublished } from '../dist/search.js';
import { toEvents, toMessages } from '../dist/timeline.js';

const DIRECTORY = new URL('../cases/', import.meta.url);

/** The parts of `value` that `pattern` names. */
function project(value, pattern) {
  if (Array.isArray(value)) {
    return value.map((element, index) => project(element, pattern?.[index]));
  }
  if (!value || !pattern || typeof value !== 'object') return value ?? null;
  return Object.fromEntries(
    Object.keys(pattern).map((name) => [name, project(value[name], pattern[name])]),
  );
}

function device() {
  const cache = new Cache('ann');
  const roster = new Roster();
  const copy = () => cache.copies.get('chat/1');
  let now = 0;
  let need;
  let isFiltered;
  let outcome;
  let excerpt;
  return {
    list: (pages) => cache.takeList(pages, now),
    live(message) {
      copy().takeLive(toEntry(message));
      roster.takeMessage(message.sender);
    },
    notice(notice) {
      if (notice.user) roster.takeNotice(notice, now);
      else if (notice.event === 'stale') roster.takeEnd();
      else copy().takeMarker(notice.read);
    },
    watch: (answer) => roster.takeAnswer(answer),
    open() {
      copy().wanted = PAGE;
    },
    mark: (marks) => copy().mark({ ...copy().unsent, ...marks }),
    request({ before, after, amends_upto, without_quiet }) {
      need = copy().need;
      const { request } = need;
      assert.deepEqual(
        [request.before, request.after, request.amends_upto],
        [before, after, amends_upto],
      );
      isFiltered = without_quiet;
      assert.ok(request.without_quiet || !isFiltered);
    },
    page: (page) => copy().takePage(need, { ...page, isFiltered }),
    refusal: () => copy().takeRefusal(need),
    time(time) {
      now = time;
      if (copy()?.nextExpiry <= now) copy().expire(now);
    },
    async resend({ key, after, age_ms, expiry_s, pages }) {
      const answer = (page) =>
        page.code ? Promise.reject(new ChatError(page.code, 'refused')) : page;
      const link = { isRefusal: () => true, request: async () => answer(pages.shift()) };
      const found = findPublished(
        link,
        'ann',
        { topic: 'chat/1', key, expiresIn: expiry_s },
        { time: Date.now() - age_ms, after },
      );
      outcome = await found.then(
        (id) => id ?? 'send',
        (error) => error.code,
      );
      assert.deepEqual(pages, []);
    },
    window({ messages, older, newer, cursor }) {
      excerpt = { entries: messages.map(toEntry), older, newer, cursor };
    },
    later({ messages, upto }) {
      excerpt = follow(excerpt, messages.map(toEntry), upto);
    },
    broker_time(time) {
      outcome = cache.hasExpiredEarly(time) ? 'start_over' : 'keep';
    },
    expect(expected) {
      const { newest = [], range } = copy()?.stored ?? {};
      const state = {
        messages: toMessages(copy()?.entries ?? [], copy()?.reactionsFrom),
        events: toEvents(copy()?.events ?? []),
        window: toMessages(excerpt?.entries ?? []),
        chats: cache.summaries,
        members: roster.members(now),
        stored: [
          ...new Set([...newest, ...(range?.entries ?? [])].map((entry) => entry.id)),
        ].sort(),
        request: copy()?.need,
        outcome,
      };
      assert.deepEqual(project(state, expected), expected);
    },
  };
}

for (const file of readdirSync(DIRECTORY).filter((name) => name.endsWith('.json'))) {
  for (const { name, steps } of JSON.parse(readFileSync(new URL(file, DIRECTORY)))) {
    test(`${file}: ${name}`, async () => {
      const events = device();
      for (const [[event, value]] of steps.map(Object.entries)) await events[event](value);
    });
  }
}
