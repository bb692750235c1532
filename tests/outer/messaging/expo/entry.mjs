// Metro's entry point: React Native's own globals without its user interface, and the library.

import 'react-native/Libraries/Core/setUpGlobals';
import 'react-native/Libraries/Core/setUpNavigator';
import 'react-native/Libraries/Core/setUpXHR';
import { AbortController, AbortSignal } from 'abort-controller/dist/abort-controller';

/* global require */
/** The library loads late, so that a case can change the globals first. */
globalThis.loadLibrary = () => ({
  ...require('@magpiemq/chat'),
  ...require('@magpiemq/chat/events'),
  ...require('@magpiemq/chat/sqlite'),
  ...require('@magpiemq/chat/window'),
});
/** Older versions of React Native have this polyfill, which lacks `throwIfAborted` and `reason`. */
globalThis.useOlderAbortController = () => Object.assign(globalThis, { AbortController, AbortSignal });
