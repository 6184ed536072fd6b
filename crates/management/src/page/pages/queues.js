/** All queues. */

import { ask } from '../api.js';
import { QUEUE_ARGUMENTS } from '../arguments.js';
import { askFor } from '../dialog.js';
import { listPage } from '../list.js';
import { button, countCell, queueLink, rateCell, state, tag } from '../parts.js';
import { toQueue } from '../router.js';

/** How a queue does, in one word. @param {any} queue */
export function queueState({ type, state: word, paused, messages_ready = 0, consumers = 0, message_stats: stats }) {
  if (word !== 'running') return state(word ?? 'unknown', 'critical');
  if (paused) return state('paused', 'warning');
  // A stream has its messages for whoever comes.
  if (messages_ready > 0 && consumers === 0 && type !== 'stream') return state('no consumers', 'warning');
  const isIdle = [stats?.publish_details?.rate, stats?.deliver_get_details?.rate].every((rate = 0) => rate === 0);
  return isIdle ? state('idle', 'quiet') : state('running', 'good');
}

/** A message rate of a queue: `null` while the queue is unavailable. @param {any} queue @param {string} counter */
export const queueRate = (queue, counter) => (queue.state === 'running' ? queue.message_stats?.[`${counter}_details`]?.rate : null);

/** @param {any} queue what it was declared with, in short */
export function features({ type, durable, exclusive, auto_delete, arguments: given = {}, policy }) {
  const found = [
    type && type !== 'classic' && tag(type),
    durable === false && tag('transient'),
    exclusive && tag('exclusive'),
    auto_delete && tag('auto-delete'),
    given['x-dead-letter-exchange'] !== undefined && tag('DLX', `Dead letter exchange: ${given['x-dead-letter-exchange'] || '(default)'}`),
    given['x-message-ttl'] !== undefined && tag('TTL', `Message TTL: ${given['x-message-ttl']} ms`),
    (given['x-max-length'] ?? given['x-max-length-bytes']) !== undefined && tag('limit', 'Has a length limit'),
    given['x-max-priority'] !== undefined && tag('priorities'),
    given['x-single-active-consumer'] && tag('single active', 'Single active consumer'),
    policy && tag(policy, `Policy ${policy}`),
  ];
  return found.filter(Boolean);
}

/** @param {import('../screen.js').Screen} screen */
async function add(screen) {
  const vhosts = screen.vhosts();
  let address = '';
  const isMade = await askFor({
    title: 'Add a queue',
    fields: [
      { name: 'name', label: 'Name', isRequired: true },
      { name: 'vhost', label: 'Virtual host', type: 'select', options: vhosts, value: screen.vhost || vhosts[0] },
      { name: 'type', label: 'Type', type: 'select', options: [['', 'Default for virtual host'], 'classic', 'quorum', 'stream'] },
      { name: 'durable', label: 'Durable: survives a restart', type: 'checkbox', value: true },
      { name: 'auto_delete', label: 'Auto-delete: deleted when its last consumer is gone', type: 'checkbox' },
      { name: 'arguments', label: 'Arguments', type: 'arguments', known: QUEUE_ARGUMENTS },
    ],
    action: 'Add queue',
    submit: async ({ name, vhost, type, arguments: given, ...rest }) => {
      await ask('PUT', ['queues', vhost, name], { body: { ...rest, arguments: type ? { ...given, 'x-queue-type': type } : given } });
      address = toQueue(vhost, name);
    },
  });
  if (isMade) location.hash = address;
}

export const page = listPage({
  title: 'Queues',
  label: 'queues',
  parts: ({ vhostPart }) => ['queues', vhostPart],
  fields:
    'name,vhost,type,durable,exclusive,auto_delete,arguments,policy,state,messages,messages_ready,messages_unacknowledged,consumers,message_stats',
  key: ({ vhost, name }) => `${vhost}\n${name}`,
  columns: [
    { label: 'Name', sort: 'name', cell: ({ vhost, name }) => queueLink(vhost, name) },
    { label: 'Virtual host', sort: 'vhost', width: 8, from: 62, cell: ({ vhost }) => vhost },
    { label: 'Features', width: 15, from: 74, cell: features },
    { label: 'State', sort: 'state', width: 9.5, from: 36, cell: queueState },
    { label: 'Ready', sort: 'messages_ready', width: 6.5, isNumber: true, cell: (queue) => countCell(queue.messages_ready) },
    {
      label: 'Unacked',
      sort: 'messages_unacknowledged',
      width: 6.5,
      from: 48,
      isNumber: true,
      cell: (queue) => countCell(queue.messages_unacknowledged),
    },
    { label: 'Consumers', sort: 'consumers', width: 6.5, from: 56, isNumber: true, cell: (queue) => countCell(queue.consumers) },
    {
      label: 'Incoming',
      sort: 'message_stats.publish_details.rate',
      width: 7,
      from: 40,
      isNumber: true,
      cell: (queue) => rateCell(queueRate(queue, 'publish')),
    },
    {
      label: 'Outgoing',
      sort: 'message_stats.deliver_get_details.rate',
      width: 7,
      isNumber: true,
      cell: (queue) => rateCell(queueRate(queue, 'deliver_get')),
    },
  ],
  actions: (screen) => button('Add queue …', () => add(screen)),
  bulk: [
    {
      verb: 'Purge',
      did: 'purged',
      text: 'Their ready messages will be deleted permanently. Unacknowledged messages are kept.',
      each: ([vhost, name]) => ask('DELETE', ['queues', vhost, name, 'contents']),
    },
    {
      verb: 'Delete',
      did: 'deleted',
      text: 'The queues and all their messages will be deleted permanently.',
      each: ([vhost, name]) => ask('DELETE', ['queues', vhost, name]),
    },
  ],
});
