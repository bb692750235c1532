// Questions to the person in front of the page.

import { ask } from './api.js';
import { make, tick, whileDisabled, wrong } from './dom.js';
import { cleaned, visible } from './unseen.js';

/**
 * Shows a dialog until it is answered. `submit` gets the values of its fields, and may throw to keep it open; what it answers is the dialog's answer, `null` if it
 * was closed. One that `stays` is open until it is closed, one that `isNeeded` until it is answered, and one that `isOnlyShown` has nothing to cancel.
 * One that `waits` cannot be closed while `submit` runs. If `submit` answers `false`, the dialog stays open.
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
            if (!stays && !await checkNames(form)) return;
            const result = await submit(values(form));
            if (result === false) return;
            answer = result ?? true;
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

/**
 * Sends a change, and sends it again if the node names a risk that the operator accepts. Answers `false` if the operator does not.
 * @param {string} path
 * @param {{ method: string, body?: unknown }} request
 */
export async function askConfirming(path, request) {
  try {
    return await ask(path, request);
  } catch (error) {
    const [risk, remedy] = error.message.split(' Nothing was changed; to confirm');
    if (error.status !== 409 || remedy === undefined) throw error;
    const submit = () => ask(`${path}${path.includes('?') ? '&' : '?'}confirm=true`, request);
    return await dialog({ title: 'Accept the risk?', text: make('p', { class: 'note warn' }, risk), yes: 'Continue', isDangerous: true, submit }) ?? false;
  }
}

/**
 * Asks about the names in a form that are not what they look like, and corrects them unless they are meant. Returns whether to continue.
 * @param {HTMLFormElement} form
 */
async function checkNames(form) {
  const isOdd = (name) => visible(name) !== name;
  const linesOf = (control) => control.value.split('\n');
  const controls = Array.from(form.querySelectorAll('input[type=text]:not([data-prose]), textarea[data-names]'))
    .filter((control) => !control.closest('[hidden]') && linesOf(control).some(isOdd));
  if (!controls.length) return true;
  const names = controls.flatMap((control) => linesOf(control).filter(isOdd).map((name) => make('li', {}, `${control.labels[0].textContent}: `, make('code', {}, name))));
  return dialog({
    title: 'Remove the white space or invisible characters?',
    text: [make('ul', {}, names), 'Names and topics are compared exactly. With these characters, the entry matches only a name that has them too.'],
    fields: [tick('Keep these characters', { name: 'keeps' })],
    yes: 'Continue',
    submit: ({ keeps }) => {
      if (!keeps) for (const control of controls) control.value = linesOf(control).map(cleaned).join('\n');
    },
  });
}

/** The fields of a form by name; of a tick, whether it is set. */
export function values(form) {
  const named = Array.from(form.elements).filter((control) => control.name);
  return Object.fromEntries(named.map((control) => [control.name, control.type === 'checkbox' ? control.checked : control.value]));
}
