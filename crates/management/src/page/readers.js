/** Who reads a stream, how far each is, and who writes to it. */

import { get } from './api.js';
import { h } from './dom.js';
import { count, many } from './format.js';
import { channelLink, countCell, panel, state } from './parts.js';
import { to } from './router.js';
import { table } from './table.js';

/** @typedef {import('./screen.js').Screen} Screen */

/** What only streams have. @param {string[]} parts virtual host and name @param {AbortSignal} signal */
export async function loadReaders([vhost, name], signal) {
  const [consumers, publishers, tracking] = await Promise.all([
    get(['stream', 'consumers', vhost, name], {}, signal),
    get(['stream', 'publishers', vhost, name], {}, signal),
    // Stored offsets need the read permission on the stream. The rest of the page does not.
    get(['stream', vhost, name, 'tracking'], {}, signal).catch((error) => (error.status === 401 ? {} : Promise.reject(error))),
  ]);
  return { consumers, publishers, tracking };
}

/** A connection of the stream protocol. @param {string} vhost @param {string} name */
const streamConnectionLink = (vhost, name) => h('a', { href: to(['stream', 'connections', vhost, name]), title: name }, name);

/** How far somebody is behind the end. @param {any} lag */
const lagCell = (lag) => (lag > 0 ? count(lag) : countCell(lag));

/** Consumers of the stream protocol, in the form of the table. @param {any} consumer */
const reader = ({ subscription_id: number, properties, connection_details: from, queue, offset, offset_lag, activity_status: status }) => ({
  key: `${from.name}\n${number}`,
  name: properties?.name ?? `subscription ${number}`,
  link: streamConnectionLink(queue.vhost, from.name),
  queue,
  offset,
  offset_lag,
  isActive: status !== 'waiting',
});

/** Those of AMQP. @param {any} consumer */
const amqpReader = ({ consumer_tag: tag, channel_details: from, queue, offset, offset_lag, active }) => ({
  key: `${from.name}\n${tag}`,
  name: tag,
  link: channelLink(from.name),
  queue,
  offset,
  offset_lag,
  isActive: active,
});

/** @type {import('./table.js').Column[]} */
const READERS = [
  { label: 'Consumer', sort: 'name', cell: ({ name }) => h('span', { title: name }, name) },
  {
    label: 'Stream',
    sort: 'queue.name',
    width: 14,
    cell: ({ queue }) => h('a', { href: to(['queues', queue.vhost, queue.name]), title: queue.name }, queue.name),
  },
  { label: 'Connection', width: 18, from: 50, cell: ({ link }) => link },
  { label: 'State', width: 7, from: 36, cell: ({ isActive }) => (isActive ? state('active', 'good') : state('waiting', 'quiet')) },
  { label: 'Offset', sort: 'offset', width: 8, isNumber: true, cell: ({ offset }) => count(offset) },
  { label: 'Offset lag', sort: 'offset_lag', width: 8, isNumber: true, cell: (one) => lagCell(one.offset_lag) },
];

/** @param {any[]} consumers of the stream protocol @param {any[]} [others] of AMQP @param {{without?: string}} [options] without: the column that is the same everywhere */
export const readerPanel = (consumers, others = [], { without } = {}) =>
  panel(
    'Consumers',
    table({
      label: 'Consumers',
      columns: READERS.filter(({ label }) => label !== without),
      rows: [...consumers.map(reader), ...others.map(amqpReader)],
      key: ({ key }) => key,
      order: { by: 'offset_lag', isReverse: true },
      empty: 'No consumers',
    }),
  );

/** @type {import('./table.js').Column[]} */
const PUBLISHERS = [
  {
    label: 'Publisher',
    sort: 'reference',
    cell: (one) => h('span', { title: one.reference }, one.reference || `publisher ${one.publisher_id}`),
  },
  {
    label: 'Stream',
    sort: 'queue.name',
    width: 14,
    cell: ({ queue }) => h('a', { href: to(['queues', queue.vhost, queue.name]), title: queue.name }, queue.name),
  },
  {
    label: 'Connection',
    width: 18,
    from: 50,
    cell: ({ queue, connection_details: from }) => streamConnectionLink(queue.vhost, from.name),
  },
  { label: 'Published', sort: 'published', width: 8, isNumber: true, cell: ({ published }) => countCell(published) },
  { label: 'Confirmed', sort: 'confirmed', width: 8, from: 40, isNumber: true, cell: ({ confirmed }) => countCell(confirmed) },
  { label: 'Errors', sort: 'errored', width: 7, from: 46, isNumber: true, cell: ({ errored }) => countCell(errored) },
];

/** @param {any[]} publishers @param {{without?: string}} [options] */
export const publisherPanel = (publishers, { without } = {}) =>
  publishers.length > 0 &&
  panel(
    'Stream protocol publishers',
    table({
      label: 'Publishers',
      columns: PUBLISHERS.filter(({ label }) => label !== without),
      rows: publishers,
      key: ({ connection_details: from, publisher_id: id }) => `${from.name}\n${id}`,
      empty: 'None',
    }),
  );

/** Offsets that readers have stored under a name, to go on there. @param {any} tracking @param {number} last offset of the newest message */
export function storedPanel({ offsets = {}, writers = {} }, last) {
  const rows = Object.entries(offsets).map(([name, offset]) => ({
    name,
    offset,
    behind: typeof last === 'number' ? Math.max(0, last - Number(offset)) : null,
  }));
  const known = Object.keys(writers).length;
  return panel(
    'Stored offsets',
    table({
      label: 'Stored offsets',
      columns: [
        { label: 'Name', sort: 'name', cell: ({ name }) => h('span', { title: name }, name) },
        { label: 'Offset', sort: 'offset', width: 8, isNumber: true, cell: ({ offset }) => count(offset) },
        { label: 'Offset lag', sort: 'behind', width: 8, isNumber: true, cell: ({ behind }) => lagCell(behind) },
      ],
      rows,
      key: ({ name }) => name,
      order: { by: 'behind', isReverse: true },
      empty: 'No stored offsets',
    }),
    known > 0 && h('p', null, h('small', null, `Deduplication is tracking ${many(known, 'named publisher')}.`)),
  );
}
