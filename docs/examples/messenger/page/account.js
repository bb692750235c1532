// The user's account: logging out, the blocked users, and deleting the account.

import { blockedUsers, setBlocked } from './blocks.js';
import { $, avatar, isConfirmed, make, on, openDialog, showList } from './dom.js';
import { ask, forgetUser } from './service.js';

const RECHECK_MS = 500;

export function openAccount(client) {
  function showBlocked() {
    const draw = ({ key }) => make('li', {}, avatar(key), key, make('button', { value: key, ariaLabel: `Unblock ${key}` }, 'Unblock'));
    showList($('#blocked'), blockedUsers().map((key) => ({ key })), draw);
    $('#account h3').hidden = blockedUsers().length === 0;
  }

  function open() {
    $('#account [role=status]').textContent = '';
    openDialog('#account');
  }

  async function logOut() {
    const hasUnsent = (await client.countUnsent()) > 0;
    if (hasUnsent && !(await isConfirmed('Some messages are not sent yet. Logging out deletes them.', 'Log out anyway'))) return;
    await ask('POST', '/api/logout');
    await forgetUser();
  }

  async function logOutOthers() {
    if (!(await isConfirmed('Your other devices delete their chats and their unsent messages when they are next online.', 'Log them out'))) return;
    await ask('DELETE', '/api/logins/others');
    $('#account [role=status]').textContent = 'Logging out your other devices…';
    // They stay connected until a job of the service has reached the broker.
    while ((await ask('GET', '/api/logins/others')).are_ending) await new Promise((resolve) => setTimeout(resolve, RECHECK_MS));
    $('#account [role=status]').textContent = 'Your other devices are logged out.';
  }

  function askToDelete() {
    $('#account').close();
    openDialog('#deleting');
  }

  async function deleteAccount({ target }) {
    await ask('DELETE', '/api/users/me', { password: target.elements.password.value });
    await forgetUser();
  }

  showBlocked();
  addEventListener('blocks', showBlocked);
  $('#show-account').addEventListener('click', open);
  $('#delete-account').addEventListener('click', askToDelete);
  on('#blocked', 'click', 'Still blocked', ({ target }) => target.matches('button') && setBlocked(target.value, false));
  on('#logout-others', 'click', 'They may still be logged in', logOutOthers);
  on('#deleting > form', 'submit', 'Not deleted', deleteAccount);
  on('#logout', 'click', 'You are still logged in', logOut);
}
