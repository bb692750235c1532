// The drivers' own declarations must fit the store. Only this checks the methods of `expo-sqlite`, whose native code needs a device.

import { DatabaseSync } from 'node:sqlite';
import { sqliteStore } from '@magpiemq/chat/sqlite';
import { openDatabaseSync } from 'expo-sqlite';

sqliteStore(openDatabaseSync('chat.db'));
sqliteStore(new DatabaseSync('chat.db'));
