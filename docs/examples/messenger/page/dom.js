// Helpers for the page. Users' text only ever becomes a text node or an attribute.

import { explain } from './problems.js';

export const $ = (selector) => document.querySelector(selector);

/** Children that are false, empty or undefined are left out. */
export function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children.filter(Boolean));
  return element;
}

/** Gives the element a color that follows from a name. */
export function tinted(element, name) {
  element.style.setProperty('--hue', [...name].reduce((hash, letter) => (hash * 29 + letter.codePointAt(0) * 97) % 360, 0));
  return element;
}

export const avatar = (name) => tinted(make('span', { className: 'avatar', ariaHidden: 'true' }, [...name][0]?.toUpperCase()), name);

const drawn = new WeakMap();

/** Shows one child for each item, and draws only those that have changed, so that the focus and the selection stay. Items have a `key`. */
export function showList(list, items, draw) {
  const focused = list.contains(document.activeElement) ? document.activeElement : undefined;
  const known = new Map([...list.children].map((child) => [drawn.get(child), child]));
  const children = items.map((item) => {
    const json = JSON.stringify(item);
    const child = known.get(json) ?? draw(item);
    known.delete(json);
    drawn.set(child, json);
    child.dataset.key = item.key;
    return child;
  });
  known.forEach((child) => child.remove());
  let next = list.firstElementChild;
  for (const child of children) {
    if (child === next) next = next.nextElementSibling;
    else list.insertBefore(child, next);
  }
  const key = focused?.closest('[data-key]').dataset.key;
  const successor = children.find((child) => child.dataset.key === key)?.querySelector('.more, :scope > a') ?? list.closest('[tabindex]');
  if (focused && focused !== document.activeElement) successor?.focus({ preventScroll: true });
}

/** Shows an error until the user closes it: in an open dialog or the login, or else above the page. */
export function complain(text) {
  const nearby = $('dialog[open] p.problem, #login:not([hidden]) p.problem');
  (nearby ?? $('#problem span')).textContent = text;
  if (!nearby) $('#problem').hidden = false;
}

/** Opens a dialog without the input and the error of its last use. */
export function openDialog(selector) {
  for (const form of $(selector).querySelectorAll('form')) form.reset();
  for (const problem of $(selector).querySelectorAll('p.problem')) problem.textContent = '';
  $(selector).showModal();
}

/** Asks before something that cannot be undone. */
export function isConfirmed(warning, label) {
  const dialog = $('#confirming');
  $('#confirming p').textContent = warning;
  $('#confirming [value=yes]').textContent = label;
  dialog.returnValue = '';
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener('close', () => resolve(dialog.returnValue === 'yes'), { once: true }));
}

/** Runs an action, and shows its failure until a retry succeeds. */
export async function attempt(failure, act) {
  try {
    await act();
    for (const line of document.querySelectorAll('#problem span, dialog p.problem')) if (line.textContent.startsWith(`${failure}:`)) line.textContent = '';
    if (!$('#problem span').textContent) $('#problem').hidden = true;
  } catch (error) {
    complain(`${failure}: ${explain(error)}`);
  }
}

/** Handles the event instead of the browser until the signal is aborted. A button or a form is ignored while its action runs. */
export function on(selector, type, failure, act, signal) {
  async function handle(event) {
    event.preventDefault();
    const { target } = event;
    if (target.ariaBusy) return;
    target.ariaBusy = 'true';
    await attempt(failure, () => act(event));
    target.ariaBusy = null;
  }
  $(selector).addEventListener(type, handle, { signal });
}

/** Calls `show` now and after each change of the library's states, until the signal is aborted. */
export function follow(states, show, signal) {
  for (const state of states) signal.addEventListener('abort', state.subscribe(show));
}

// Creating a format is slow, and a long list needs hundreds of dates.
const format = (options) => new Intl.DateTimeFormat(undefined, options).format;
export const timeOf = format({ timeStyle: 'short' });
export const dayOf = format({ dateStyle: 'full' });
export const shortDayOf = format({ dateStyle: 'short' });
export const isToday = (ms) => dayOf(ms) === dayOf(Date.now());
