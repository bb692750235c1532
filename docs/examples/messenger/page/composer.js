// The text field of the open chat. Each chat has its own draft, which may be a reply or an edit.

import { quote } from '@magpiemq/chat/window';
import { textOf } from './blocks.js';
import { $, attempt } from './dom.js';
import { me, recall, remember } from './service.js';

const isPhone = matchMedia('(pointer: coarse)').matches;
const MENTIONS_MAX = 50;

/** An `@` after a Latin letter or a digit belongs to an e-mail address. Other scripts may have no spaces. */
const MENTION = /(?<![\p{Script=Latin}\d_])@([\w-]{1,32})(?![\w-])/gu;

/** A name that is not a member's has no effect. */
function mentionsIn(text) {
  const words = text.toLowerCase().replace(/https?:\/\/\S+/g, '');
  return [...new Set([...words.matchAll(MENTION)].map((match) => match[1]))].slice(0, MENTIONS_MAX);
}

export function openComposer(client, chat, signal) {
  const field = $('#write textarea');
  const name = `draft/${chat.topic}`;
  /** `replyTo` and `edits` are message ids. An edit puts the previous draft `aside`. */
  let draft;
  let isComposing = false;
  let quoted;
  let unsubscribe;

  function keep() {
    draft.text = field.value;
    remember(name, (draft.text || draft.replyTo || draft.edits) && draft);
  }

  function load(next) {
    draft = next ?? { text: '' };
    field.value = draft.text;
    unsubscribe?.();
    const id = draft.edits ?? draft.replyTo;
    quoted = id && quote(chat, id);
    unsubscribe = quoted?.subscribe(show);
    show();
  }

  function set(next) {
    load(next);
    keep();
    if (!isPhone || draft.replyTo || draft.edits) field.focus();
  }

  function show() {
    const target = quoted?.get();
    $('#mode').hidden = !draft.edits && !draft.replyTo;
    $('#mode span').textContent = `${draft.edits ? 'Editing' : 'Replying to'} ${target ? `“${textOf(chat.topic, target)?.slice(0, 200)}”` : 'a message'}`;
    $('#write button').textContent = draft.edits ? 'Save' : 'Send';
  }

  const cancel = () => set(draft.edits ? draft.aside : { text: field.value });
  const edit = ({ id, text = '' }) => set({ text, edits: id, aside: draft.edits ? draft.aside : draft });

  async function submit() {
    const [sent, text] = [draft, field.value.trim()];
    if (!text) return;
    // Otherwise, an input method would put its unfinished syllable into the next message.
    if (isComposing) field.blur();
    $('#problem').hidden = true;
    set(sent.aside);
    field.focus();
    try {
      const mentions = mentionsIn(text);
      await (sent.edits ? chat.edit(sent.edits, text, { mentions }) : chat.send(text, { replyTo: sent.replyTo, mentions }));
      if (!sent.edits && !signal.aborted) dispatchEvent(new Event('sent'));
    } catch (error) {
      if (signal.aborted) remember(name, sent);
      else set({ ...sent, text: sent.edits ? text : text + field.value });
      throw error;
    }
  }

  function takeKey(event) {
    // While an input method composes a syllable, Enter and the arrows belong to it. Safari reports the last such key only by the code 229.
    if (event.isComposing || event.keyCode === 229) return;
    const last = event.key === 'ArrowUp' && !field.value && chat.messages.get().findLast((message) => message.sender === me);
    if (last) edit(last);
    else if (event.key === 'Escape') cancel();
    else if (event.key === 'Enter' && !event.shiftKey && !isPhone) field.form.requestSubmit();
    else return;
    event.preventDefault();
  }

  /** `submit` empties the field at once, so the next message need not wait for this one. */
  function takeSubmit(event) {
    event.preventDefault();
    attempt('Not sent', submit);
  }

  function takeInput() {
    keep();
    if (field.value && !draft.edits) chat.typing();
  }

  set(recall(name));
  signal.addEventListener('abort', () => unsubscribe?.());
  field.addEventListener('keydown', takeKey, { signal });
  field.addEventListener('input', takeInput, { signal });
  field.addEventListener('compositionstart', () => (isComposing = true), { signal });
  field.addEventListener('compositionend', () => (isComposing = false), { signal });
  // All tabs share the draft, so one that is sent disappears from the others. A page in the back-forward cache misses the changes.
  addEventListener('storage', ({ key }) => key === `${me}/${name}` && load(recall(name)), { signal });
  addEventListener('pageshow', ({ persisted }) => persisted && load(recall(name)), { signal });
  addEventListener('blocks', show, { signal });
  // A phone's keyboard stays open.
  $('#write button').addEventListener('pointerdown', (event) => event.preventDefault(), { signal });
  $('#mode button').addEventListener('click', cancel, { signal });
  field.form.addEventListener('submit', takeSubmit, { signal });

  return {
    edit,
    reply: ({ id }) => set({ text: (draft.edits ? draft.aside : draft)?.text ?? '', replyTo: id }),
    /** Moves a failed text from the outbox into the field. */
    revise({ key, kind, target, text }) {
      const other = draft.edits ? draft.aside : draft;
      set(kind === 'edit' ? { text, edits: target, aside: other } : { text: [text, other?.text].filter(Boolean).join('\n'), replyTo: target });
      if (remember(name, draft)) client.discard(key);
    },
  };
}
