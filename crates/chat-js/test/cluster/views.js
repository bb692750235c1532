// Compares each view of a caught-up client with that of a new client, over the same range.

import assert from 'node:assert/strict';
import { eventsOf } from '../../dist/events.js';
import { eventually } from './rig.js';

/** Subscribes to states, and returns the function that ends all those subscriptions. */
export function subscribe(...states) {
  const ends = states.map((state) => state.subscribe(() => {}));
  return () => ends.forEach((end) => end());
}

/** Repeats the comparison until both sides agree. */
const agree = (read, view, fresh, label) =>
  eventually(() => assert.deepEqual(read(view), read(fresh), label));

/** Loads as much into a new chat or window as the other one shows, and compares both. */
async function compareMessages(view, fresh, label) {
  await eventually(async () => {
    const shown = view.messages.get();
    const { hasOlder, hasNewer } = view.status.get();
    const first = hasOlder ? shown[0]?.id : '';
    const last = hasNewer ? shown.at(-1)?.id : '~';
    const lacks = (message, id) => !message || id(message.id);
    while (fresh.status.get().hasOlder && lacks(fresh.messages.get()[0], (id) => id > first)) {
      await fresh.loadOlder();
    }
    while (fresh.status.get().hasNewer && lacks(fresh.messages.get().at(-1), (id) => id < last)) {
      await fresh.loadNewer();
    }
    assert.notEqual(fresh.status.get().isReady, false);
    const expected = fresh.messages.get().filter(({ id }) => id >= first && id <= last);
    assert.deepEqual(shown, expected, label);
  });
}

/**
 * `opened` has the chat's open `window` and `selection`, each with the function `again` that
 * creates it for another chat object, and its `quote` likewise.
 */
export async function compareChat(chat, fresh, opened, label) {
  if (chat.messages.isUsed) {
    const end = subscribe(fresh.messages, eventsOf(fresh), fresh.members);
    await compareMessages(chat, fresh, `${label}: the messages`);
    const start = chat.status.get().hasOlder ? chat.messages.get()[0].id : '';
    const events = (one) =>
      eventsOf(one)
        .get()
        .filter(({ id }) => id > start);
    await agree(events, chat, fresh, `${label}: the events`);
    const members = (one) => one.members.get().map((member) => ({ ...member, typing: false }));
    await agree(members, chat, fresh, `${label}: the members`);
    const status = (one) => ({ ...one.status.get(), hasOlder: undefined });
    await agree(status, chat, fresh, `${label}: the status`);
    end();
  }
  for (const name of ['window', 'selection']) {
    const view = opened[name];
    if (!view) continue;
    const again = view.again(fresh);
    const end = subscribe(again.messages, again.events);
    await compareMessages(view, again, `${label}: the ${name}`);
    const ids = view.messages.get().map(({ id }) => id);
    const events = (one) => one.events.get().filter(({ target }) => ids.includes(target));
    await agree(events, view, again, `${label}: the events of the ${name}`);
    end();
  }
  if (opened.quote) {
    const again = opened.quote.again(fresh);
    const end = subscribe(again);
    await eventually(() => assert.notEqual(again.get(), undefined));
    await agree((state) => state.get(), opened.quote, again, `${label}: the quote`);
    end();
  }
}

export function compareLists(client, fresh, label) {
  // With exactly 99 unread messages, a client need not know whether there are more.
  const rows = ({ chats }) =>
    chats.get().map((row) => ({ ...row, more: row.more || row.unread === 99 }));
  return agree(rows, client, fresh, `${label}: the chat list`);
}
