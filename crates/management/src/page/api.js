/** Requests to the management API, relative to the address of the page. */

import { authorization, end } from './session.js';

/** An answer that says no. */
export class Failure extends Error {
  /** @param {number} status 0: there was no answer @param {string} reason */
  constructor(status, reason) {
    super(reason);
    this.status = status;
  }
}

/** How long an answer may take, in milliseconds. */
const PATIENCE = 30_000;

/**
 * The address of something. Each part may hold any letter; parts that are missing are left out.
 * @param {(string | number | undefined)[]} parts
 * @param {Record<string, any>} [query]
 */
export function address(parts, query = {}) {
  const path = parts.filter((part) => part !== undefined).map((part) => encodeURIComponent(String(part)));
  const pairs = Object.entries(query).filter(([, value]) => value !== undefined && value !== null && value !== '');
  const search = new URLSearchParams(pairs.map(([name, value]) => [name, String(value)])).toString();
  return `api/${path.join('/')}${search && `?${search}`}`;
}

/**
 * @typedef {object} Request
 * @property {Record<string, any>} [query]
 * @property {any} [body] sent as JSON; a file as it is
 * @property {boolean} [isFile] the answer is wanted as it is
 * @property {(text: string) => any} [parse] replaces `JSON.parse`
 * @property {AbortSignal} [signal]
 * @property {string} [header] another login than that of the session
 * @property {boolean} [isPublic] nobody has to be logged in
 * @property {Record<string, string>} [headers]
 */

/**
 * @param {string} method
 * @param {(string | number | undefined)[]} parts
 * @param {Request} [request]
 * @returns {Promise<any>} what the answer holds, if anything
 */
export async function ask(method, parts, { query, body, isFile, parse = JSON.parse, signal, header, isPublic, headers } = {}) {
  const login = isPublic ? null : (header ?? authorization());
  if (!login && !isPublic) throw new Failure(401, 'Not logged in');
  const signals = [AbortSignal.timeout(PATIENCE), ...(signal ? [signal] : [])];
  let response;
  try {
    response = await fetch(address(parts, query), {
      method,
      credentials: 'omit',
      cache: 'no-store',
      headers: {
        ...(login && { authorization: login }),
        ...(body === undefined ? {} : { 'content-type': 'application/json' }),
        ...headers,
      },
      body: body === undefined || body instanceof Blob ? body : JSON.stringify(body),
      signal: AbortSignal.any(signals),
    });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new Failure(0, 'The node is not responding');
  }
  if (isFile && response.ok) return response.blob();
  const text = await response.text();
  /** @type {any} */
  let answer = text;
  try {
    answer = text ? parse(text) : undefined;
  } catch {
    // Some answers are plain text.
  }
  if (response.ok) return answer;
  const reason = String(answer?.reason ?? answer?.error ?? `The node responded with status ${response.status}`);
  if (response.status === 401 && answer?.error === 'not_authorized' && !header && !isPublic) {
    end('Your session is no longer valid.');
  }
  throw new Failure(response.status, reason);
}

/** @param {(string | number | undefined)[]} parts @param {Record<string, any>} [query] @param {AbortSignal} [signal] */
export const get = (parts, query, signal) => ask('GET', parts, { query, signal });

/** The name of an exchange in addresses. @param {string} name */
export const exchangePart = (name) => name || 'amq.default';

/** What is there; `null` where the node does not know the path. @param {Promise<any>} answer @returns {Promise<any>} */
export async function ifThere(answer) {
  try {
    return await answer;
  } catch (error) {
    if (error instanceof Failure && error.status === 404) return null;
    throw error;
  }
}
