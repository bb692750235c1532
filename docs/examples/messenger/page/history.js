// The messages that are older than `chat.messages`: a window for the reader's place, and the quotes.

import { quote, windowAt } from '@magpiemq/chat/window';
import { follow } from './dom.js';

/** `changed` must not call back at once. */
export function openHistory(client, chat, changed, signal) {
  let opened;
  const quotes = new Map();

  /** Returns the chat if it reaches back to the id, or else a window, which opens at `at`. Returns undefined until that is ready. */
  function viewOf(id, at = id) {
    const { hasOlder, isLoading } = chat.status.get();
    const isOlder = hasOlder && id < chat.messages.get()[0]?.id;
    if (!isOlder) {
      closeWindow();
      return chat;
    }
    if (!opened && !isLoading && client.status.get().state === 'online') {
      opened = { view: windowAt(chat, at), use: new AbortController() };
      follow([opened.view.messages, opened.view.status], changed, opened.use.signal);
    }
    return opened?.view.status.get().isReady ? opened.view : undefined;
  }

  function closeWindow() {
    opened?.use.abort();
    opened = undefined;
  }

  /** Returns the messages and those that they quote, by id. A quote is undefined until it is loaded, and null if it is gone. */
  function withQuotes(messages, unsent) {
    const byId = new Map(messages.map((message) => [message.id, message]));
    const missing = new Set([...messages, ...unsent].map((item) => item.replyTo ?? item.target).filter((id) => id && !byId.has(id)));
    for (const [id, { unsubscribe }] of quotes) {
      if (missing.has(id)) continue;
      unsubscribe();
      quotes.delete(id);
    }
    for (const id of missing) {
      if (!quotes.has(id)) {
        const state = quote(chat, id);
        quotes.set(id, { state, unsubscribe: state.subscribe(changed) });
      }
      byId.set(id, quotes.get(id).state.get());
    }
    return byId;
  }

  signal.addEventListener('abort', () => {
    closeWindow();
    for (const { unsubscribe } of quotes.values()) unsubscribe();
  });
  return { viewOf, closeWindow, withQuotes, error: () => opened?.view.status.get().error };
}
