// Form fields for a period or a size: a number beside its unit.

import { field, make } from './dom.js';

/** @typedef {[number, string][]} Units The size of each unit and its name, largest first. */

/** @type {Units} In seconds. */
export const PERIODS = [[86_400, 'days'], [3600, 'hours'], [60, 'minutes'], [1, 'seconds']];
/** @type {Units} In bytes. */
export const SIZES = [[2 ** 40, 'TiB'], [2 ** 30, 'GiB'], [2 ** 20, 'MiB'], [2 ** 10, 'KiB'], [1, 'bytes']];

/**
 * Shows `value` in the largest unit that divides it, so that saving an unchanged form changes nothing.
 * @param {string} label
 * @param {string} name
 * @param {number | bigint} value
 * @param {Units} units
 */
export function amount(label, name, value, units) {
  const [unit] = value ? units.find(([size]) => Number(value) % size === 0) : units.at(-2);
  return make('fieldset', {}, make('div', { class: 'row' },
    field(label, { name, type: 'number', min: 0, step: 'any', required: true, value: Number(value) / unit }),
    field('Unit', { name: `${name}_unit`, value: unit, 'aria-label': `${label}: unit` }, units)));
}

/**
 * The value of an `amount`, in its smallest unit.
 * @param {Record<string, string>} given The values of the form.
 * @param {string} name
 */
export function amountOf(given, name) {
  return Math.round(Number(given[name]) * Number(given[`${name}_unit`]));
}
