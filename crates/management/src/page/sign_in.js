/** Logins with an account of an issuer (OAuth 2): the browser goes there, comes back with a code, and the node has a token for it. */

import { ask } from './api.js';
import { begin, renewWith } from './session.js';

/** What belongs to the code that comes back, as long as this tab is away. */
const KEY = 'warrenmq.sign_in';

/** Where the page is: issuers know a place below it. */
const home = () => new URL('./', location.origin + location.pathname).href;

/** @param {any} body */
const token = (body) => ask('POST', ['auth', 'token'], { isPublic: true, body: { ...body, home: home() } });

/** Goes to an issuer. @param {string} server for which resource server the token is to be */
export async function leave(server) {
  const body = { resource_server: server, home: home() };
  const { address, ...kept } = await ask('POST', ['auth', 'authorization'], { isPublic: true, body });
  sessionStorage.setItem(KEY, JSON.stringify({ ...kept, server, hash: location.hash }));
  location.assign(address);
}

/** Goes on where the browser has left. @returns {Promise<import('./session.js').User>} who that is */
export async function comeBack() {
  const said = new URLSearchParams(location.search);
  const kept = JSON.parse(sessionStorage.getItem(KEY) ?? '{}');
  sessionStorage.removeItem(KEY);
  history.replaceState(null, '', home() + (kept.hash ?? ''));
  if (said.has('error')) throw new Error(`The login was refused: ${said.get('error_description') ?? said.get('error')}`);
  // Somebody else may have made this link, with a code of theirs.
  if (!kept.state || kept.state !== said.get('state')) throw new Error('This login was not started from this browser. Log in again.');
  const got = await token({ resource_server: kept.server, code: said.get('code'), verifier: kept.verifier });
  const header = `Bearer ${got.access_token}`;
  const user = await ask('GET', ['whoami'], { header });
  begin(header, user, { server: kept.server, renewal: got.refresh_token, logout: got.logout, seconds: got.expires_in });
  return user;
}

renewWith(async ({ server, renewal }) => {
  const got = await token({ resource_server: server, refresh_token: renewal });
  return {
    header: `Bearer ${got.access_token}`,
    issued: { server, renewal: got.refresh_token ?? renewal, logout: got.logout, seconds: got.expires_in },
  };
});
