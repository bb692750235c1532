// Writes one shard of five years of a messenger, as files for COPY and as the lines that the
// guide's export would give. For millions of rows, SQL or Python would take minutes.
//
// Message N usually belongs to chatOf(N), so a marker or a reply can name a message without a
// lookup. Sometimes its chat lacks that message, as after a hard delete.
import { openSync, writeFileSync } from 'node:fs';
import { argv } from 'node:process';

const { messages, users, seed, shard, shards, nowMs } = JSON.parse(argv[2]);
const chats = Math.floor(messages / 10);
const DAY_MS = 86_400_000;

// A Lehmer generator, because Math.random takes no seed.
let state = 1 + (((seed * shards + shard) * 7919) % 2_147_483_646);
const random = () => (state = (state * 48_271) % 2_147_483_647) / 2_147_483_647;
const below = (bound) => Math.floor(random() * bound);
const list = (length, make) => Array.from({ length }, (_, index) => make(index));

// The factor is prime, so consecutive messages reach every chat.
const chatOf = (id) => (id * 15_485_863) % chats;
const seats = (chat) => (chat % 50 ? 2 : 20);
const member = (chat, seat) => (chat * 7919 + seat) % users;
const time = (id) => new Date(nowMs + DAY_MS * ((1825 * id) / messages - 1835)).toISOString();

const words = list(2000, () => String.fromCharCode(...list(2 + below(7), () => 97 + below(26))));
const prose = list(Math.min(messages, 200_000), () => words[below(words.length)]).join(' ');

class Output {
  #file;
  #text = '';

  constructor(name) {
    this.#file = openSync(`${name}.${shard}`, 'w');
  }

  add(line) {
    this.#text += `${line}\n`;
    if (this.#text.length > 30_000) this.flush();
  }

  flush() {
    writeFileSync(this.#file, this.#text);
    this.#text = '';
  }
}

const outputs = ['messages', 'reactions', 'members', 'lines'].map((name) => new Output(name));
const [messageRows, reactionRows, memberRows, lines] = outputs;

function addMessage(id) {
  // Each chat gets a first message. A fifth of the others goes mostly to a few busy chats.
  const isLater = id > chats;
  const chat = isLater && random() < 0.2 ? Math.floor(random() ** 3 * chats) : chatOf(id);
  const sender = member(chat, below(seats(chat)));
  const start = below(prose.length - 110);
  const body = prose.slice(start, start + 10 + below(100));
  const quoted = isLater && random() < 0.1 ? id - chats : null;
  const sent = time(id + random() / 4);
  const edited = random() < 0.03 ? time(id + 1) : null;
  const deleted = isLater && random() < 0.01 ? time(id + 2) : null;
  messageRows.add(`${id}\t${chat}\t${sender}\t${body}\t${quoted}\t${sent}\t${edited}\t${deleted}`);
  if (deleted) return;
  const head = `"type":"message","topic":"chat/${chat}"`;
  lines.add(`{${head},"id":${id},"time":"${sent}","sender":${sender},"payload":"${body}","replies_to":${quoted}}`);
  if (edited) lines.add(`{${head},"time":"${edited}","sender":${sender},"payload":"${body}","edits":${id}}`);
  if (random() >= 0.025) return;
  for (const user of [member(chat, 0), member(chat, 1)]) {
    const emoji = ['👍', '🎉'][below(2)];
    const reacted = time(id + 1 + random());
    reactionRows.add(`${id}\t${user}\t${emoji}\t${reacted}`);
    lines.add(`{${head},"time":"${reacted}","sender":${user},"payload":"${emoji}","reacts_to":${id}}`);
  }
}

function addMembers(firstId) {
  const chat = chatOf(firstId);
  for (let seat = 0; seat < seats(chat); seat++) {
    const user = member(chat, seat);
    const joined = time((random() < 0.2 ? below(messages) : firstId) - 0.5 + random() / 4);
    const left = random() < 0.03 ? time(messages) : null;
    const read = random() < 0.9 ? firstId + chats * below(10) : null;
    const muted = random() < 0.1 ? time(messages * [0.9, 1.1][below(2)]) : null;
    memberRows.add(`${chat}\t${user}\t${joined}\t${left}\t${read}\t${muted}`);
    if (left) continue;
    const head = `"type":"membership","user":${user},"filter":"chat/${chat}","publish":true,"receipts":true,"history":"joined"`;
    lines.add(`{${head},"joined_at":"${joined}","read":${read},"muted_until":${JSON.stringify(muted)}}`);
  }
}

function forShare(count, add) {
  for (let id = 1 + Math.floor((count * shard) / shards); id <= (count * (shard + 1)) / shards; id++) add(id);
}

lines.add('{"type":"rule","filter":"chat/+","for_s":315360000,"edit_within_s":172800,"announce_erasures":true}');
forShare(messages, addMessage);
forShare(chats, addMembers);
for (const output of outputs) output.flush();
