// Tells the user what has gone wrong. The messages of the library and the broker are for developers, so the page has its own words.

import { ChatError } from '@magpiemq/chat';

/** check.py marks the reasons that are meant for users. */
const RULE = 'rule: ';
const WORDS = {
  offline: 'there is no connection',
  outbox_full: 'too many messages are waiting',
  quota_exceeded: 'you have written too much today',
  storage: 'the browser cannot store the chats, perhaps for lack of space',
  too_large: 'the message is too long',
  unknown_outcome: 'it may have been sent, so a retry may repeat it',
};
const LATER = 'What you write is sent later.';
const DISCONNECTED = {
  connection_limit: `You have too many tabs or devices open. Close one to use this one. ${LATER}`,
  not_authorized: `The server refuses your account at the moment. ${LATER}`,
};
const SLOW_MS = 5000;

export const TRY_AGAIN = 'this does not work at the moment: try again';

/** The service's errors are already meant for users. `refusal` says what a missing permission means here. */
export function explain(error, refusal = 'you are not allowed to see this') {
  if (!(error instanceof ChatError)) return error.message;
  if (error.message.startsWith(RULE)) return error.message.slice(RULE.length);
  return error.code === 'not_authorized' ? refusal : (WORDS[error.code] ?? TRY_AGAIN);
}

/** Shows why the client is not connected. The library retries a slow broker without an error, so a timer reports that. */
export function showStatus(client, line) {
  let timer;
  let awaited;
  let isSlow = false;

  function show() {
    const { state, error } = client.status.get();
    const next = state === 'connecting' || (state === 'online' && client.outbox.get().find((item) => !item.error)?.key);
    if (next !== awaited) {
      awaited = next;
      isSlow = false;
      clearTimeout(timer);
      if (next) timer = setTimeout(showDelay, SLOW_MS);
    }
    if (state === 'offline') line.textContent = DISCONNECTED[error.code] ?? `You are offline, or the server is down. ${LATER}`;
    else if (error) line.textContent = `Not saved: ${explain(error)}`;
    else line.textContent = isSlow ? `The server takes longer than usual. ${LATER}` : '';
  }

  function showDelay() {
    isSlow = true;
    show();
  }

  for (const state of [client.status, client.outbox]) state.subscribe(show);
}
