// Bounds the reactions and events of a range or an excerpt. The newest ones stay: the highest id of
// each sender and emoji counts, so they never show a reaction that was taken back.

import { type Entry, later, type PageRequest } from './protocol.js';
import { isEvent, isQuiet } from './timeline.js';

/** The number of quiet entries that a chat or a window loads and keeps. */
export const QUIET_MAX = 2000;
/** The number of events that it keeps if the application shows them. */
export const EVENTS_MAX = 20_000;
export const QUIET_PAGE = 500;

/** Entries of these kinds may be missing before these ids. */
export interface Horizons {
  /** This also holds for the events that have a target. */
  reactionsFrom?: string;
  eventsFrom?: string;
}

/** A horizon that follows this id, and precedes all higher ids. */
export const justAfter = (id: string): string => `${id}~`;

/** Selects what precedes a horizon. The broker has no id for one from `justAfter`. */
export const before = (horizon: string): Pick<PageRequest, 'before'> =>
  horizon.endsWith('~') ? {} : { before: horizon };

/** The id of the oldest entry to keep, if there are too many. */
const startOfNewest = (entries: readonly Entry[], max: number): string | undefined =>
  entries.length > max ? entries.at(-max)?.id : undefined;

/** Drops the quiet entries beyond the bounds, and those that a hole separates from the rest. */
export function withBoundedQuiet<T extends Horizons & { entries: Entry[] }>(
  range: T,
  keepsEvents: boolean,
): T {
  const quiet = range.entries.filter(isQuiet);
  const reactionsFrom = later(range.reactionsFrom ?? '', startOfNewest(quiet, QUIET_MAX));
  const eventsKept = keepsEvents ? startOfNewest(quiet.filter(isEvent), EVENTS_MAX) : reactionsFrom;
  const eventsFrom = later(range.eventsFrom ?? '', eventsKept);
  const entries = range.entries.filter(
    (entry) =>
      entry.id >= reactionsFrom || !isQuiet(entry) || (entry.id >= eventsFrom && isEvent(entry)),
  );
  return { ...range, entries, reactionsFrom, eventsFrom };
}
