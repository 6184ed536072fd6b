/** The parts of a queue's page that pause it, update its arguments and list its message groups. */

import { Failure, ask, get } from './api.js';
import { QUEUE_ARGUMENTS } from './arguments.js';
import { askFor } from './dialog.js';
import { h } from './dom.js';
import { count, many } from './format.js';
import { attempt, button, panel } from './parts.js';
import { table } from './table.js';

/** @typedef {import('./screen.js').Screen} Screen */

/** @type {import('./table.js').Column[]} */
const COLUMNS = [
  { label: 'Key', cell: ({ key }) => (key === null ? h('em', null, 'no key') : h('span', { title: key }, key)) },
  { label: 'Ready', width: 7, isNumber: true, cell: (group) => count(group.messages_ready) },
  { label: 'Unacked', width: 7, isNumber: true, cell: (group) => count(group.messages_unacknowledged) },
];

/**
 * Loads the message groups of a queue, or `null` if it has none. A user without read permission gets the reason instead.
 * @param {any} queue @param {AbortSignal} [signal]
 */
export async function loadGroups(queue, signal) {
  const source = queue.arguments?.['x-message-group-by'] ?? queue.effective_policy_definition?.['message-group-by'];
  if (!source || queue.type === 'stream' || queue.state !== 'running') return null;
  try {
    return { source, ...(await get(['queues', queue.vhost, queue.name, 'groups'], {}, signal)) };
  } catch (error) {
    if (error instanceof Failure) return { error: error.message };
    throw error;
  }
}

/** @param {any} listing the result of `loadGroups` */
export function groupsPanel({ error, source, groups, group_count: total, complete }) {
  if (error) return panel('Message groups', h('p', null, error));
  const summary = [
    `${many(total, 'group')} by ${source}.`,
    total > groups.length && `The table shows the largest ${groups.length}.`,
    !complete && 'Some messages are not indexed yet.',
  ];
  // Binary keys can have the same text, so the rank identifies a row.
  const rows = groups.map((/** @type {any} */ group, /** @type {number} */ rank) => ({ ...group, rank }));
  return panel('Message groups', [
    h('p', null, summary.filter(Boolean).join(' ')),
    table({ label: 'Message groups', columns: COLUMNS, rows, key: ({ rank }) => String(rank), empty: 'No messages' }),
  ]);
}

/**
 * Only edited arguments are sent, because JSON does not preserve all types and large numbers.
 * @param {Record<string, any>} before @param {Record<string, any>} after
 */
function changes(before, after) {
  const names = Object.keys({ ...before, ...after }).filter((name) => JSON.stringify(before[name]) !== JSON.stringify(after[name]));
  return Object.fromEntries(names.map((name) => [name, after[name] ?? null]));
}

/** @param {any} queue @param {Screen} screen */
export function workQueueActions({ vhost, name, type, durable, exclusive, paused, arguments: current }, screen) {
  const toggle = async () => {
    const action = paused ? 'resume' : 'pause';
    await attempt(() => ask('PUT', ['queues', vhost, name, action]), `${name} ${action}d`);
    await screen.reload();
  };
  const update = async () => {
    await askFor({
      title: `Update ${name}`,
      intro: 'The new arguments apply to existing messages. A lower TTL or length limit removes messages permanently.',
      fields: [{ name: 'edited', label: 'Arguments', type: 'arguments', value: current, known: QUEUE_ARGUMENTS }],
      action: 'Update queue',
      submit: ({ edited }) => ask('PATCH', ['queues', vhost, name], { body: { arguments: changes(current, edited) } }),
    });
    await screen.reload();
  };
  return [
    type !== 'stream' && button(paused ? 'Resume deliveries' : 'Pause deliveries', toggle),
    durable && !exclusive && button('Update …', update),
  ];
}
