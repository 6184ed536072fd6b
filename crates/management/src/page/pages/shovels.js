/** Shovels: what they move, how they are, and forms for them. */

import { ask, get } from '../api.js';
import { askFor, isSure } from '../dialog.js';
import { h } from '../dom.js';
import { count } from '../format.js';
import { attempt, button, queueLink, state } from '../parts.js';
import { to } from '../router.js';
import { table } from '../table.js';
import { shownUris, uriText, uriValue } from '../uris.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** @type {import('../form.js').Known[]} */
const MORE = [
  { name: 'src-delete-after', type: 'text', help: 'queue-length: delete the shovel after it has moved the current messages' },
  { name: 'src-prefetch-count', type: 'number', help: 'Maximum number of unacknowledged messages' },
  { name: 'src-exchange', type: 'text', help: 'Use an exchange instead of the queue' },
  { name: 'src-exchange-key', type: 'text', help: 'Binding key for the source exchange' },
  { name: 'dest-exchange', type: 'text', help: 'Use an exchange instead of the queue' },
  { name: 'dest-exchange-key', type: 'text', help: 'Routing key for the destination exchange' },
  { name: 'dest-add-forward-headers', type: 'boolean', help: 'Add headers that record the source' },
  { name: 'src-protocol', type: 'text', help: 'amqp091 or amqp10' },
  { name: 'src-address', type: 'text', help: 'AMQP 1.0 address, used instead of the queue' },
  { name: 'dest-protocol', type: 'text', help: 'amqp091 or amqp10' },
  { name: 'dest-address', type: 'text', help: 'AMQP 1.0 address, used instead of the queue' },
  { name: 'ack-mode', type: 'text', help: 'on-confirm, on-publish or no-ack' },
  { name: 'reconnect-delay', type: 'number', help: 'Reconnect delay in seconds' },
];

/** Adds a shovel, or changes one. @param {Screen} screen @param {any} [shovel] as the API has its definition */
export async function edit(screen, shovel) {
  const vhosts = screen.vhosts();
  const {
    'src-uri': source = 'amqp://',
    'src-queue': from,
    'dest-uri': destination = 'amqp://',
    'dest-queue': into,
    ...rest
  } = shovel?.value ?? {};
  const isDone = await askFor({
    title: shovel ? `Edit ${shovel.name}` : 'Add a shovel',
    intro: 'A shovel moves messages from one queue to another, on this or another broker. The URI amqp:// without a host means this node.',
    fields: [
      ...(shovel
        ? []
        : /** @type {import('../form.js').Field[]} */ ([
            { name: 'name', label: 'Name', isRequired: true },
            { name: 'vhost', label: 'Virtual host', type: 'select', options: vhosts, value: screen.vhost || vhosts[0] },
          ])),
      {
        name: 'src-uri',
        label: 'From',
        value: uriText(source),
        isRequired: true,
        help: 'Separate multiple URIs of one cluster with spaces',
      },
      { name: 'src-queue', label: 'Source queue', value: from },
      { name: 'dest-uri', label: 'To', value: uriText(destination), isRequired: true },
      { name: 'dest-queue', label: 'Destination queue', value: into },
      { name: 'more', label: 'Other parameters', type: 'arguments', value: rest, known: MORE },
    ],
    action: shovel ? 'Update shovel' : 'Add shovel',
    submit: ({ name = shovel?.name, vhost = shovel?.vhost, more, ...given }) => {
      const ends = Object.entries(given).filter(([, value]) => value !== '');
      const value = Object.fromEntries(ends.map(([key, text]) => [key, key.endsWith('uri') ? uriValue(text) : text]));
      return ask('PUT', ['parameters', 'shovel', vhost, name], { body: { value: { ...value, ...more } } });
    },
  });
  if (isDone) await screen.reload();
}

/** Why it does not run. @param {any} shovel */
export const reasonOf = ({ reason }) => (reason === undefined || typeof reason === 'string' ? reason : JSON.stringify(reason));

/** @param {any} shovel */
export function shovelState({ state: word, reason }) {
  const kind = word === 'running' ? 'good' : word === 'starting' ? 'quiet' : word === undefined ? 'quiet' : 'critical';
  return h('span', { title: reasonOf({ reason }) }, state(word ?? 'unknown', kind));
}

