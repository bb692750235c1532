// The axes of a chart: round values, and round times of the day.

const MINUTE_MS = 60_000;
const STEPS_MINUTES = [1, 15, 360];
const TIMES_MAX = 5;
const compact = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 3 });

/**
 * Round whole values from 0 up to at least `most`, with their labels.
 * @param {number} most
 * @returns {{ value: number, label: string }[]}
 */
export function valueTicks(most) {
  const least = Math.max(1, most / 4);
  const power = 10 ** Math.floor(Math.log10(least));
  const step = [1, 2, 5, 10].map((factor) => factor * power).find((candidate) => candidate >= least);
  return Array.from({ length: Math.max(1, Math.ceil(most / step)) + 1 }, (_, index) => ({ value: index * step, label: compact.format(index * step) }));
}

/**
 * Round local times between two Unix times in milliseconds.
 * @param {number} from
 * @param {number} until
 * @returns {number[]}
 */
export function timeTicks(from, until) {
  const step = MINUTE_MS * (STEPS_MINUTES.find((minutes) => until - from <= TIMES_MAX * minutes * MINUTE_MS) ?? STEPS_MINUTES.at(-1));
  const offset = new Date(until).getTimezoneOffset() * MINUTE_MS;
  const first = Math.ceil((from - offset) / step) * step + offset;
  return Array.from({ length: Math.floor((until - first) / step) + 1 }, (_, index) => first + index * step);
}
