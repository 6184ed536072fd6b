/** Federation: links to other brokers and how they are, and the upstreams that they lead to. */

import { ask, get } from '../api.js';
import { askFor, isSure } from '../dialog.js';
import { h } from '../dom.js';
import { time } from '../format.js';
import { attempt, button, exchangeLink, panel, queueLink, state } from '../parts.js';
import { to } from '../router.js';
import { table } from '../table.js';
import { shownUris, since, uriText, uriValue } from '../uris.js';

/** @typedef {import('../screen.js').Screen} Screen */

const UPSTREAM = 'federation-upstream';

/** @type {import('../form.js').Known[]} */
const MORE = [
  { name: 'exchange', type: 'text', help: 'Name on the upstream, if different' },
  { name: 'queue', type: 'text', help: 'Name on the upstream, if different' },
  { name: 'prefetch-count', type: 'number', help: 'Maximum number of unacknowledged messages' },
  { name: 'reconnect-delay', type: 'number', help: 'Reconnect delay in seconds' },
  { name: 'ack-mode', type: 'text', help: 'on-confirm, on-publish or no-ack' },
  { name: 'trust-user-id', type: 'boolean', help: 'Keep the user-id property' },
  { name: 'max-hops', type: 'number', help: 'Exchanges: maximum number of links a message can traverse' },
  { name: 'expires', type: 'number', help: 'Exchanges: TTL of the upstream queue after a disconnect, in milliseconds' },
  { name: 'message-ttl', type: 'number', help: 'Exchanges: message TTL in the upstream queue, in milliseconds' },
  { name: 'queue-type', type: 'text', help: 'Exchanges: type of the upstream queue, classic or quorum' },
];

/** Adds an upstream, or changes one. @param {Screen} screen @param {any} [upstream] */
export async function edit(screen, upstream) {
  const vhosts = screen.vhosts();
  const { uri, ...rest } = upstream?.value ?? {};
  const isDone = await askFor({
    title: upstream ? `Edit ${upstream.name}` : 'Add an upstream',
    intro: upstream
      ? 'Its links will restart.'
      : 'An upstream is a broker that local exchanges and queues receive messages from. Select them with a policy that sets federation-upstream or federation-upstream-set.',
    fields: [
      ...(upstream
        ? []
        : /** @type {import('../form.js').Field[]} */ ([
            { name: 'name', label: 'Name', isRequired: true },
            { name: 'vhost', label: 'Virtual host', type: 'select', options: vhosts, value: screen.vhost || vhosts[0] },
          ])),
      {
        name: 'uri',
        label: 'URI',
        value: uriText(uri),
        isRequired: true,
        placeholder: 'amqps://user:password@host',
        help: 'Separate multiple URIs of one cluster with spaces',
      },
      { name: 'more', label: 'Other parameters', type: 'arguments', value: rest, known: MORE },
    ],
    action: upstream ? 'Update upstream' : 'Add upstream',
    submit: ({ name = upstream?.name, vhost = upstream?.vhost, uri: text, more }) =>
      ask('PUT', ['parameters', UPSTREAM, vhost, name], { body: { value: { uri: uriValue(text), ...more } } }),
  });
  if (isDone) await screen.reload();
}

/** @param {Screen} screen @param {any} upstream @returns {Promise<boolean>} whether it is gone */
export async function remove(screen, { vhost, name }) {
  const text = 'Its links will stop, and the queues and exchanges that they declared on the upstream will be deleted.';
  if (!(await isSure({ title: `Delete ${name}?`, text, action: 'Delete upstream' }))) return false;
  const isGone = await attempt(() => ask('DELETE', ['parameters', UPSTREAM, vhost, name]), `${name} deleted`);
  await screen.reload();
  return isGone;
}

/** @param {any} link */
const linkState = ({ status, error }) =>
  h('span', { title: error }, state(status ?? 'unknown', status === 'running' ? 'good' : status === 'starting' ? 'quiet' : 'critical'));

