// JSON with exact integers. After a restore, positions and epochs exceed 2^53, and JSON.parse would round them.

/** Strings are matched too, so that digits inside them are skipped. */
const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
const LARGE = '$large';

/**
 * Parses JSON. An integer that a Number cannot hold becomes a BigInt.
 * @param {string} text
 * @returns {any}
 */
export function parse(text) {
  if (!/\d{16}/.test(text)) return JSON.parse(text);
  // A reviver can read the source of a number only in recent browsers.
  const marked = text.replace(TOKENS, (token) => (/^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token)) ? `{"${LARGE}":"${token}"}` : token));
  return JSON.parse(marked, (_, value) => (value?.[LARGE] === undefined ? value : BigInt(value[LARGE])));
}
