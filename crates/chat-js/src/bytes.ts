// Conversions of bytes. They use only globals that React Native also has.

export const toUtf8 = (text: string): Uint8Array => new TextEncoder().encode(text);

export const fromBase64 = (text: string): Uint8Array =>
  Uint8Array.from(atob(text), (character) => character.charCodeAt(0));

export const toBase64 = (bytes: Uint8Array): string =>
  btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(''));

/**
 * Returns the payload of a message, an event or an outbox entry, or undefined if the payload was
 * too large for the list or a page.
 */
export function bytesOf({
  text,
  base64,
}: {
  readonly text: string | undefined;
  readonly base64?: string;
}): Uint8Array | undefined {
  if (base64) return fromBase64(base64);
  return text === undefined ? undefined : toUtf8(text);
}
