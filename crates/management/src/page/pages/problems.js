/** What is wrong now, why, and what to do about it. */

import { get, ifThere } from '../api.js';
import { h } from '../dom.js';
import { ago, many } from '../format.js';
import { state } from '../parts.js';
import { to, toExchange, toQueue } from '../router.js';

const ORDER = ['critical', 'warning', 'note'];

/** @param {any} object */
function addressOf({ type, vhost, name }) {
  if (type === 'queue') return toQueue(vhost, name);
  if (type === 'exchange') return toExchange(vhost, name);
  if (type === 'policy') return to(['policies', vhost, name]);
  return ['node', 'connection', 'channel', 'user', 'vhost'].includes(type) ? to([`${type}s`, name]) : undefined;
}

/** @param {any} problem @param {number} index */
function card({ kind, severity, object, title, cause, next_step: step, since }, index) {
  const href = object && addressOf(object);
  return h(
    'li',
    { class: `problem ${severity}`, key: `${kind}\n${object?.type}\n${object?.vhost}\n${object?.name}\n${index}` },
    h('h2', null, state(severity, severity === 'note' ? 'quiet' : severity), ' ', title),
    object?.name &&
      h(
        'p',
        null,
        h('small', null, `${object.type} `),
        href ? h('a', { href }, object.name) : object.name,
        kind === 'dead_letters' && [' · ', h('a', { href: to(['queues', object.vhost, object.name], { tab: 'messages' }) }, 'view')],
        object.vhost && h('small', null, ` in ${object.vhost}`),
        since && h('small', null, ` · since ${ago(since).replace(' ago', '')}`),
      ),
    h('p', null, cause),
    step && h('p', null, h('strong', null, 'Next: '), step),
  );
}

/** @param {any[]} problems */
export const problemList = (problems) => h('ul', { class: 'problems', key: 'problems' }, problems.map(card));

/** @type {import('../screen.js').Page} */
export const page = {
  title: () => 'Problems',
  load: async ({ signal }) => ({ problems: await ifThere(get(['problems'], {}, signal)) }),
  view: ({ problems }) => {
    const head = h(
      'div',
      { class: 'head' },
      h('h1', { tabindex: -1 }, 'Problems'),
      problems && h('span', { class: 'total', role: 'status' }, problems.length ? many(problems.length, 'problem') : 'none'),
    );
    if (!problems)
      return [
        head,
        h(
          'p',
          { class: 'banner' },
          'This node does not report problems. See Overview for alarms, and Queues for queues without consumers.',
        ),
      ];
    if (!problems.length) return [head, h('p', null, state('No problems found.', 'good'))];
    const sorted = [...problems].sort((one, other) => ORDER.indexOf(one.severity) - ORDER.indexOf(other.severity));
    return [head, problemList(sorted)];
  },
};
