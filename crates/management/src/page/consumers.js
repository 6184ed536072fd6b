/** Consumers: of everybody, of a queue, or of a channel. */

import { h } from './dom.js';
import { count, duration } from './format.js';
import { channelLink, queueLink, state, yes } from './parts.js';
import { to } from './router.js';
import { table } from './table.js';

/** Links to a consumer's connection, by the name that its client has chosen or else by its user. @param {any} channel */
function clientLink({ client_name, user, connection_name }) {
  const name = client_name || user;
  return h('a', { href: to(['connections', connection_name]), title: name }, name);
}

/** @type {import('./table.js').Column[]} */
const COLUMNS = [
  { label: 'Consumer tag', sort: 'consumer_tag', cell: ({ consumer_tag: tag }) => h('span', { title: tag }, tag) },
  {
    label: 'Client',
    sort: 'channel_details.client_name',
    width: 12,
    from: 48,
    cell: ({ channel_details: channel }) => clientLink(channel),
  },
  { label: 'Queue', sort: 'queue.name', width: 14, cell: ({ queue }) => queueLink(queue.vhost, queue.name) },
  {
    label: 'Channel',
    sort: 'channel_details.name',
    width: 18,
    from: 68,
    cell: ({ channel_details: channel }) => channelLink(channel.name),
  },
  {
    label: 'State',
    sort: 'activity_status',
    width: 7,
    from: 30,
    cell: ({ active }) => (active ? state('active', 'good') : state('waiting', 'quiet')),
  },
  { label: 'Prefetch', sort: 'prefetch_count', width: 6, isNumber: true, cell: ({ prefetch_count: most }) => (most ? count(most) : 'any') },
  { label: 'Acks', width: 5, from: 56, cell: ({ ack_required }) => yes(ack_required) },
  { label: 'Exclusive', width: 6, from: 78, cell: ({ exclusive }) => yes(exclusive) },
  { label: 'Timeout', width: 7, from: 86, isNumber: true, cell: ({ consumer_timeout: ms }) => (ms > 0 ? duration(ms / 1000) : '–') },
];

/** @param {any[]} consumers @param {{isTall?: boolean, without?: string}} [options] without: the column that is the same everywhere */
export const consumerTable = (consumers, { isTall, without } = {}) =>
  table({
    label: 'Consumers',
    columns: COLUMNS.filter(({ label }) => label !== without),
    rows: consumers,
    isTall,
    key: (/** @type {any} */ one) => `${one.channel_details.name}\n${one.consumer_tag}`,
    empty: 'No consumers',
  });