/** @param {Screen} screen @param {any} shovel */
export async function restart(screen, { vhost, name }) {
  await attempt(() => ask('DELETE', ['shovels', 'vhost', vhost, name, 'restart']), `${name} restarted`);
  await screen.reload();
}

/** @param {Screen} screen @param {any} shovel @returns {Promise<boolean>} whether it is gone */
export async function remove(screen, { vhost, name }) {
  if (!(await isSure({ title: `Delete ${name}?`, text: 'Messages that it has not moved stay at the source.', action: 'Delete shovel' })))
    return false;
  const isGone = await attempt(() => ask('DELETE', ['parameters', 'shovel', vhost, name]), `${name} deleted`);
  await screen.reload();
  return isGone;
}

/** @param {string | undefined} vhost @param {string | undefined} uri @param {string | undefined} queue @param {string | undefined} exchange */
const end = (vhost, uri = '', queue, exchange) => [
  queue ? (vhost !== undefined && /^amqp:\/\/\/?$/.test(uri) ? queueLink(vhost, queue) : queue) : exchange,
  h('small', null, ` ${uri}`),
];

/** How shovels are is for monitors, what they are told for those who set policies. @param {Screen} screen */
async function load(screen) {
  const { vhostPart, signal } = screen;
  const [running, defined] = await Promise.all([
    screen.isMonitor ? get(['shovels', vhostPart], {}, signal) : [],
    screen.has('policymaker') ? get(['parameters', 'shovel', vhostPart], {}, signal) : [],
  ]);
  const key = (/** @type {any} */ one) => `${one.vhost}\n${one.name}`;
  const rows = new Map(running.map((/** @type {any} */ one) => [key(one), one]));
  for (const one of defined) rows.set(key(one), { vhost: one.vhost, name: one.name, ...rows.get(key(one)), definition: one });
  return [...rows.values()];
}

/** What its definition says where it does not run. @param {any} shovel @param {'src' | 'dest'} side */
function endOf(shovel, side) {
  const said = shovel.definition?.value ?? {};
  const uri = shovel[`${side}_uri`] ?? shownUris(said[`${side}-uri`]);
  const field = (/** @type {string} */ name) => shovel[`${side}_${name}`] ?? said[`${side}-${name}`];
  return end(shovel.vhost, uri, field('queue'), field('exchange') ?? field('address'));
}

/** @type {import('../screen.js').Page} */
export const page = {
  title: () => 'Shovels',
  load,
  view: (shovels, screen) => [
    h(
      'div',
      { class: 'head' },
      h('h1', { tabindex: -1 }, 'Shovels'),
      h('div', { class: 'actions' }, screen.has('policymaker') && button('Add shovel …', () => edit(screen))),
    ),
    table({
      label: 'Shovels',
      columns: [
        {
          label: 'Name',
          sort: 'name',
          cell: ({ vhost, name }) => (vhost === undefined ? name : h('a', { href: to(['dynamic-shovels', vhost, name]) }, name)),
        },
        { label: 'Virtual host', sort: 'vhost', width: 8, from: 90, cell: ({ vhost }) => vhost },
        { label: 'State', sort: 'state', width: 9.5, cell: shovelState },
        { label: 'Moved', sort: 'forwarded', width: 6, from: 56, isNumber: true, cell: ({ forwarded }) => count(forwarded) },
        { label: 'From', width: 17, cell: (one) => endOf(one, 'src') },
        { label: 'To', width: 17, cell: (one) => endOf(one, 'dest') },
        { label: 'Node', width: 10, from: 100, cell: ({ node }) => node },
        {
          label: 'Actions',
          width: 17,
          cell: (one) =>
            one.definition && [
              screen.has('policymaker') && button('Restart', () => restart(screen, one), { class: 'quiet' }),
              button('Edit …', () => edit(screen, one.definition), { class: 'quiet' }),
              button('Delete …', () => remove(screen, one), { class: 'quiet' }),
            ],
        },
      ],
      rows: shovels,
      key: ({ vhost, name }) => `${vhost}\n${name}`,
      isTall: true,
      empty: 'There are no shovels.',
    }),
  ],
};
