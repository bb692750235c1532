// Who may not connect: clients, users, addresses, networks and keys.

import { ask, one, query as path } from './api.js';
import { dialog } from './dialog.js';
import { field, make } from './dom.js';
import { list, searching } from './list.js';
import { adminButton } from './login.js';
import { disconnected } from './preview.js';
import { moment } from './words.js';

/** Bans that are read at once when one is searched for. */
const READ = 5000;
const KINDS = [['client', 'client id'], ['user', 'user name'], ['address', 'IP address'], ['network', 'network (CIDR, e.g. 192.0.2.0/24)'], ['key', 'public key (SHA-256, in hexadecimal)']];
const LENGTHS = [['', 'permanent'], ['3600', '1 hour'], ['86400', '1 day'], ['604800', '1 week'], ['2592000', '30 days']];

export function show(main, { query, signal }) {
  const bans = list({
    name: 'Bans',
    query,
    signal,
    find: [{ name: 'text', label: 'Target or reason contains' }],
    actions: [adminButton('Add a ban', () => editBan({}).then(bansChanged), { class: 'main' })],
    columns: [
      { title: 'Target', cell: ({ target }) => target },
      { title: 'Expires', is: 'brief', cell: ({ until_ms: until }) => (until === null ? 'never' : moment(until)) },
      { title: 'Reason', cell: ({ reason }) => reason || '–' },
      { title: '', is: 'do', cell: (ban) => [
        adminButton('Edit', () => editBan(ban).then(bansChanged), { class: 'quiet', 'aria-label': `Edit the ban of ${ban.target}` }),
        adminButton('Lift', () => lift(ban), { class: 'quiet danger', 'aria-label': `Lift the ban of ${ban.target}` }),
      ] },
    ],
    empty: 'There are no bans.',
    load: ({ text }, after, limit, until) => {
      const load = async (from, most) => {
        const page = await ask(path('bans', { after: from, limit: most }), { signal: until });
        return { rows: page.bans, next: page.next };
      };
      return searching(text, ({ target, reason }) => [target, reason], (ban) => ban.target, after, limit, load, READ);
    },
  });
  const bansChanged = (isDone) => (isDone ? bans.show() : null);

  async function lift({ target }) {
    await bansChanged(await dialog({
      title: `Lift the ban of ${target}?`, text: 'Affected clients can connect again immediately.', yes: 'Lift the ban',
      submit: () => ask(one('bans', target), { method: 'DELETE' }),
    }));
  }

  main.append(make('h1', {}, 'Bans'), bans.element);
}

/** Bans somebody, or changes the reason and the end of a ban. */
export async function editBan({ target, reason, until_ms: until }) {
  // The ban of a client's page may be a new one.
  const isNew = until === undefined;
  const lengths = isNew ? LENGTHS : [['same', 'unchanged'], ...LENGTHS];
  const who = target ? [] : [field('Type', { name: 'kind' }, KINDS), field('Value', { name: 'which', required: true })];
  const draft = await dialog({
    title: target ? `Ban ${target}` : 'Add a ban',
    text: 'Matching clients are disconnected immediately, on all nodes.',
    fields: [...who, field('Duration', { name: 'length' }, lengths), field('Reason', { name: 'reason', maxlength: 256, value: reason, hint: 'Visible to operators only.' })],
    yes: isNew ? 'Preview' : 'Save',
    submit: async (given) => {
      const route = one('bans', target ?? `${given.kind}:${given.which}`);
      const save = () => ask(route, { method: 'PUT', body: { reason: given.reason, ...end(given.length, until) } });
      return isNew ? { save, preview: await ask(`${route}/preview`) } : save();
    },
  });
  if (!draft || !isNew) return draft;
  return dialog({ title: `Ban ${draft.preview.target}?`, text: disconnected(draft.preview), yes: 'Ban', isDangerous: true, submit: draft.save });
}

/** What is chosen of `lengths`, as the node has it; nothing for a ban that never ends. */
function end(length, until) {
  if (length === 'same') return until === null ? {} : { until_ms: until };
  return length ? { for_s: Number(length) } : {};
}
