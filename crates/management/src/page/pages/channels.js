/** All channels. */

import { count } from '../format.js';
import { listPage } from '../list.js';
import { channelLink, countCell, rateCell, state } from '../parts.js';

/** @type {import('../table.js').Column[]} */
export const COLUMNS = [
  { label: 'Channel', sort: 'name', cell: ({ name }) => channelLink(name) },
  { label: 'User', sort: 'user', width: 8, from: 36, cell: ({ user }) => user },
  { label: 'Virtual host', sort: 'vhost', width: 8, from: 66, cell: ({ vhost }) => vhost },
  {
    label: 'State',
    sort: 'state',
    width: 7,
    from: 30,
    cell: (one) => state(one.state ?? 'unknown', one.state === 'running' ? 'good' : one.state === 'flow' ? 'warning' : 'quiet'),
  },
  { label: 'Consumers', sort: 'consumer_count', width: 6.5, from: 60, isNumber: true, cell: (one) => countCell(one.consumer_count) },
  {
    label: 'Prefetch',
    sort: 'prefetch_count',
    width: 6,
    from: 54,
    isNumber: true,
    cell: (one) => (one.prefetch_count ? count(one.prefetch_count) : 'any'),
  },
  { label: 'Unacked', sort: 'messages_unacknowledged', width: 6, isNumber: true, cell: (one) => countCell(one.messages_unacknowledged) },
  {
    label: 'Unconfirmed',
    sort: 'messages_unconfirmed',
    width: 7,
    from: 70,
    isNumber: true,
    cell: (one) => countCell(one.messages_unconfirmed),
  },
  {
    label: 'Publish',
    sort: 'message_stats.publish_details.rate',
    width: 6.5,
    from: 44,
    isNumber: true,
    cell: (one) => rateCell(one.message_stats?.publish_details?.rate),
  },
  {
    label: 'Deliver',
    sort: 'message_stats.deliver_get_details.rate',
    width: 6.5,
    from: 44,
    isNumber: true,
    cell: (one) => rateCell(one.message_stats?.deliver_get_details?.rate),
  },
];

export const page = listPage({
  title: 'Channels',
  label: 'channels',
  parts: ({ vhostPart }) => (vhostPart ? ['vhosts', vhostPart, 'channels'] : ['channels']),
  fields: 'name,user,vhost,state,consumer_count,prefetch_count,messages_unacknowledged,messages_unconfirmed,message_stats',
  key: ({ name }) => name,
  columns: COLUMNS,
});
