/** All exchanges. */

import { ask, get } from '../api.js';
import { EXCHANGE_ARGUMENTS } from '../arguments.js';
import { askFor } from '../dialog.js';
import { listPage } from '../list.js';
import { button, exchangeLink, rateCell, tag } from '../parts.js';
import { toExchange } from '../router.js';

/** @param {any} exchange */
export const exchangeFeatures = ({ durable, auto_delete, internal, arguments: given = {}, policy }) =>
  [
    durable === false && tag('transient'),
    auto_delete && tag('auto-delete'),
    internal && tag('internal', 'Clients cannot publish to it directly'),
    given['alternate-exchange'] !== undefined && tag('alternate', `Alternate exchange: ${given['alternate-exchange']}`),
    policy && tag(policy, `Policy ${policy}`),
  ].filter(Boolean);

/** @param {import('../screen.js').Screen} screen */
async function add(screen) {
  const vhosts = screen.vhosts();
  const { exchange_types: types } = await get(['overview'], { columns: 'exchange_types' });
  let address = '';
  const isMade = await askFor({
    title: 'Add an exchange',
    fields: [
      { name: 'name', label: 'Name', isRequired: true },
      { name: 'vhost', label: 'Virtual host', type: 'select', options: vhosts, value: screen.vhost || vhosts[0] },
      { name: 'type', label: 'Type', type: 'select', options: types.map((/** @type {any} */ type) => type.name), value: 'direct' },
      { name: 'durable', label: 'Durable: survives a restart', type: 'checkbox', value: true },
      { name: 'auto_delete', label: 'Auto-delete: deleted when its last binding is removed', type: 'checkbox' },
      { name: 'internal', label: 'Internal: clients cannot publish to it directly', type: 'checkbox' },
      { name: 'arguments', label: 'Arguments', type: 'arguments', known: EXCHANGE_ARGUMENTS },
    ],
    action: 'Add exchange',
    submit: async ({ name, vhost, ...body }) => {
      await ask('PUT', ['exchanges', vhost, name], { body });
      address = toExchange(vhost, name);
    },
  });
  if (isMade) location.hash = address;
}

export const page = listPage({
  title: 'Exchanges',
  label: 'exchanges',
  parts: ({ vhostPart }) => ['exchanges', vhostPart],
  fields: 'name,vhost,type,durable,auto_delete,internal,arguments,policy,message_stats',
  query: { match_default: 'true' },
  key: ({ vhost, name }) => `${vhost}\n${name}`,
  columns: [
    { label: 'Name', sort: 'name', cell: ({ vhost, name }) => exchangeLink(vhost, name) },
    { label: 'Virtual host', sort: 'vhost', width: 9, from: 50, cell: ({ vhost }) => vhost },
    { label: 'Type', sort: 'type', width: 11, cell: ({ type }) => type },
    { label: 'Features', width: 15, from: 60, cell: exchangeFeatures },
    {
      label: 'Incoming',
      sort: 'message_stats.publish_in_details.rate',
      width: 7,
      isNumber: true,
      cell: (one) => rateCell(one.message_stats?.publish_in_details?.rate),
    },
    {
      label: 'Outgoing',
      sort: 'message_stats.publish_out_details.rate',
      width: 7,
      isNumber: true,
      cell: (one) => rateCell(one.message_stats?.publish_out_details?.rate),
    },
  ],
  actions: (screen) => button('Add exchange …', () => add(screen)),
});
