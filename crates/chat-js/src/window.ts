// `@magpiemq/chat/window`: any part of a chat's history, for the first unread message and for
// quotes.

import { type Chat, type ChatHandle, checked } from './chat.js';
import type { ChatError } from './errors.js';
import { isInterruption } from './reader.js';
import { Derived, type State } from './state.js';
import {
  type ChatEvent,
  isVisible,
  merge,
  type Message,
  toEvents,
  toMessages,
} from './timeline.js';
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

/**
 * Returns a new window around a message, or around the marker as it is when the window first opens.
 */
export function windowAt(chat: Chat, at: string): ChatWindow {
  const handle = chat as ChatHandle;
  const id = at === 'unread' ? undefined : checked(at);
  const viewer = new Viewer(handle, id, () => states.forEach((state) => state.invalidate()));
  const onUse = (): void => viewer.takeUse(() => states.some((state) => state.isUsed));
  const target = (): string | undefined => {
    const { anchor = '', entries, excerpt } = viewer;
    const shown = entries.filter(isVisible);
    if (id) return shown.find((entry) => entry.id === id)?.id;
    const startsAfterMarker = (excerpt?.older ?? '') > anchor;
    if (startsAfterMarker) return undefined;
    return shown.find((entry) => entry.id > anchor && entry.sender !== handle.host.cache.user)?.id;
  };
  const messages = new Derived<readonly Message[]>(() => messagesOf(handle, viewer), onUse);
  const events = new Derived<readonly ChatEvent[]>(() => toEvents(viewer.entries), onUse);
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

/**
 * Returns a new state of one message, which is loaded while it has a subscriber. It is undefined
 * until then, and null if the user has no such message.
 */
export function quote(chat: Chat, id: string): State<Message | null | undefined> {
  const handle = chat as ChatHandle;
  // The id comes from another member, so an invalid one is not a programming error.
  if (!/^\w{20}$/.test(id)) return new Derived(() => null);
  const viewer = new Viewer(handle, id, () => state.invalidate(), 1);
  const find = (): Message | null | undefined => {
    const found = messagesOf(handle, viewer).find((message) => message.id === id);
    if (found) return found;
    const isRefused = viewer.error && !isInterruption(viewer.error);
    return viewer.excerpt || isRefused ? null : undefined;
  };
  const onUse = (): void => viewer.takeUse(() => state.isUsed);
  const state = new Derived(find, onUse);
  return state;
}

const messagesOf = ({ host, topic }: ChatHandle, { entries }: Viewer): Message[] =>
  toMessages(merge(entries, host.outbox.amendments(topic)));
