// An app that the tests steer through `window.app`.

import { connect, indexedDbStore } from '@magpiemq/chat';

const app = { store: indexedDbStore(), isRestored: false };
window.app = app;
addEventListener('pageshow', ({ persisted }) => (app.isRestored = persisted));

/** The client stays offline until `app.token` is set. */
app.start = async (url, user, token) => {
  app.token = token;
  app.client = await connect({ urls: [url], user, getToken: () => app.token, store: app.store });
  app.chat = app.client.chat(`chat/${user}`);
};
app.state = () => app.client.status.get().state;
app.stored = async () => [...(await app.store.load('')).keys()];
