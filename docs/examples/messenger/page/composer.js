// The text field of the open chat. Each chat has its own draft, which may be a reply or an edit.

import { quote } from '@magpiemq/chat/window';
import { $, on } from './dom.js';
import { me, recall, remember } from './service.js';

const isPhone = matchMedia('(pointer: coarse)').matches;
const MENTIONS_MAX = 50;

/** A name that is not a member's has no effect. */
const mentionsIn = (text) => [...new Set(text.toLowerCase().match(/(?<=(?:^|[\s(,])@)[\w-]{1,32}/g))].slice(0, MENTIONS_MAX);

export function openComposer(client, chat, signal) {
  const field = $('#write textarea');
  const name = `draft/${chat.topic}`;
  /** `replyTo` and `edits` are message ids. An edit puts the previous draft `aside`. */
  let draft;
  let isComposing = false;
  let unsubscribe;

  function keep() {
    draft.text = field.value;
    remember(name, (draft.text || draft.replyTo || draft.edits) && draft);
  }

  function set(next) {
    draft = next ?? { text: '' };
    field.value = draft.text;
    keep();
    show();
    unsubscribe?.();
    const id = draft.edits ?? draft.replyTo;
    if (id) unsubscribe = quote(chat, id).subscribe(show);
    if (!isPhone || draft.replyTo || draft.edits) field.focus();
  }

  function show(target) {
    $('#mode').hidden = !draft.edits && !draft.replyTo;
    $('#mode span').textContent = `${draft.edits ? 'Editing' : 'Replying to'} ${target ? `“${target.text?.slice(0, 200)}”` : 'a message'}`;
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
      await (sent.edits ? chat.edit(sent.edits, text) : chat.send(text, { replyTo: sent.replyTo, mentions: mentionsIn(text) }));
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
  // Another tab may have replaced the stored draft.
  signal.addEventListener('abort', () => field.value && keep());
  // A phone's keyboard stays open.
  $('#write button').addEventListener('pointerdown', (event) => event.preventDefault(), { signal });
  $('#mode button').addEventListener('click', cancel, { signal });
  on('#write', 'submit', 'Not sent', submit, signal);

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
