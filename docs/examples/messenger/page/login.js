// The form to log in or to sign up.

import { $, on } from './dom.js';
import { ask, forgetChats, switchUser } from './service.js';

/** The chats stay in the browser when its cookie expires. If another device ends that login later, the answer 410 deletes them. */
function checkLastLogin() {
  if (localStorage.login) ask('GET', `/api/logins/${localStorage.login}`).catch(() => {});
}

async function logIn({ target, submitter }) {
  const { user, login } = await ask('POST', submitter.value, { ...Object.fromEntries(new FormData(target)), previous: localStorage.login });
  // Nothing would check the login of the previous user any more.
  if (localStorage.owner && localStorage.owner !== user) await forgetChats();
  Object.assign(localStorage, { owner: user, login });
  await switchUser(user);
}

export function showLogin() {
  $('#login').hidden = false;
  $('#login [name=name]').focus();
  $('#login .problem').textContent = sessionStorage.farewell ?? '';
  sessionStorage.removeItem('farewell');
  on('#login', 'submit', 'Not logged in', logIn);
  checkLastLogin();
  for (const type of ['online', 'visibilitychange']) addEventListener(type, checkLastLogin);
}
