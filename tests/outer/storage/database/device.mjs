// Prints a user's chat list and all messages as the chat library shows them.
// The arguments are the broker's URL, the user and a token.
import { argv, stdout } from 'node:process';
import { connect } from '../../../../crates/chat-js/src/index.ts';

function until(state, holds) {
  return new Promise((resolve, reject) => {
    state.subscribe((value) => {
      if (value.error) reject(value.error);
      else if (holds(value)) resolve();
    });
  });
}

async function timeline(chat) {
  const close = chat.messages.subscribe(() => {});
  do await chat.loadOlder();
  while (chat.status.get().hasOlder);
  const messages = chat.messages.get();
  close();
  return messages.map(({ id, sender, time, text, edited, replyTo, reactions }) => ({
    id,
    sender,
    time,
    text,
    edited,
    reply_to: replyTo,
    reactions: reactions.flatMap(({ emoji, users }) => users.map((user) => user + emoji)).sort(),
  }));
}

async function main(url, user, token) {
  const client = await connect({ urls: [url], user, getToken: () => token });
  await until(client.status, ({ state }) => state === 'online');
  const rows = [];
  for (const { topic, newest, unread, mutedUntil } of client.chats.get()) {
    rows.push({ topic, newest: newest?.id, unread, muted_until: mutedUntil, messages: await timeline(client.chat(topic)) });
  }
  stdout.write(JSON.stringify(rows, (_, value) => value ?? null));
  await client.close();
}

main(...argv.slice(2));
