// Payloads as text or as hexadecimal bytes, and the dialog that shows one message.

import { dialog } from './dialog.js';
import { button, download, facts, make } from './dom.js';
import { bytes } from './words.js';

/** The bytes of a payload in a list. */
const EXCERPT_BYTES = 1000;
/** The bytes in the dialog. A browser takes seconds to lay out more, so the download has the rest. */
const SHOWN_BYTES = 256 * 1024;

/**
 * @param {{ payload?: string, payload_base64?: string }} message As the API has it.
 * @returns {Uint8Array}
 */
export function bytesOf(message) {
  if (message.payload_base64 === undefined) return new TextEncoder().encode(message.payload);
  return Uint8Array.from(atob(message.payload_base64), (character) => character.charCodeAt(0));
}

/**
 * The start of a payload, as text if it is text.
 * @param {Uint8Array} content
 * @param {number} size The length of the payload, if `content` is only its start.
 * @param {number} limit
 */
export function payload(content, size = content.length, limit = EXCERPT_BYTES) {
  const start = content.subarray(0, limit);
  const isCut = size > start.length;
  const text = readable(start, isCut);
  const shown = text ?? Array.from(start, (byte) => byte.toString(16).padStart(2, '0')).join(' ');
  return { kind: text === null ? 'hex' : 'text', text: isCut ? `${shown} …` : shown, isCut };
}

/**
 * Returns null if the bytes are not text. Only a cut may split the last character.
 * @param {Uint8Array} content
 * @param {boolean} isCut
 */
function readable(content, isCut) {
  try {
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(content, { stream: isCut });
    return /(?![\t\n\r])\p{Cc}/u.test(text) ? null : text.replace(/^\ufeff/, '<U+FEFF>');
  } catch {
    return null;
  }
}

/**
 * Shows a message with its whole payload, as far as the page has that.
 * @param {string} topic
 * @param {(false | [string, string])[]} details
 * @param {Uint8Array} content
 * @param {number} size
 */
export function showMessage(topic, details, content, size = content.length) {
  const { kind, text, isCut } = payload(content, size, SHOWN_BYTES);
  const isWhole = content.length === size;
  const cut = isWhole ? ', truncated; the download has all of it' : ', truncated; the test client receives all of it';
  return dialog({
    title: topic,
    text: [
      facts([...details, ['Payload', `${bytes(size)}, ${kind}${isCut ? cut : ''}`]]),
      make('pre', { class: 'card pad payload', tabindex: '0', 'aria-label': 'Payload' }, text),
      isWhole && button('Download', () => download('payload', [content], 'application/octet-stream')),
    ],
    yes: 'Close',
    isOnlyShown: true,
  });
}
