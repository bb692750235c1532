// `@magpiemq/chat/events`: listeners for all chats, and the application's own quiet events.

import { type Chat, type ChatHandle, checked, isMqttString, type Payload } from './chat.js';
import type { ChatClient, Client } from './client.js';
import { ChatError } from './errors.js';
import { Feed } from './feed.js';
import type { Sending } from './outbox.js';
import { type Entry, EVENT_TARGET, EVENT_TYPE, QUIET } from './protocol.js';
import { Derived, type State } from './state.js';
import { type ChatEvent, type Message, toEvents, toMessages } from './timeline.js';

export type { ChatEvent };

const states = new WeakMap<Chat, State<readonly ChatEvent[]>>();

/**
 * Calls the listener once for each new message of another sender, in the order of its chat. That
 * includes those that the client has missed offline. Returns the function that ends it.
 */
export function onMessage(
  client: Client,
  listener: (message: Message, chat: Chat) => void,
): () => void {
  const fromOthers = (entries: Entry[]): Message[] =>
    toMessages(entries).filter(({ sender }) => sender !== client.user);
  return new Feed(client as ChatClient, 'messages', fromOthers, listener).stop;
}

/** Like `onMessage` for events, including the user's own. */
export function onEvent(
  client: Client,
  listener: (event: ChatEvent, chat: Chat) => void,
): () => void {
  return new Feed(client as ChatClient, 'events', toEvents, listener).stop;
}

/**
 * Like `send`, but an event is never unread, and causes no push. `target` is the id of the message
 * that it concerns.
 */
export async function sendEvent(
  chat: Chat,
  type: string,
  payload: Payload = '',
  options?: { readonly target?: string },
): Promise<Sending> {
  if (!type || !isMqttString(type)) {
    throw new ChatError(
      'bad_request',
      "an event's type must be a string of 1 to 65,535 bytes, without U+0000",
    );
  }
  const target = options?.target;
  return (chat as ChatHandle).enqueue(payload, {
    [QUIET]: '1',
    [EVENT_TYPE]: type,
    ...(target !== undefined && { [EVENT_TARGET]: checked(target) }),
  });
}

/**
 * The published events since the oldest of `chat.messages`, oldest first, and at most 20,000. From
 * the first call on, the chat reads all its reactions to find them. Returns the same object for the
 * same chat.
 */
export function eventsOf(chat: Chat): State<readonly ChatEvent[]> {
  const known = states.get(chat);
  if (known) return known;
  const handle = chat as ChatHandle;
  const { host, topic } = handle;
  const state = new Derived<readonly ChatEvent[]>(() => toEvents(host.copy(topic)?.events ?? []));
  host.observers.add((changed) => {
    if (changed === chat) state.invalidate();
  });
  states.set(chat, state);
  handle.loadEvents();
  return state;
}
