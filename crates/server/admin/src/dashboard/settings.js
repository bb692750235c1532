// The cluster-wide settings, and where each value comes from.

import { ask } from './api.js';
import { dialog } from './dialog.js';
import { field, make } from './dom.js';
import { contains, list } from './list.js';
import { adminButton } from './login.js';

const SOURCES = { default: 'default', file: 'configuration files', set: 'set for the cluster' };

const written = (value) => (typeof value === 'string' ? value : JSON.stringify(value));
const post = (body) => ask('settings', { method: 'POST', body });

export function show(main, { query, signal }) {
  const action = (text, prepare, setting) => adminButton(text, async () => {
    await settings.changed(await commit(await prepare(setting)));
  }, { class: 'quiet', 'aria-label': `${text} ${setting.name}` });
  const settings = list({
    name: 'Settings',
    query,
    signal,
    find: [{ name: 'text', label: 'Name or description contains' }],
    columns: [
      { title: 'Name', cell: ({ name }) => name },
      { title: 'Value', cell: ({ value }) => written(value) },
      { title: 'Source', is: 'brief', cell: ({ source }) => SOURCES[source] },
      { title: 'Files that differ', cell: differing },
      { title: '', is: 'do', cell: (setting) => [
        action('Edit', edit, setting),
        setting.source === 'set' ? action('Unset', unset, setting) : null,
      ] },
    ],
    empty: 'There are no settings.',
    load: async ({ text }, after, limit, until) => {
      const all = (await ask('settings', { signal: until })).settings;
      return { rows: all.filter((it) => contains([it.name, it.description], text)), next: null };
    },
  });
  main.append(make('h1', {}, 'Settings'), settings.element);
}

function differing({ value, files }) {
  const others = files.filter((file) => written(file.value) !== written(value));
  return others.map((file) => `${file.node}: ${written(file.value)}`).join(', ') || '–';
}

function edit({ name, value, description, default: usual }) {
  return dialog({
    title: `Set ${name}`,
    text: description.replaceAll('`', ''),
    fields: [field('Value', { name: 'value', value: written(value), 'data-prose': true, hint: `The default is ${written(usual)}.` })],
    yes: 'Preview',
    submit: (given) => preview({ set: { [name]: given.value } }),
  });
}

function unset({ name }) {
  return dialog({
    title: `Unset ${name}`,
    text: 'It returns to the value of the configuration files, or to its default.',
    yes: 'Preview',
    submit: () => preview({ unset: [name] }),
  });
}

async function preview(request) {
  return { request, ...(await post({ ...request, dry_run: true })) };
}

/** Shows the effect of a previewed request, and sends it. */
function commit(draft) {
  if (!draft?.changes.length) return draft;
  const [{ name, from, to, risk }] = draft.changes;
  return dialog({
    title: `Change ${name}?`,
    text: [`All nodes change from ${written(from)} to ${written(to)}.`, risk && `Warning: ${risk}.`, ...draft.warnings],
    yes: 'Change',
    isDangerous: Boolean(risk),
    submit: () => post({ ...draft.request, confirm: Boolean(risk) }),
  });
}
