// An unbroken part of a chat's history, with the later entries that amend it. It is immutable, and
// has no I/O and no clock.

import { EDITS, type Entry, EVENT_TARGET, REACTS_TO } from './protocol.js';
import { type Horizons, withBoundedQuiet } from './quiet.js';
import { isRemoval, isVisible, merge } from './timeline.js';

/** Beyond this, loading messages at one end drops as many at the other. */
export const MESSAGES_MAX = 1000;
const AMENDMENTS_MAX = 20_000;

export interface Excerpt extends Horizons {
  readonly entries: readonly Entry[];
  /** History continues before this id. It is null if the excerpt has the oldest message. */
  readonly older: string | null;
  /**
   * History continues after this id. It is null if the excerpt reaches its cursor, and takes new
   * messages.
   */
  readonly newer: string | null;
  /** No amendment is missing up to this id. */
  readonly cursor: string;
}

/**
 * Takes the entries that follow the cursor, up to a new one. A full excerpt stops taking new
 * messages, because the user may be reading its oldest.
 */
export function follow(
  excerpt: Excerpt,
  added: readonly Entry[],
  cursor: string,
  max = MESSAGES_MAX,
): Excerpt {
  const takesMessages = excerpt.newer === null;
  const taken = added.filter((entry) => takesMessages || !isVisible(entry));
  const entries = merge(excerpt.entries, taken);
  return keepOldest({ ...excerpt, entries, cursor }, max);
}

export function keepOldest(excerpt: Excerpt, max = MESSAGES_MAX): Excerpt {
  const shown = excerpt.entries.filter(isVisible);
  const last = shown.length > max ? shown[max - 1] : undefined;
  return {
    ...withAmendments(shown.slice(0, max), excerpt),
    newer: last?.id ?? excerpt.newer,
  };
}

export function keepNewest(excerpt: Excerpt): Excerpt {
  const shown = excerpt.entries.filter(isVisible);
  const first = shown.length > MESSAGES_MAX ? shown.at(-MESSAGES_MAX) : undefined;
  return {
    ...withAmendments(shown.slice(-MESSAGES_MAX), excerpt),
    older: first?.id ?? excerpt.older,
  };
}

/**
 * Keeps the shown messages, and the entries that amend them. Each message keeps its latest edit,
 * however many reactions follow. Removals are dropped, because they have been applied and no page
 * is in flight.
 */
function withAmendments(shown: readonly Entry[], excerpt: Excerpt): Excerpt {
  const ids = new Set<string | undefined>(shown.map((entry) => entry.id));
  const isAmendment = (entry: Entry): boolean => {
    const { properties } = entry;
    const target = properties[EDITS] ?? properties[REACTS_TO] ?? properties[EVENT_TARGET];
    return !isVisible(entry) && !isRemoval(entry) && ids.has(target);
  };
  const amendments = excerpt.entries.filter(isAmendment);
  const latestEdits = new Map(amendments.map((entry) => [entry.properties[EDITS], entry]));
  const entries = merge(shown, [...latestEdits.values(), ...amendments.slice(-AMENDMENTS_MAX)]);
  return withBoundedQuiet({ ...excerpt, entries }, true);
}
