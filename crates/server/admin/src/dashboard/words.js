// Numbers and times, as people read them.

const number = new Intl.NumberFormat('en');
const NEVER = 4_294_967_295;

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
