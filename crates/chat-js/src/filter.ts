// Topic filters (MQTT 5, section 4.7).

export const isFilter = (text: string): boolean =>
  /^(?!\$|$)((\+|[^/#+]*)\/)*(#|\+|[^/#+]*)$/.test(text);

/** Without a filter, every topic matches. */
export function matches(filter: string | undefined, topic: string): boolean {
  if (filter === undefined) return true;
  const wanted = filter.split('/');
  const levels = topic.split('/');
  const hasRest = wanted.at(-1) === '#';
  if (hasRest) wanted.pop();
  const hasLength = hasRest ? levels.length >= wanted.length : levels.length === wanted.length;
  return hasLength && wanted.every((level, index) => level === '+' || level === levels[index]);
}
