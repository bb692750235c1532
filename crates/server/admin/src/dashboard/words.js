// Numbers, times and payloads, as people read them.

const number = new Intl.NumberFormat('en');
const NEVER = 4_294_967_295;
/** Characters of a payload that are shown. */
const SHOWN = 1000;

export function count(value) {
  return value === null || value === undefined ? '–' : number.format(value);
}

/** Sorts node2 before node10. */
export function byName(a, b) {
  return a.name.localeCompare(b.name, 'en', { numeric: true });
}

/** `1 client`, `2 clients`. */
export function some(value, one, many = `${one}s`) {
  return `${count(value)} ${value === 1 ? one : many}`;
}

export function perSecond(value) {
  if (value === null || value === undefined) return '–';
  return value >= 10 || value === 0 ? count(Math.round(value)) : value.toFixed(1);
}

export function bytes(size) {
  if (size === null || size === undefined) return '–';
  const value = Number(size);
  if (value < 1024) return `${value} B`;
  const power = Math.min(4, Math.floor(Math.log2(value) / 10));
  return `${(value / 1024 ** power).toFixed(value / 1024 ** power < 10 ? 1 : 0)} ${['', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

/** A time span, in its two largest units. */
export function span(seconds) {
  const [days, hours, minutes] = [Math.floor(seconds / 86400), Math.floor(seconds / 3600) % 24, Math.floor(seconds / 60) % 60];
  if (days) return hours ? `${days} d ${hours} h` : `${days} d`;
  if (hours) return minutes ? `${hours} h ${minutes} min` : `${hours} h`;
  return minutes ? `${minutes} min` : `${Math.floor(seconds)} s`;
}

export function ago(ms) {
  return span(Math.max(0, (Date.now() - ms) / 1000));
}

export function moment(ms) {
  return new Date(Number(ms)).toLocaleString([], { dateStyle: 'medium', timeStyle: 'short' });
}

/** A Session Expiry Interval. */
export function expiry(seconds) {
  if (seconds === 0) return 'on disconnect';
  return seconds >= NEVER ? 'never' : `${span(seconds)} after disconnect`;
}

/** A payload as text if it is text, else as hex; `whole` is its length if `bytes` are only its beginning. */
export function payload(bytes, whole = bytes.length) {
  let shown = readable(bytes);
  const kind = shown === null ? 'hex' : 'text';
  shown ??= Array.from(bytes.subarray(0, SHOWN / 2), (byte) => byte.toString(16).padStart(2, '0')).join(' ');
  const isCut = shown.length > SHOWN * 1.5 || whole > (kind === 'hex' ? Math.min(bytes.length, SHOWN / 2) : bytes.length);
  return { kind, text: isCut ? `${shown.slice(0, SHOWN * 1.5)} …` : shown, isCut };
}

/** `null` for what is no text. */
function readable(bytes) {
  try {
    // As a stream, since the last character may be cut.
    const text = new TextDecoder('utf-8', { fatal: true }).decode(bytes, { stream: true });
    return /[\u0000-\u0008\u000b\u000c\u000e-\u001f\u007f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}
