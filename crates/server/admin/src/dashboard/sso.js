// Single sign-on: the authorization code flow of OpenID Connect with PKCE. The page is a public client, and has no secret.

const ATTEMPT = 'magpie-sso';

/** @typedef {{ authorization_endpoint: string, token_endpoint: string, client_id: string, audience: string, scope: string, error?: string }} Provider */

/** @returns {Promise<Provider | null>} Null if the node has no single sign-on. */
export async function findProvider() {
  const answer = await fetch('dashboard/sso');
  return answer.ok ? answer.json() : null;
}

/**
 * Leaves the page for the provider's login.
 * @param {Provider} provider
 */
export async function beginSignOn(provider) {
  if (!window.isSecureContext) throw new Error('Single sign-on needs HTTPS. Open the dashboard at an address with https://.');
  const attempt = { state: randomText(), verifier: randomText(), hash: location.hash };
  sessionStorage.setItem(ATTEMPT, JSON.stringify(attempt));
  const challenge = await crypto.subtle.digest('SHA-256', new TextEncoder().encode(attempt.verifier));
  const url = new URL(provider.authorization_endpoint);
  const parameters = {
    response_type: 'code', client_id: provider.client_id, redirect_uri: ownAddress(), scope: provider.scope, state: attempt.state, nonce: randomText(),
    code_challenge: base64Url(new Uint8Array(challenge)), code_challenge_method: 'S256',
    ...(provider.audience !== provider.client_id && { audience: provider.audience }),
  };
  for (const [name, value] of Object.entries(parameters)) url.searchParams.set(name, value);
  location.assign(url);
}

/** @returns {Promise<string | null>} The token, if the provider has just sent the browser back. */
export async function finishSignOn() {
  const answer = new URLSearchParams(location.search);
  if (!answer.has('state')) return null;
  const attempt = JSON.parse(sessionStorage.getItem(ATTEMPT));
  sessionStorage.removeItem(ATTEMPT);
  history.replaceState(null, '', `${location.pathname}${attempt?.hash ?? ''}`);
  // Another page may have made up this answer.
  if (answer.get('state') !== attempt?.state) throw new Error('This sign-on has not begun in this tab. Try again.');
  if (!answer.has('code')) throw new Error(`The provider refused the sign-on: ${answer.get('error_description') ?? answer.get('error')}.`);
  const provider = await findProvider();
  if (!provider || provider.error) throw new Error(provider?.error ?? 'This node has no single sign-on.');
  const body = new URLSearchParams({
    grant_type: 'authorization_code', code: answer.get('code'), redirect_uri: ownAddress(), client_id: provider.client_id, code_verifier: attempt.verifier,
  });
  const response = await fetch(provider.token_endpoint, { method: 'POST', body }).catch(() => {
    throw new Error(`The browser cannot call the provider's token endpoint. The provider must allow the origin ${location.origin}.`);
  });
  const tokens = await response.json().catch(() => ({}));
  if (!response.ok) {
    const wantsSecret = response.status === 401 || ['invalid_client', 'unauthorized_client'].includes(tokens.error);
    const advice = wantsSecret ? 'The dashboard must be a public client.' : 'Try again.';
    throw new Error(`The provider refused the code: ${tokens.error_description ?? tokens.error ?? response.status}. ${advice}`);
  }
  // The ID token is meant for the client, and the access token for another audience.
  return (provider.audience === provider.client_id && tokens.id_token) || tokens.access_token;
}

/** @returns {string} */
function ownAddress() {
  return `${location.origin}${location.pathname}`;
}

/** @returns {string} */
function randomText() {
  return base64Url(crypto.getRandomValues(new Uint8Array(32)));
}

/** @param {Uint8Array} bytes */
function base64Url(bytes) {
  return btoa(String.fromCharCode(...bytes)).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
}
