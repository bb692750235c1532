// The main entry point. `timeline`, `quiet`, `copy`, `cache`, `roster`, `drafts`, `excerpt` and `stream` have
// the rules and no I/O; the other modules connect them to the broker and the store.

export { bytesOf } from './bytes.js';
export type { Chat, ChatStatus, Payload, SendOptions } from './chat.js';
export { type Client, connect, type Options, type Status } from './client.js';
export type { ChatSummary } from './copy.js';
export type { Draft } from './drafts.js';
export { ChatError, type ErrorCode } from './errors.js';
export { indexedDbStore } from './indexeddb.js';
export type { Outgoing, Sending } from './outbox.js';
export { deliveredTo, type Member, readBy, unreadBy } from './roster.js';
export type { State } from './state.js';
export { memoryStore, type Store } from './store.js';
export type { Message, Reaction } from './timeline.js';
