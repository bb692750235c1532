// `@magpiemq/chat/window`: any part of a chat's history, for the first unread message and for
// quotes.

import { type Chat, type ChatHandle, checked, isId } from './chat.js';
import { isInterruption } from './errors.js';
import { Pager } from './pager.js';
import { Derived, type State } from './state.js';
import type { Message } from './timeline.js';
import { type ChatWindow, createWindow } from './view.js';
import { Viewer } from './viewer.js';

export type { ChatWindow, WindowStatus } from './view.js';

/**
 * Returns a new window around a message, or around the marker as it is when the window first opens.
 */
export function windowAt(chat: Chat, at: string): ChatWindow {
  return createWindow(new Pager(chat as ChatHandle), at === 'unread' ? undefined : checked(at));
}

/**
 * Returns a new state of one message, which is loaded while it has a subscriber. It is undefined
 * until then, and null if the user has no such message.
 */
export function quote(chat: Chat, id: string): State<Message | null | undefined> {
  // The id comes from another member, so an invalid one is not a programming error.
  if (!isId(id)) return new Derived(() => null);
  const viewer = new Viewer(new Pager(chat as ChatHandle, 1), id, () => state.invalidate());
  const find = (): Message | null | undefined => {
    const found = viewer.messages.find((message) => message.id === id);
    if (found) return found;
    const isRefused = viewer.error && !isInterruption(viewer.error);
    return viewer.excerpt || isRefused ? null : undefined;
  };
  const onUse = (): void => viewer.takeUse(() => state.isUsed);
  const state = new Derived(find, onUse);
  return state;
}
