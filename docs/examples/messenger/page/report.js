// The dialog that reports a message to the moderators.

import { $, on, openDialog } from './dom.js';
import { ask, pathOf } from './service.js';

let reported;

export function openReport(topic, id) {
  reported = { topic, id };
  openDialog('#reporting');
}

on('#reporting > form', 'submit', 'Not reported', async ({ target }) => {
  await ask('POST', `${pathOf(reported.topic)}/reports`, { message: reported.id, reason: target.elements.reason.value });
  $('#reporting').close();
  openDialog('#reported');
});
