// Elements of the page. What users have named or sent comes in as text nodes only, so it can never become markup.

import { visible } from './unseen.js';

const SVG = 'http://www.w3.org/2000/svg';
/** The elements for prose and for payloads. */
const VERBATIM = ['p', 'small', 'pre', 'samp'];

/**
 * An element. Of `properties`, functions are listeners by the name of their event, and the others attributes; `false` and `null` leave one out.
 * A text that is the only child may be a name, so its white space and invisible characters are made visible.
 */
export function make(tag, properties, ...children) {
  const isName = children.length === 1 && typeof children[0] === 'string' && !VERBATIM.includes(tag);
  return fill(document.createElement(tag), properties, isName ? [visible(children[0])] : children);
}

/** The same for a part of a picture. */
export function draw(tag, properties, ...children) {
  return fill(document.createElementNS(SVG, tag), properties, children);
}

function fill(element, properties, children) {
  for (const [name, value] of Object.entries(properties ?? {})) {
    if (typeof value === 'function') element.addEventListener(name, value);
    else if (value === true) element.setAttribute(name, '');
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/** A button that cannot be pressed again while what it does is under way. */
export function button(text, press, properties) {
  const made = make('button', {
    type: 'button',
    ...properties,
    click: () => whileDisabled(made, press),
  }, text);
  return made;
}

/** Does something while a control cannot be used. The focus comes back to it, or to what is there in its place, unless it has gone elsewhere. */
export async function whileDisabled(control, work) {
  const focused = document.activeElement;
  const view = control.closest('main');
  const at = view ? focusable(view).indexOf(focused) : -1;
  control.disabled = true;
  try {
    await work();
  } finally {
    control.disabled = false;
    if (document.activeElement === document.body && control.contains(focused)) {
      const hidden = control.closest('[hidden]');
      const there = hidden ? hidden.parentElement.querySelector(':scope > button:not([hidden]), :scope > form:not([hidden]) button') : focused;
      there?.focus();
      // Its row was drawn anew, or is gone.
      if (!focused.isConnected && at >= 0) (focusable(view).slice(0, at + 1).at(-1) ?? view).focus();
    }
  }
}

/** In the order of the Tab key. */
function focusable(place) {
  return Array.from(place.querySelectorAll('a, button, input, select, summary')).filter((control) => !control.closest('[hidden]'));
}

let fields = 0;

/** A labelled field of a form. `choices`, as pairs of value and text, make it one of these; `lines` give room for so many. */
export function field(label, { value, hint, lines, ...rest }, choices) {
  fields += 1;
  const [id, about] = [`field-${fields}`, hint ? `hint-${fields}` : null];
  const properties = { id, 'aria-describedby': about, autocomplete: 'off', spellcheck: 'false', autocapitalize: 'none', ...rest };
  let control;
  if (choices) control = make('select', properties, choices.map(([choice, text]) => make('option', { value: choice }, text)));
  else control = lines ? make('textarea', { rows: lines, ...properties }) : make('input', { type: 'text', ...properties });
  if (value !== undefined && value !== null) control.value = value;
  return make('div', { class: 'field' }, make('label', { for: id }, label), control, hint ? make('small', { id: about, class: 'soft' }, hint) : null);
}

/** A box that is ticked or not. */
export function tick(label, properties) {
  return make('label', { class: 'tick' }, make('input', { type: 'checkbox', ...properties }), make('span', {}, label));
}

/** Pairs of a name and what it is. */
export function facts(pairs) {
  return make('dl', { class: 'facts' }, pairs.filter(Boolean).map(([name, what]) => make('div', {}, make('dt', {}, name), make('dd', {}, what))));
}

/** What went wrong, read out at once. */
export function wrong(error) {
  return make('p', { class: 'note bad', role: 'alert' }, error.message);
}

/** New content in the place of old, with the focus where it was. */
export function renew(place, ...children) {
  const at = focusable(place).indexOf(document.activeElement);
  place.replaceChildren(...children);
  if (at >= 0) focusable(place)[at]?.focus();
}

/**
 * Saves a file.
 * @param {string} name
 * @param {BlobPart[]} parts
 * @param {string} type
 */
export function download(name, parts, type) {
  const href = URL.createObjectURL(new Blob(parts, { type }));
  make('a', { href, download: name }).click();
  URL.revokeObjectURL(href);
}
