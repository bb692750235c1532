// Applies the marks that change a row's `private`: whole texts, and single fields of a JSON object.

import type { Marks } from './protocol.js';

/** The name of a mark that sets one field is this prefix and the field's name. */
export const FIELD = 'private.';

export const hasField = (marks: Marks): boolean =>
  Object.keys(marks).some((name) => name.startsWith(FIELD));

/** The marks apply in the order of their names. */
export function privateAfter(before: string | undefined, marks: Marks): string | undefined {
  let text = before;
  for (const [name, value] of Object.entries(marks)) {
    if (name === 'private') text = value as string | undefined;
    if (name.startsWith(FIELD)) {
      text = JSON.stringify({ ...fieldsOf(text), [name.slice(FIELD.length)]: value ?? undefined });
    }
  }
  return text || undefined;
}

/** A text that is no JSON object has no fields. */
function fieldsOf(text: string | undefined): object {
  try {
    return text?.trim().startsWith('{') ? (JSON.parse(text) as object) : {};
  } catch {
    return {};
  }
}
