// Questions to the person in front of the page.

import { make, whileDisabled, wrong } from './dom.js';

/**
 * Shows a dialog until it is answered. `submit` gets the values of its fields, and may throw to keep it open; what it answers is the dialog's answer, `null` if it
 * was closed. One that `stays` is open until it is closed, one that `isNeeded` until it is answered, and one that `isOnlyShown` has nothing to cancel.
 * One that `waits` cannot be closed while `submit` runs.
 */
export function dialog({ title, text, fields = [], yes, isDangerous = false, isNeeded = false, isOnlyShown = false, stays = false, waits = false, submit = () => true }) {
  return new Promise((resolve) => {
    const told = make('div', {});
    const confirm = make('button', { class: isDangerous ? 'danger' : 'main' }, yes);
    let answer = null;
    const isHeld = () => isNeeded || (waits && confirm.disabled);
    const form = make('form', {
      submit: async (event) => {
        event.preventDefault();
        told.replaceChildren();
        await whileDisabled(confirm, async () => {
          try {
            answer = (await submit(values(form))) ?? true;
            if (!stays) shown.close();
          } catch (error) {
            told.replaceChildren(wrong(error));
          }
        });
      },
    }, make('h2', {}, title), [text].flat().filter(Boolean).map((part) => (typeof part === 'string' ? make('p', {}, part) : part)), fields, told,
    make('div', { class: 'row end' }, isNeeded || isOnlyShown ? null : make('button', { type: 'button', click: () => isHeld() || shown.close() }, stays ? 'Close' : 'Cancel'), confirm));
    const shown = make('dialog', {
      'aria-label': title,
      cancel: (event) => isHeld() && event.preventDefault(),
      close: () => {
        shown.remove();
        resolve(answer);
      },
    }, form);
    document.body.append(shown);
    shown.showModal();
  });
}

/** The fields of a form by name; of a tick, whether it is set. */
export function values(form) {
  const named = Array.from(form.elements).filter((control) => control.name);
  return Object.fromEntries(named.map((control) => [control.name, control.type === 'checkbox' ? control.checked : control.value]));
}
