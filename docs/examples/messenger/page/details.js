// The header of the open chat, and its dialog: members, presence, typing, pin, archive, mute, block, clear and leave.

import { isBlocked, isIgnored, setBlocked } from './blocks.js';
import { $, avatar, follow, isConfirmed, make, on, openDialog, showList } from './dom.js';
import { fieldsOf, rowOf, toggle } from './list.js';
import { ask, isGroup, me, nameOf, pathOf } from './service.js';

const DAY_MS = 24 * 3600_000;

export function openDetails(client, chat, signal) {
  const { topic } = chat;
  const members = `${pathOf(topic)}/members`;
  const isMuted = () => rowOf(client, topic)?.mutedUntil > Date.now();

  function show() {
    const { isMember, hasMoreMembers } = chat.status.get();
    const all = chat.members.get();
    const others = all.filter((member) => member.user !== me);
    const typing = others.filter((member) => member.typing && !isIgnored(member.user)).map((member) => member.user);
    const online = others.filter((member) => member.online).length;
    const count = all.length > 1 ? `${all.length}${hasMoreMembers ? '+' : ''} members` : all.length ? 'only you' : '';
    const about = isGroup(topic) ? count + (online ? `, ${online} online` : '') : online ? 'online' : others[0]?.online === false ? 'offline' : '';
    const activity = `${typing.slice(0, 3).join(', ')} ${typing.length > 1 ? 'are' : 'is'} typing…`;
    $('#avatar').replaceChildren(avatar(nameOf(topic)));
    $('#title').textContent = nameOf(topic);
    $('#subtitle').textContent = typing.length ? activity : about;
    $('#subtitle').classList.toggle('active', typing.length > 0 || about === 'online');
    $('#show-details').hidden = !isMember;
    const hasBlocked = !isGroup(topic) && isBlocked(nameOf(topic));
    $('#read-only').textContent = hasBlocked ? `You have blocked ${nameOf(topic)}.` : 'You cannot write in this chat.';
    showDialog(all);
  }

  function showDialog(watched) {
    const row = rowOf(client, topic);
    const { pinned, archived } = fieldsOf(row?.private);
    const inviter = fieldsOf(row?.data).added_by;
    $('#pin').textContent = pinned ? 'Unpin' : 'Pin';
    $('#put-away').textContent = archived ? 'Unarchive' : 'Archive';
    $('#mute').textContent = isMuted() ? 'Unmute' : 'Mute for a day';
    $('#leave').textContent = isGroup(topic) ? 'Leave' : 'Delete chat';
    $('#inviter').textContent = isGroup(topic) && inviter && inviter !== me ? `${inviter} has added you.` : '';
    // The watch lacks the other user of a one-to-one chat after a block, or if that account is deleted.
    const isMissing = !isGroup(topic) && !watched.some(({ user }) => user === nameOf(topic));
    const all = isMissing ? [...watched, { user: nameOf(topic) }] : watched;
    showList($('#members'), all.map(({ user, online }) => ({ key: user, online, action: isBlocked(user) ? 'Unblock' : 'Block' })), drawMember);
  }

  function drawMember({ key, online, action }) {
    const button = key !== me && make('button', { value: key, ariaLabel: `${action} ${key}` }, action);
    return make('li', {}, avatar(key), key, online && make('small', {}, 'online'), button);
  }

  async function add({ target }) {
    await ask('POST', members, { names: [target.elements.name.value.trim().replace(/^@/, '')] });
    $('#details p.problem').textContent = '';
    target.reset();
  }

  async function leave() {
    const sequel = isGroup(topic) ? 'Only a member can add you again.' : 'A new message brings the chat back, without them.';
    if (!(await isConfirmed(`This removes the messages from all your devices, and cannot be undone. ${sequel}`, isGroup(topic) ? 'Leave the group' : 'Delete for me'))) return;
    await ask('DELETE', `${members}/me`);
    location.hash = '';
  }

  function close() {
    $('#confirming').close();
    $('#details').close();
  }

  async function clear() {
    if (!(await isConfirmed('This removes the messages from all your devices, and cannot be undone. The other members keep them.', 'Clear for me'))) return;
    close();
    chat.clear();
    // A chat that was once deleted stays in the list this time.
    if (fieldsOf(rowOf(client, topic)?.private).deleted) chat.setPrivateField('deleted', null);
  }

  function open() {
    $('#add').hidden = !isGroup(topic);
    openDialog('#details');
  }

  follow([chat.members, chat.status, client.chats], show, signal);
  for (const type of ['names', 'blocks']) addEventListener(type, show, { signal });
  signal.addEventListener('abort', close);
  $('#show-details').addEventListener('click', open, { signal });
  on('#add', 'submit', 'Not added', add, signal);
  on('#members', 'click', 'Not changed', ({ target }) => target.matches('button') && setBlocked(target.value, !isBlocked(target.value)), signal);
  on('#pin', 'click', 'Not changed', () => toggle(client, topic, 'pinned'), signal);
  on('#put-away', 'click', 'Not changed', () => toggle(client, topic, 'archived'), signal);
  on('#mute', 'click', 'Not changed', () => chat.mute(isMuted() ? null : Date.now() + DAY_MS), signal);
  on('#clear', 'click', 'Not cleared', clear, signal);
  on('#leave', 'click', 'You are still in the chat', leave, signal);
}
