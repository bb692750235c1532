// The users whom this user has blocked. The service has the list, and the event `blocks` announces a change.

import { ask, isGroup, me, recall, remember } from './service.js';

let known = recall('blocks') ?? { blocked: [] };

export const blockedUsers = () => known.blocked;

export const isBlocked = (user) => known.blocked.includes(user);

/** A blocked user still writes to the other members of a group, so the page hides those messages. */
export const isHidden = (topic, sender) => isGroup(topic) && isBlocked(sender);

export const setBlocked = (user, isOn) => ask(isOn ? 'PUT' : 'DELETE', `/api/blocks/${encodeURIComponent(user)}`);

/** At each change of the list, the service puts a new version into the `data` of the row `blocks/USER`. */
export function followBlocks(client) {
  const currentVersion = () => client.chats.get().find((row) => row.topic === `blocks/${me}`)?.data;
  let isLoading = false;

  async function load() {
    const version = currentVersion();
    if (isLoading || !version || version === known.version) return;
    isLoading = true;
    try {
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