/** @param {Screen} screen @param {any[]} links @param {{without?: string}} [options] without: the column that is the same everywhere */
export function linksPanel(screen, links, { without } = {}) {
  const restart = (/** @type {any} */ { vhost, id, node }) =>
    attempt(() => ask('DELETE', ['federation-links', 'vhost', vhost, id, node, 'restart']), 'Link restarted').then(() => screen.reload());
  /** @type {import('../table.js').Column[]} */
  const columns = [
    {
      label: 'To',
      sort: 'exchange',
      cell: ({ type, vhost, exchange, queue }) => (type === 'queue' ? queueLink(vhost, queue) : exchangeLink(vhost, exchange)),
    },
    { label: 'Kind', sort: 'type', width: 7, from: 44, cell: ({ type }) => type },
    {
      label: 'Upstream',
      sort: 'upstream',
      width: 12,
      cell: ({ vhost, upstream }) =>
        screen.has('policymaker') ? h('a', { href: to(['federation-upstreams', vhost, upstream]), title: upstream }, upstream) : upstream,
    },
    { label: 'State', sort: 'status', width: 8, cell: linkState },
    { label: 'Since', sort: 'timestamp', width: 13, from: 64, cell: ({ timestamp }) => time(since(timestamp)) },
    { label: 'Error', width: 20, from: 84, cell: ({ error }) => h('span', { title: error }, error) },
    { label: 'Virtual host', sort: 'vhost', width: 8, from: 96, cell: ({ vhost }) => vhost },
    { label: 'Node', width: 10, from: 106, cell: ({ node }) => node },
    { label: 'Actions', width: 7, cell: (one) => screen.has('policymaker') && button('Restart', () => restart(one), { class: 'quiet' }) },
  ];
  return panel(
    'Links',
    table({
      label: 'Links',
      columns: columns.filter(({ label }) => label !== without),
      rows: links,
      key: ({ vhost, id, node }) => `${vhost}\n${id}\n${node}`,
      empty: 'No federation links. Add an upstream, then a policy that sets federation-upstream.',
    }),
  );
}

/** @param {Screen} screen @param {any[]} upstreams */
const upstreamsPanel = (screen, upstreams) =>
  panel(
    'Upstreams',
    table({
      label: 'Upstreams',
      columns: [
        {
          label: 'Name',
          sort: 'name',
          cell: ({ vhost, name }) => h('a', { href: to(['federation-upstreams', vhost, name]), title: name }, name),
        },
        { label: 'Virtual host', sort: 'vhost', width: 8, from: 56, cell: ({ vhost }) => vhost },
        { label: 'URI', width: 24, cell: ({ value }) => h('span', { title: shownUris(value.uri) }, shownUris(value.uri)) },
        {
          label: 'Actions',
          width: 12,
          cell: (one) => [
            button('Edit …', () => edit(screen, one), { class: 'quiet' }),
            button('Delete …', () => remove(screen, one), { class: 'quiet' }),
          ],
        },
      ],
      rows: upstreams,
      key: ({ vhost, name }) => `${vhost}\n${name}`,
      empty: 'None',
    }),
    h(
      'p',
      { class: 'actions' },
      button('Add upstream …', () => edit(screen)),
    ),
  );

/** How links are is for monitors, upstreams are for those who set policies. @param {Screen} screen */
async function load(screen) {
  const { vhostPart, signal } = screen;
  const [links, upstreams] = await Promise.all([
    screen.isMonitor ? get(['federation-links', vhostPart], {}, signal) : null,
    screen.has('policymaker') ? get(['parameters', UPSTREAM, vhostPart], {}, signal) : null,
  ]);
  return { links, upstreams };
}

/** @type {import('../screen.js').Page} */
export const page = {
  title: () => 'Federation',
  load,
  view: ({ links, upstreams }, screen) => [
    h('div', { class: 'head' }, h('h1', { tabindex: -1 }, 'Federation')),
    links && linksPanel(screen, links),
    upstreams && upstreamsPanel(screen, upstreams),
  ],
};
