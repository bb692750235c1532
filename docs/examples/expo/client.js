// The app's one client. It lives outside React, so that a remounted component does not open the database again.

import { connect } from '@magpiemq/chat';
import { sqliteStore } from '@magpiemq/chat/sqlite';
import { openDatabaseAsync } from 'expo-sqlite';
import { AppState } from 'react-native';

export const started = start();

async function start() {
  const client = await connect({
    urls: [process.env.EXPO_PUBLIC_URL ?? 'ws://127.0.0.1:8083/mqtt'],
    user: process.env.EXPO_PUBLIC_USER ?? 'ann',
    // A real app fetches a token from its backend, because anyone can read a password in the bundle.
    getToken: () => 'correct horse',
    store: sqliteStore(await openDatabaseAsync('chat.db')),
  });
  const follow = (state) => {
    if (state === 'active') client.reconnect();
    if (state === 'background') client.pause();
  };
  AppState.addEventListener('change', follow);
  // A notification can start the app in the background.
  follow(AppState.currentState);
  return client;
}
