// The header of the open chat, and its dialog: members, presence, typing, mute, clear and leave.

import { $, avatar, follow, make, on, showList } from './dom.js';
import { ask, isGroup, me, nameOf } from './service.js';

const DAY_MS = 24 * 3600_000;

export function openDetails(client, chat, signal) {
  const { topic } = chat;
  const members = `/api/chats/${topic.slice('chat/'.length)}/members`;
  const isMuted = () => client.chats.get().find((row) => row.topic === topic)?.mutedUntil > Date.now();

  function show() {
    const { isMember, hasMoreMembers } = chat.status.get();
    const all = chat.members.get();
    const others = all.filter((member) => member.user !== me);
    const typing = others.filter((member) => member.typing).map((member) => member.user);
    const online = others.filter((member) => member.online).length;
    const count = all.length > 1 ? `${all.length}${hasMoreMembers ? '+' : ''} members` : all.length ? 'only you' : '';
    const about = isGroup(topic) ? count + (online ? `, ${online} online` : '') : online ? 'online' : others[0]?.online === false ? 'offline' : '';
    const activity = `${typing.slice(0, 3).join(', ')} ${typing.length > 1 ? 'are' : 'is'} typing…`;
    $('#avatar').replaceChildren(avatar(nameOf(topic)));
    $('#title').textContent = nameOf(topic);
    $('#subtitle').textContent = typing.length ? activity : about;
    $('#subtitle').classList.toggle('active', typing.length > 0 || about === 'online');
    $('#show-details').hidden = !isMember;
    $('#mute').textContent = isMuted() ? 'Unmute' : 'Mute for a day';
    const rows = all.map(({ user, online }) => ({ key: user, online }));
    showList($('#members'), rows, ({ key, online }) => make('li', {}, avatar(key), key, online && make('small', {}, 'online')));
  }

  async function add({ target }) {
    await ask('POST', members, { names: [target.elements.name.value.trim().replace(/^@/, '')] });
    $('#details p.problem').textContent = '';
    target.reset();
  }

  async function leave() {
    await ask('DELETE', `${members}/me`);
    location.hash = '';
  }

  function close() {
    $('#clearing').close();
    $('#details').close();
  }

  function clear() {
    close();
    chat.clear();
  }

  function open() {
    $('#details p.problem').textContent = '';
    $('#add').hidden = !isGroup(topic);
    $('#details').showModal();
  }

  follow([chat.members, chat.status, client.chats], show, signal);
  addEventListener('names', show, { signal });
  signal.addEventListener('abort', close);
  $('#show-details').addEventListener('click', open, { signal });
  on('#add', 'submit', 'Not added', add, signal);
  on('#mute', 'click', 'Not changed', () => chat.mute(isMuted() ? null : Date.now() + DAY_MS), signal);
  $('#clear').addEventListener('click', () => $('#clearing').showModal(), { signal });
  on('#clear-anyway', 'click', 'Not cleared', clear, signal);
  on('#leave', 'click', 'You are still in the chat', leave, signal);
}
