// Tells the service when the user has read something, so that it lowers the badges of the user's phones.

import { ask } from './service.js';

/** A message that is read sooner causes no push event. If another notification has counted it, the service counts again by itself. */
const PUSHED_AFTER_MS = 2000;
/** The service counts two seconds after a request, so a request also covers the next second. */
const COVERED_MS = 1000;
const RETRY_MS = 10_000;

export function reportReading(client) {
  /** For each chat that counts in the badge: its unread messages, and since when it has some. */
  let counted = new Map();
  let reportedAt = -Infinity;
  let retry;
  let wasOnline = false;

  function report() {
    if (client.status.get().state !== 'online' || performance.now() - reportedAt < COVERED_MS) return;
    reportedAt = performance.now();
    clearTimeout(retry);
    ask('POST', '/api/badge').catch(() => (retry = setTimeout(report, RETRY_MS)));
  }

  client.chats.subscribe((rows) => {
    const now = Date.now();
    const before = counted;
    const unread = rows.filter((row) => row.unread > 0 && !(row.mutedUntil > now));
    counted = new Map(unread.map((row) => [row.topic, { unread: row.unread, since: before.get(row.topic)?.since ?? Math.min(now, row.newest?.time ?? 0) }]));
    const hasFallen = ([topic, { unread, since }]) => (counted.get(topic)?.unread ?? 0) < unread && now - since > PUSHED_AFTER_MS;
    if ([...before].some(hasFallen)) report();
  });
  // The library sends the markers of an offline time when it reconnects.
  client.status.subscribe(({ state }) => {
    if (state === 'online' && !wasOnline) report();
    wasOnline = state === 'online';
  });
}
