// Characters that a page does not show, although they make a different name.

/** Some scripts and emoji need joiners and selectors, but not behind ASCII. */
const INVISIBLE = /(?![\t\n\r])\p{Cc}|(?!\p{Join_Control}|\p{VS}|\p{Emoji_Component})\p{DI}|\u2800|(?<!\P{ASCII})\p{DI}/gu;
/** All white space except single plain spaces within the text. A page collapses several into one. */
const SPACES = /^\s+|\s+$|\s{2,}|[^\S ]/gu;

/**
 * Writes such a space as ␣, and any other such character as its code point.
 * @param {string} text
 */
export function visible(text) {
  const mark = (found) => Array.from(found, (it) => (it === ' ' ? '␣' : `<U+${it.codePointAt(0).toString(16).toUpperCase().padStart(4, '0')}>`)).join('');
  return text.replace(INVISIBLE, mark).replace(SPACES, mark);
}

/**
 * The name that a text looks like.
 * @param {string} text
 */
export function cleaned(text) {
  return text.replace(INVISIBLE, '').replace(SPACES, ' ').trim();
}

/**
 * Like `visible`, for a name behind its kind, such as `user:anna`.
 * @param {string} text
 */
export function visibleTarget(text) {
  const start = text.indexOf(':') + 1;
  return text.slice(0, start) + visible(text.slice(start));
}
