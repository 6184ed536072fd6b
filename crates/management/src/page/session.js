/**
 * Who is logged in. Each request brings the login along, so there is no cookie; it is kept for this tab until it ends, and other tabs of the same
 * site may ask for it.
 *
 * @typedef {{name: string, tags: string[], login_session_timeout?: number}} User
 *
 * What an issuer has given: how many seconds it counts, for what there is the next one, and where to log out.
 * @typedef {{server: string, seconds?: number, renewal?: string, logout?: string}} Issued
 *
 * @typedef {object} Login
 * @property {string} authorization
 * @property {number} until when the token ends, or the session
 * @property {number} last when the session ends, however often there is a new token
 * @property {User} user
 * @property {Issued} [issued]
 */

const KEY = 'warrenmq.session';
/** How long a login lasts if the node does not say, in minutes: as with RabbitMQ. */
const MINUTES = 480;
/** How long another tab has to answer, in milliseconds. */
const PATIENCE = 120;
/** The longest time that a browser can wait for, in milliseconds. */
const LONGEST = 2 ** 31 - 1;
/** How long before its end a token is renewed, in milliseconds; each tab a little earlier or later, so that one does it for all. */
const EARLY = [20_000, 60_000];

const tabs = new BroadcastChannel(KEY);
/** @type {Login | null} */
let login = null;
let ending = 0;
/** Called when the login ends. @type {(why: string) => void} */
let onEnd = () => {};
/** Gets the next token. @type {((issued: Issued) => Promise<{header: string, issued: Issued}>) | undefined} */
let renew;

/** @param {(why: string) => void} listener */
export function whenItEnds(listener) {
  onEnd = listener;
}

/** @param {NonNullable<typeof renew>} how */
export function renewWith(how) {
  renew = how;
}

/** The header of requests. @returns {string | null} */
export function authorization() {
  return login && login.until > Date.now() ? login.authorization : null;
}

/** @param {string} name @param {string} password @returns {string} */
export function basic(name, password) {
  const bytes = new TextEncoder().encode(`${name}:${password}`);
  return `Basic ${btoa(String.fromCharCode(...bytes))}`;
}

/** Begins a session. @param {string} header @param {User} user @param {Issued} [issued] */
export function begin(header, user, issued) {
  const minutes = Number(user.login_session_timeout) || MINUTES;
  goOn(header, user, Date.now() + minutes * 60_000, issued);
}

/** @param {string} authorization @param {User} user @param {number} last @param {Issued} [issued] */
function goOn(authorization, user, last, issued) {
  const until = Math.min(last, issued?.seconds ? Date.now() + issued.seconds * 1000 : last);
  keep({ authorization, until, last, user, issued });
}

/** @param {Login} found */
function keep(found) {
  login = found;
  sessionStorage.setItem(KEY, JSON.stringify(found));
  clearTimeout(ending);
  const isRenewed = found.issued?.renewal && found.until < found.last;
  const [least = 0, most = 0] = EARLY;
  // Short tokens are renewed in the second half of their life.
  const early = isRenewed ? Math.min((found.until - Date.now()) / 2, least + Math.random() * (most - least)) : 0;
  ending = window.setTimeout(isRenewed ? renewed : timeIsOver, Math.min(found.until - early - Date.now(), LONGEST));
}

const timeIsOver = () => end('Your session has expired. Log in again to continue.');

async function renewed() {
  const before = login;
  if (!before?.issued) return;
  try {
    if (!renew) await import('./sign_in.js');
    const next = await renew?.(before.issued);
    // Another tab may have been quicker, or the user has logged out.
    if (login !== before || !next) return;
    goOn(next.header, before.user, before.last, next.issued);
    tabs.postMessage({ renewed: login });
  } catch {
    if (login === before) timeIsOver();
  }
}

/** Ends it. @param {string} why what to tell the user @param {boolean} [isEverywhere] in the other tabs, and at the issuer, too */
export function end(why, isEverywhere = false) {
  const logout = isEverywhere && login?.issued?.logout;
  if (isEverywhere) tabs.postMessage({ end: true });
  login = null;
  clearTimeout(ending);
  sessionStorage.removeItem(KEY);
  onEnd(why);
  if (logout) location.assign(logout);
}

/** Finds the login of this tab, or of another one. @returns {Promise<User | null>} whose it is */
export async function restore() {
  const found = read(sessionStorage.getItem(KEY)) ?? (await askOthers());
  if (found) keep(found);
  return found?.user ?? null;
}

/** @param {string | null} text @returns {Login | null} */
function read(text) {
  try {
    const found = JSON.parse(text ?? 'null');
    return found && found.until > Date.now() ? found : null;
  } catch {
    return null;
  }
}

/** @returns {Promise<any>} */
function askOthers() {
  return new Promise((resolve) => {
    const listen = (/** @type {MessageEvent} */ event) => event.data.login && done(event.data.login);
    const done = (/** @type {any} */ found) => {
      tabs.removeEventListener('message', listen);
      clearTimeout(waiting);
      resolve(found);
    };
    const waiting = setTimeout(done, PATIENCE, null);
    tabs.addEventListener('message', listen);
    tabs.postMessage({ ask: true });
  });
}

tabs.addEventListener('message', ({ data }) => {
  if (data.ask && authorization()) tabs.postMessage({ login });
  if (data.renewed && login?.issued && login.user.name === data.renewed.user.name) keep(data.renewed);
  if (data.end && login) end('You have logged out in another tab.');
});
