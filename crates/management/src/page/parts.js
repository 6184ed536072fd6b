/** Small pieces that pages are made of. */

import { h } from './dom.js';
import { count, rate } from './format.js';
import { complain, say } from './notices.js';
import { to, toExchange, toQueue } from './router.js';

/** @typedef {import('./dom.js').Child} Child */

/** A part of a page, with a heading. @param {string} title @param {...Child} children */
export const panel = (title, ...children) => h('section', { class: 'panel', key: title }, h('h2', null, title), children);

/** Names and values. What has no value is left out. @param {[string, Child][]} pairs */
export const facts = (pairs) =>
  h(
    'dl',
    { class: 'facts' },
    pairs
      .filter(([, value]) => value !== undefined && value !== null && value !== '')
      .map(([name, value]) => h('div', { key: name }, h('dt', null, name), h('dd', null, value))),
  );

/** Numbers that matter. @param {[string, Child, string?][]} numbers label, value, address */
export const figures = (numbers) =>
  h(
    'ul',
    { class: 'figures' },
    numbers.map(([label, value, href]) =>
      h('li', { key: label }, h(href ? 'a' : 'span', { href }, h('b', null, value), ' ', h('span', null, label))),
    ),
  );

/** A short word in a frame. @param {string} text @param {string} [title] */
export const tag = (text, title) => h('span', { class: 'tag', title }, text);

/** How something is: a word, with a colour that says the same. @param {string} text @param {'good' | 'warning' | 'critical' | 'quiet'} kind */
export const state = (text, kind) => h('span', { class: `state ${kind}` }, text);

/** Numbers in long lists: nothing is written softly, so that something is seen. @param {any} value @param {(value: any) => string} say */
const calm = (value, say) => (value === 0 ? h('span', { class: 'none' }, '0') : say(value));

/** @param {any} value */
export const countCell = (value) => calm(value, count);

/** The API omits the rate of a counter that has never changed. @param {any} [value] */
export const rateCell = (value = 0) => calm(value, rate);

/** @param {any} value */
export const yes = (value) => (value ? 'yes' : 'no');

/** @param {string} label @param {() => any} onclick @param {Record<string, any>} [props] */
export const button = (label, onclick, props = {}) => h('button', { type: 'button', onclick, ...props }, label);

/** @param {string} vhost @param {string} name */
export const queueLink = (vhost, name) => h('a', { href: toQueue(vhost, name), title: name }, name);

/** @param {string} vhost @param {string} name */
export const exchangeLink = (vhost, name) => h('a', { href: toExchange(vhost, name), title: name }, name || '(default exchange)');

/** @param {string} name */
export const connectionLink = (name) => h('a', { href: to(['connections', name]), title: name }, name);

/** @param {string} name */
export const channelLink = (name) => h('a', { href: to(['channels', name]), title: name }, name);

/** Arguments and other objects of any form, as text. @param {any} value @returns {Child} */
export function shown(value) {
  if (Array.isArray(value)) return value.map(plainText).join(', ') || '–';
  if (value && typeof value === 'object') {
    const entries = Object.entries(value);
    return entries.length
      ? h(
          'dl',
          { class: 'nested' },
          entries.map(([name, held]) => h('div', { key: name }, h('dt', null, name), h('dd', null, plainText(held)))),
        )
      : '–';
  }
  return plainText(value);
}

/** @param {any} value */
function plainText(value) {
  return value === null || value === undefined || value === '' ? '–' : typeof value === 'string' ? value : JSON.stringify(value);
}

/** Views of the same thing. @param {string} label @param {[string, string, string][]} all name, label, address @param {string} current */
export const tabs = (label, all, current) =>
  h(
    'nav',
    { class: 'tabs', 'aria-label': label },
    all.map(([name, text, href]) => h('a', { key: name, href, 'aria-current': name === current && 'page' }, text)),
  );

/**
 * Does something, and says what has come of it.
 * @param {() => Promise<any>} action
 * @param {string} done what to say; nothing if it is seen anyway
 * @returns {Promise<boolean>} whether it worked
 */
export async function attempt(action, done) {
  try {
    await action();
    if (done) say(done);
    return true;
  } catch (error) {
    complain(error);
    return false;
  }
}

/** Gives the user a file. @param {string} name @param {string | Blob} content @param {string} [type] */
export function download(name, content, type = 'application/json') {
  const url = URL.createObjectURL(typeof content === 'string' ? new Blob([content], { type }) : content);
  const link = document.createElement('a');
  link.href = url;
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
}
