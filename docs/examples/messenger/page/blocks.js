// The users whom this user has blocked. The service has the list, and the event `blocks` announces a change.

import { ask, isGroup, me, recall, remember } from './service.js';

let known = recall('blocks') ?? { blocked: [] };
/** At each change of the list, the service puts a new version into the `data` of the row `blocks/USER`. */
let version;

/** It is false on a new device and after a change, until the list is loaded. */
export const areBlocksKnown = () => !version || version === known.version;

export const blockedUsers = () => known.blocked;

export const isBlocked = (user) => known.blocked.includes(user);

/** Until the list is loaded, anybody may be blocked. */
export const isIgnored = (user) => isBlocked(user) || (!areBlocksKnown() && user !== me);

/** A blocked user still writes to the other members of a group, so the page hides those messages. */
export const isHidden = (topic, sender) => isGroup(topic) && isIgnored(sender);

/** Every place that shows the text of a message takes it from here. */
export const textOf = (topic, { sender, text }) => (isHidden(topic, sender) ? (isBlocked(sender) ? 'Blocked message' : '…') : text);

export const setBlocked = (user, isOn) => ask(isOn ? 'PUT' : 'DELETE', `/api/blocks/${encodeURIComponent(user)}`);

export function followBlocks(client) {
  let isLoading = false;

  async function load() {
    version = client.chats.get().find((row) => row.topic === `blocks/${me}`)?.data;
    if (isLoading || areBlocksKnown()) return;
    isLoading = true;
    try {
      // This takes the version before the request, so a change meanwhile causes another.
      known = { version, ...(await ask('GET', '/api/blocks')) };
      remember('blocks', known);
      dispatchEvent(new Event('blocks'));
    } catch {
      await new Promise((resolve) => setTimeout(resolve, 5000));
    }
    isLoading = false;
    load();
  }

  client.chats.subscribe(load);
}
