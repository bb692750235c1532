// The users that the cluster itself knows.

import { ask, one, query as path } from './api.js';
import { dialog } from './dialog.js';
import { field, make, tick } from './dom.js';
import { list, searching } from './list.js';
import { adminButton } from './login.js';
import { disconnected } from './preview.js';

/** Users that are read at once when one is searched for. */
const READ = 10_000;
export const LOCKOUT = 'After this change, anonymous clients can no longer connect unless the nodes are started with --allow-anonymous.';
const SCRAM = 'Also store SCRAM-SHA-256 credentials';
const SUPERUSER = 'Superuser (bypasses ACL rules)';
const password = () => field('Password', { name: 'password', type: 'password', required: true, maxlength: 1024, autocomplete: 'new-password' });

/** To the devices of a user. */
export function linkToUser(name) {
  return make('a', { href: `#/user/${encodeURIComponent(name)}` }, name);
}

export function show(main, { query, signal }) {
  let anonymous = null;
  const users = list({
    name: 'Users',
    query,
    signal,
    find: [{ name: 'search', label: 'Name contains' }],
    actions: [adminButton('Add a user', add, { class: 'main' })],
    columns: [
      { title: 'Name', cell: ({ name }) => linkToUser(name) },
      { title: 'Superuser', cell: ({ superuser }) => (superuser ? make('span', { class: 'warn' }, 'yes') : 'no') },
      { title: 'SCRAM-SHA-256', cell: ({ scram }) => (scram ? 'yes' : 'no') },
      { title: 'Password', cell: ({ no_password: none }) => (none ? 'none' : 'yes') },
      { title: '', is: 'do', cell: (user) => [
        adminButton('Password', () => setPassword(user), { class: 'quiet', 'aria-label': `Set the password of ${user.name}` }),
        user.no_password ? null : adminButton(user.superuser ? 'Revoke superuser' : 'Grant superuser', () => setSuperuser(user), { class: 'quiet', 'aria-label': `${user.superuser ? 'Revoke superuser from' : 'Grant superuser to'} ${user.name}` }),
        adminButton('Remove', () => remove(user), { class: 'quiet danger', 'aria-label': `Remove ${user.name}` }),
      ] },
    ],
    empty: 'There are no users. Clients can still authenticate by JWT, HTTP authenticator or client certificate.',
    load: async ({ search }, after, limit, until) => {
      const load = async (from, most) => {
        const page = await ask(path('users', { after: from, limit: most }), { signal: until });
        anonymous = page.anonymous;
        return { rows: page.users, next: page.next, total: page.total };
      };
      return searching(search, ({ name }) => [name], ({ name }) => name, after, limit, load, READ);
    },
  });

  const change = async (question) => {
    if (await dialog(question)) await users.show();
  };

  function add() {
    return change({
      title: 'Add a user',
      text: anonymous === 'until_set_up' ? make('p', { class: 'note warn' }, LOCKOUT) : null,
      fields: [field('Name', { name: 'name', required: true, autofocus: true }), password(), tick(SUPERUSER, { name: 'superuser' }), tick(SCRAM, { name: 'scram' })],
      yes: 'Add',
      submit: ({ name, ...body }) => ask(one('users', name), { method: 'POST', body }),
    });
  }

  function setPassword({ name, scram }) {
    return change({
      title: `Set the password of ${name}`,
      text: 'All clients of this user are disconnected.',
      fields: [password(), tick(SCRAM, { name: 'scram', checked: scram })],
      yes: 'Set the password',
      submit: (body) => ask(`${one('users', name)}/password`, { method: 'PUT', body }),
    });
  }

  function setSuperuser({ name, superuser }) {
    return change({
      title: superuser ? `Revoke superuser from ${name}?` : `Grant superuser to ${name}?`,
      text: superuser ? 'All clients of this user are disconnected. ACL rules then apply to them.' : 'All clients of this user are disconnected. They can then publish and subscribe to any topic.',
      yes: superuser ? 'Revoke superuser' : 'Grant superuser',
      isDangerous: true,
      submit: () => ask(`${one('users', name)}/superuser`, { method: 'PUT', body: { superuser: !superuser } }),
    });
  }

  async function remove({ name }) {
    const preview = await ask(`${one('users', name)}/removal/preview`);
    const opens = preview.admits_anonymous && make('p', { class: 'note warn' }, 'This is the last user: without it, nodes on loopback accept anonymous clients again.');
    return change({
      title: `Remove ${name}?`, text: [...disconnected(preview), opens, 'ACL rules and memberships of the user name are kept.'], yes: 'Remove', isDangerous: true,
      submit: () => ask(one('users', name), { method: 'DELETE' }),
    });
  }

  main.append(make('h1', {}, 'Users'), users.element);
}
