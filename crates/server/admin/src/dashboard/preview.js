// The effect of a change on clients, as the dialogs show it beforehand.

import { make } from './dom.js';
import { visible } from './unseen.js';
import { count, some } from './words.js';

/** @typedef {{ id: string, user: string | null }} Client */
/** @typedef {{ node: string, error: string }} MissingNode */

const NAMED_MAX = 20;

/**
 * The clients that a ban or the removal of a user would disconnect.
 * @param {{ connected: number, losing: number, clients: Client[], missing: MissingNode[], proxied_listeners?: string[] }} preview
 * @returns {(HTMLElement | string | null)[]}
 */
export function disconnected({ connected, losing, clients, missing, proxied_listeners: proxied = [] }) {
  const total = some(connected, 'connected client');
  return [
    losing ? make('p', { class: 'note warn' }, `${count(losing)} of ${total} would be disconnected:`) : `Of ${total}, none would be disconnected.`,
    losers(clients, losing, (client) => `on ${client.node}`),
    ...proxied.map((name) => make('p', { class: 'note warn' }, `The ban does not apply on the listener ${name}, which takes certificate names from a proxy. Revoke the certificate there too.`)),
    ...uncounted(missing),
  ];
}

/**
 * The first of `losing` clients, each with what it loses.
 * @param {Client[]} clients
 * @param {number} losing
 * @param {(client: any) => string} loss
 */
export function losers(clients, losing, loss) {
  const named = clients.slice(0, NAMED_MAX).map((client) => make('li', {}, make('strong', {}, client.id), client.user ? ` (${visible(client.user)}) ` : ' ', loss(client)));
  return losing ? make('ul', {}, named, losing > named.length ? make('li', {}, `and ${count(losing - named.length)} more`) : null) : null;
}

/** @param {MissingNode[] | undefined} missing */
export function uncounted(missing) {
  return (missing ?? []).map(({ node, error }) => make('p', { class: 'note warn' }, `${node} ${error}: its clients are not counted.`));
}
