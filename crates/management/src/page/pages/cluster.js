/** The cluster: its nodes with their leaders and replication lag, its shards, its name, and cluster-wide actions. */

import { ask, get } from '../api.js';
import { h } from '../dom.js';
import { form } from '../form.js';
import { bytes, count, nodeVersion } from '../format.js';
import { say } from '../notices.js';
import { attempt, button, countCell, panel, state, tag } from '../parts.js';
import { to } from '../router.js';
import { table } from '../table.js';
import { nodeState } from './overview.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** @param {any} node */
function replication({ has_all_data: isCurrent }) {
  if (typeof isCurrent !== 'boolean') return state('unknown', 'quiet');
  return isCurrent ? state('up to date', 'good') : state('catching up', 'warning');
}

/** @type {import('../table.js').Column[]} */
const NODES = [
  { label: 'Node', sort: 'name', cell: ({ name }) => h('a', { href: to(['nodes', name]), title: name }, name) },
  { label: 'State', width: 9, cell: nodeState },
  { label: 'Replication', width: 8, cell: replication },
  { label: 'Lag', sort: 'replication_lag', width: 6.5, isNumber: true, cell: (node) => countCell(node.replication_lag) },
  { label: 'Queues led', sort: 'queues_led', width: 7, isNumber: true, cell: (node) => count(node.queues_led) },
  { label: 'Shards led', width: 7, from: 58, isNumber: true, cell: (node) => count(node.durable_shards_led) },
  { label: 'Version', width: 9.5, from: 52, cell: nodeVersion },
  {
    label: 'Roles',
    width: 19,
    from: 72,
    cell: (node) => [
      node.leads_metadata && tag('metadata leader'),
      node.standby && tag('standby'),
      node.is_serving_node && tag('serves this page'),
    ],
  },
];

/** @param {any} shard */
function shardState({ leader, replicas, target }) {
  if (!leader) return state('no leader', 'warning');
  return replicas.join() === target.join() ? state('in place', 'good') : state('moving', 'quiet');
}

/** A text with node names in its tooltip. @param {string[]} names @param {string} text */
const summary = (names, text) => h('span', { title: names.join(', ') }, text);

/** @param {string[]} names */
const nodeList = (names) => summary(names, names.join(', '));

/** The nodes that a shard moves to and from. @param {string[]} replicas @param {string[]} target */
function changes(replicas, target) {
  if (!target.length) return 'unknown';
  const added = target.filter((name) => !replicas.includes(name)).map((name) => `+${name}`);
  const removed = replicas.filter((name) => !target.includes(name)).map((name) => `−${name}`);
  return [...added, ...removed].join(' ') || 'no change';
}

/** @type {import('../table.js').Column[]} */
const SHARDS = [
  { label: 'Shard', sort: 'shard', width: 5, isNumber: true, cell: ({ shard }) => String(shard) },
  { label: 'State', width: 8, cell: shardState },
  { label: 'Leader', width: 10, from: 52, cell: ({ leader }) => nodeList(leader ? [leader] : []) },
  { label: 'Replicas', cell: ({ replicas }) => nodeList(replicas) },
  { label: 'Voters', width: 7, from: 72, cell: ({ replicas, voters }) => summary(voters, `${voters.length} of ${replicas.length}`) },
  { label: 'Target', width: 14, from: 58, cell: ({ replicas, target }) => summary(target, changes(replicas, target)) },
  { label: 'Queues', sort: 'queues', width: 6, isNumber: true, cell: ({ queues }) => count(queues) },
  { label: 'Size', sort: 'bytes', width: 6, from: 52, isNumber: true, cell: (shard) => bytes(shard.bytes) },
];

/** @param {any} cluster @param {Screen} screen */
const view = ({ name, nodes, shards, config }, screen) => [
  h('h1', { tabindex: -1 }, `Cluster ${name}`),
  nodes &&
    panel(
      'Nodes',
      table({ label: 'Nodes', columns: NODES, rows: nodes, key: (/** @type {any} */ node) => node.name, empty: 'No nodes' }),
      h('p', null, h('small', null, 'Lag is the number of committed log entries that a node has not stored yet.')),
    ),
  nodes?.length > 1 &&
    panel(
      'Shards',
      table({ label: 'Shards', columns: SHARDS, rows: shards, key: (/** @type {any} */ it) => String(it.shard), empty: 'No shards' }),
      h('p', null, h('small', null, 'Each shard stores a share of the durable queues. It moves until its replicas equal its target.')),
    ),
  panel(
    'Name',
    h('p', null, 'The cluster name is sent to connecting clients and included in exported definitions.'),
    screen.isAdministrator &&
      form({
        label: 'Cluster name',
        isInline: true,
        action: 'Change name',
        fields: [{ name: 'name', label: 'Name', value: name, isRequired: true }],
        submit: async (body) => {
          await ask('PUT', ['cluster-name'], { body });
          say('Cluster name changed');
          await screen.reload();
        },
      }),
  ),
  screen.isAdministrator &&
    panel(
      'Queue leaders',
      h('p', null, 'Each queue has a leader on one node. When a node is down, other nodes lead its queues until leaders are rebalanced.'),
      h(
        'p',
        { class: 'actions' },
        button('Rebalance leaders', () => attempt(() => ask('POST', ['rebalance', 'queues']), 'Rebalancing requested')),
      ),
    ),
  screen.isAdministrator &&
    panel(
      'Statistics history',
      h('p', null, 'Clears the data behind the charts and resets counters and rates. Messages are not affected.'),
      h(
        'p',
        { class: 'actions' },
        button('Reset statistics', () => attempt(() => ask('DELETE', ['reset']), 'Statistics reset')),
      ),
    ),
  config !== undefined &&
    panel('Node configuration', h('pre', { tabindex: 0 }, typeof config === 'string' ? config : JSON.stringify(config, null, 2))),
];

/** @param {Screen} screen */
async function load({ isAdministrator, isMonitor, signal, state }) {
  const [cluster, nodes, shards, config] = await Promise.all([
    get(['cluster-name'], {}, signal),
    isMonitor ? get(['nodes'], {}, signal) : undefined,
    isMonitor ? get(['shards'], {}, signal) : undefined,
    isAdministrator ? (state.config ?? get(['config', 'effective'], {}, signal)) : undefined,
  ]);
  state.config = config;
  return { ...cluster, nodes, shards, config };
}

/** @type {import('../screen.js').Page} */
export const page = { title: () => 'Cluster', load, view };
