/** All virtual hosts. */

import { ask } from '../api.js';
import { askFor } from '../dialog.js';
import { h } from '../dom.js';
import { bytes } from '../format.js';
import { listPage } from '../list.js';
import { button, countCell, rateCell, state, tag } from '../parts.js';
import { to } from '../router.js';

/** @param {any} [vhost] @returns {import('../form.js').Field[]} */
export const vhostFields = (vhost) => [
  { name: 'description', label: 'Description', value: vhost?.description },
  { name: 'tags', label: 'Tags, separated by commas', value: vhost?.tags?.join(',') },
  {
    name: 'default_queue_type',
    label: 'Default queue type',
    type: 'select',
    options: [['', 'Node default'], 'classic', 'quorum'],
    value: vhost?.default_queue_type ?? '',
  },
  { name: 'tracing', label: 'Tracing: copy all messages to amq.rabbitmq.trace', type: 'checkbox', value: vhost?.tracing },
];

async function add() {
  let address = '';
  const isMade = await askFor({
    title: 'Add a virtual host',
    intro: 'You get full permissions in it. Other users need permissions to be set.',
    fields: [{ name: 'name', label: 'Name', isRequired: true }, ...vhostFields()],
    action: 'Add virtual host',
    submit: async ({ name, ...body }) => {
      await ask('PUT', ['vhosts', name], { body });
      address = to(['vhosts', name]);
    },
  });
  if (isMade) location.hash = address;
}

export const page = listPage({
  title: 'Virtual hosts',
  label: 'virtual hosts',
  parts: () => ['vhosts'],
  fields: '',
  key: ({ name }) => name,
  columns: [
    { label: 'Name', sort: 'name', cell: ({ name }) => h('a', { href: to(['vhosts', name]), title: name }, name) },
    { label: 'Description', width: 18, from: 80, cell: ({ description }) => description || '–' },
    {
      label: 'Features',
      width: 14,
      from: 94,
      cell: (one) => [
        one.protected_from_deletion && tag('protected'),
        one.tracing && tag('tracing'),
        one.default_queue_type && tag(one.default_queue_type),
      ],
    },
    {
      label: 'State',
      width: 8,
      from: 52,
      cell: ({ cluster_state: nodes = {} }) =>
        Object.values(nodes).every((word) => word === 'running') ? state('running', 'good') : state('partial', 'warning'),
    },
    { label: 'Ready', sort: 'messages_ready', width: 7, isNumber: true, cell: (one) => countCell(one.messages_ready) },
    {
      label: 'Unacked',
      sort: 'messages_unacknowledged',
      width: 7,
      from: 36,
      isNumber: true,
      cell: (one) => countCell(one.messages_unacknowledged),
    },
    { label: 'Size', sort: 'message_bytes', width: 6.5, from: 44, isNumber: true, cell: (one) => bytes(one.message_bytes) },
    {
      label: 'Connections',
      sort: 'connection_count',
      width: 7.5,
      from: 44,
      isNumber: true,
      cell: (one) => countCell(one.connection_count),
    },
    { label: 'Incoming', width: 7, from: 64, isNumber: true, cell: (one) => rateCell(one.message_stats?.publish_details?.rate) },
    { label: 'Outgoing', width: 7, from: 64, isNumber: true, cell: (one) => rateCell(one.message_stats?.deliver_get_details?.rate) },
  ],
  actions: (screen) => screen.isAdministrator && button('Add virtual host …', add),
});
