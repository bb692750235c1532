// `@magpiemq/chat/selection`: the messages that have a user property, for threads and media lists.

import { type Chat, type ChatHandle, isWellFormed } from './chat.js';
import { type Copy, PAGE } from './copy.js';
import { ChatError } from './errors.js';
import { type Excerpt, MESSAGES_MAX } from './excerpt.js';
import { Pager } from './pager.js';
import { type Entry, type PageRequest, type Part, REPLIES_TO } from './protocol.js';
import { isVisible } from './timeline.js';
import { type ChatWindow, createWindow } from './view.js';

/**
 * Returns a new window of the newest messages that have this user property. For a thread, the name
 * is `replies-to`, and the value is the id of its first message.
 */
export function messagesWith(chat: Chat, name: string, value: string): ChatWindow {
  if (!isWellFormed(name) || !isWellFormed(value)) {
    throw new ChatError('bad_request', "messagesWith takes a property's name and value");
  }
  // This anchor follows every stored range, so the window always opens from history.
  return createWindow(new Selection(chat as ChatHandle, name, value), '~');
}

class Selection extends Pager {
  constructor(
    chat: ChatHandle,
    readonly name: string,
    readonly value: string,
  ) {
    super(chat);
  }

  /** Live messages are unfiltered, and so are the pages of an older broker. */
  override select(entries: Entry[]): Entry[] {
    return entries.filter(
      (entry) => !isVisible(entry) || entry.properties[this.name] === this.value,
    );
  }

  override open(copy: Copy, _anchor: string, shown: readonly Entry[]): Promise<Excerpt> {
    return this.openAt(copy, shown[0]?.id ?? copy.position, PAGE - shown.length, MESSAGES_MAX);
  }

  protected override async readMessages(request: PageRequest): Promise<Part> {
    const part = await super.readMessages({ ...request, property: [this.name, this.value] });
    // No reply precedes the message that it answers.
    const isAtStart = this.name === REPLIES_TO && request.before && (part.next ?? '') <= this.value;
    return { ...part, entries: this.select(part.entries), next: isAtStart ? null : part.next };
  }
}
