// The states of a window, for `window` and `selection`.

import type { ChatError } from './errors.js';
import type { Pager } from './pager.js';
import { Derived, type State } from './state.js';
import { type ChatEvent, isVisible, type Message, toEvents } from './timeline.js';
import { Viewer } from './viewer.js';

export interface WindowStatus {
  /** Whether the window has its first messages, or knows that there are none. */
  readonly isReady: boolean;
  readonly isLoading: boolean;
  readonly hasOlder: boolean;
  /** While this is false, new messages join the window. */
  readonly hasNewer: boolean;
  /**
   * The message to scroll to: the given one, or the first unread one. It is undefined if the window
   * has no such message.
   */
  readonly target: string | undefined;
  /**
   * Why the last read has failed. After `offline`, the window opens or catches up with the next
   * connection.
   */
  readonly error: ChatError | undefined;
}

/** A window is open while one of its states has a subscriber. */
export interface ChatWindow {
  /** Like `chat.messages`, and at most 1,000. */
  readonly messages: State<readonly Message[]>;
  /** The events whose target is one of these messages. */
  readonly events: State<readonly ChatEvent[]>;
  readonly status: State<WindowStatus>;
  loadOlder(): Promise<void>;
  loadNewer(): Promise<void>;
}

/** Without an id, the window opens at the marker. */
export function createWindow(pager: Pager, id: string | undefined): ChatWindow {
  const { chat } = pager;
  const viewer = new Viewer(pager, id, () => states.forEach((state) => state.invalidate()));
  const onUse = (): void => viewer.takeUse(() => states.some((state) => state.isUsed));
  const target = (): string | undefined => {
    const { anchor = '', entries, excerpt } = viewer;
    const shown = entries.filter(isVisible);
    if (id) return shown.find((entry) => entry.id === id)?.id;
    const startsAfterMarker = (excerpt?.older ?? '') > anchor;
    if (startsAfterMarker) return undefined;
    return shown.find((entry) => entry.id > anchor && entry.sender !== chat.host.cache.user)?.id;
  };
  const messages = new Derived<readonly Message[]>(() => viewer.messages, onUse);
  const events = new Derived<readonly ChatEvent[]>(
    () => toEvents(viewer.entries),
    () => {
      pager.wantsEvents = true;
      onUse();
    },
  );
  const status = new Derived<WindowStatus>(() => {
    const { excerpt, isLoading, error } = viewer;
    return {
      isReady: !!excerpt,
      isLoading,
      hasOlder: !!excerpt?.older,
      hasNewer: !!excerpt?.newer,
      target: target(),
      error,
    };
  }, onUse);
  const states = [messages, events, status];
  return {
    messages,
    events,
    status,
    loadOlder: () => viewer.load('older'),
    loadNewer: () => viewer.load('newer'),
  };
}
