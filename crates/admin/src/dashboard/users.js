// The users that the cluster itself knows.

import { ask, one, query as path } from './api.js';
import { dialog } from './dialog.js';
import { button, field, make, tick } from './dom.js';
import { beginningWith, list } from './list.js';

export const LOCKOUT = 'After this, clients without credentials cannot connect any more, unless the nodes are started with --allow-anonymous.';
const SCRAM = 'Also keep keys for SCRAM-SHA-256';
const SUPERUSER = 'Superuser: rules do not apply';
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
    find: [{ name: 'prefix', label: 'Name begins with' }],
    actions: [button('Add a user', add, { class: 'main' })],
    columns: [
      { title: 'Name', cell: ({ name }) => linkToUser(name) },
      { title: 'Rules', cell: ({ superuser }) => (superuser ? make('span', { class: 'warn' }, 'superuser: none apply') : 'apply') },
      { title: 'SCRAM-SHA-256', cell: ({ scram }) => (scram ? 'yes' : 'no') },
      { title: '', is: 'do', cell: (user) => [
        button('Password', () => setPassword(user), { class: 'quiet', 'aria-label': `Set the password of ${user.name}` }),
        button(user.superuser ? 'Let rules apply' : 'Make superuser', () => setSuperuser(user), { class: 'quiet', 'aria-label': `${user.superuser ? 'Let rules apply to' : 'Make a superuser of'} ${user.name}` }),
        button('Remove', () => remove(user), { class: 'quiet danger', 'aria-label': `Remove ${user.name}` }),
      ] },
    ],
    empty: 'There are no users here. Clients may still be known by tokens, a web service or certificates.',
    load: async ({ prefix }, after, limit, until) => {
      const load = async (from, most) => {
        const page = await ask(path('users', { after: from, limit: most }), { signal: until });
        anonymous = page.anonymous;
        return { rows: page.users, next: page.next, total: page.total };
      };
      return prefix ? beginningWith(prefix, (user) => user.name, after, limit, load) : load(after, limit);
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
      text: 'Its connections are ended.',
      fields: [password(), tick(SCRAM, { name: 'scram', checked: scram })],
      yes: 'Set the password',
      submit: (body) => ask(`${one('users', name)}/password`, { method: 'PUT', body }),
    });
  }

  function setSuperuser({ name, superuser }) {
    return change({
      title: superuser ? `Let rules apply to ${name}?` : `Make ${name} a superuser?`,
      text: superuser ? 'Its connections are ended, and it may do only what rules allow.' : 'Its connections are ended, and it may read and publish everything.',
      yes: superuser ? 'Let rules apply' : 'Make superuser',
      isDangerous: true,
      submit: () => ask(`${one('users', name)}/superuser`, { method: 'PUT', body: { superuser: !superuser } }),
    });
  }

  function remove({ name }) {
    return change({
      title: `Remove ${name}?`, text: 'Its connections are ended. Rules about the name stay.', yes: 'Remove', isDangerous: true,
      submit: () => ask(one('users', name), { method: 'DELETE' }),
    });
  }

  main.append(make('h1', {}, 'Users'), users.element);
}
