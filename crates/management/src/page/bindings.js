/** Bindings of a queue or of an exchange, and a form for a new one. */

import { ask, exchangePart } from './api.js';
import { h } from './dom.js';
import { form } from './form.js';
import { attempt, button, exchangeLink, panel, queueLink, shown } from './parts.js';
import { namesOf } from './suggest.js';
import { table } from './table.js';

/** @typedef {import('./screen.js').Screen} Screen */

/** @param {any} binding */
const where = ({ vhost, source, destination_type, destination }) => [
  'bindings',
  vhost,
  'e',
  exchangePart(source),
  destination_type === 'queue' ? 'q' : 'e',
  exchangePart(destination),
];

/** @param {any} binding */
const keyOf = (binding) => [binding.source, binding.destination_type, binding.destination, binding.properties_key].join('\n');

/**
 * @param {Screen} screen
 * @param {string} title
 * @param {any[]} bindings
 * @param {'source' | 'destination'} side which end is shown: the other one is the page itself
 */
export function bindingsPanel(screen, title, bindings, side) {
  const remove = (/** @type {any} */ binding) =>
    attempt(() => ask('DELETE', [...where(binding), binding.properties_key]), 'Binding removed').then(() => screen.reload());
  /** @type {import('./table.js').Column[]} */
  const columns = [
    side === 'source'
      ? { label: 'From', sort: 'source', cell: ({ vhost, source }) => exchangeLink(vhost, source) }
      : {
          label: 'To',
          sort: 'destination',
          cell: ({ vhost, destination, destination_type: type }) => [
            type === 'queue' ? queueLink(vhost, destination) : exchangeLink(vhost, destination),
            h('small', null, ` ${type}`),
          ],
        },
    { label: 'Routing key', sort: 'routing_key', width: 16, cell: ({ routing_key: key }) => key || '–' },
    {
      label: 'Arguments',
      width: 14,
      from: 48,
      cell: (binding) => (Object.keys(binding.arguments).length ? shown(JSON.stringify(binding.arguments)) : '–'),
    },
    {
      label: 'Actions',
      width: 6.5,
      cell: (binding) => binding.source !== '' && button('Unbind', () => remove(binding), { class: 'quiet' }),
    },
  ];
  return panel(title, table({ label: title, columns, rows: bindings, key: keyOf, empty: 'No bindings' }));
}

/** Names of queues and of exchanges. @param {string} vhost @param {string} text */
async function eitherName(vhost, text) {
  return (await Promise.all([namesOf('queues', vhost)(text), namesOf('exchanges', vhost)(text)])).flat();
}

/** @param {Screen} screen @param {string} vhost @param {{queue?: string, exchange?: string}} end what the page is about */
export function bindForm(screen, vhost, { queue, exchange }) {
  const known = {
    name: 'arguments',
    label: 'Arguments',
    type: /** @type {const} */ ('arguments'),
    known: [{ name: 'x-match', type: /** @type {const} */ ('text'), help: 'For headers exchanges: all or any' }],
  };
  const key = { name: 'key', label: 'Routing key' };
  return form({
    label: 'Bind',
    isInline: true,
    action: 'Bind',
    fields:
      queue !== undefined
        ? [{ name: 'source', label: 'From exchange', isRequired: true, look: namesOf('exchanges', vhost) }, key, known]
        : [
            {
              name: 'type',
              label: 'To',
              type: 'select',
              options: [
                ['q', 'queue'],
                ['e', 'exchange'],
              ],
            },
            { name: 'destination', label: 'Destination name', isRequired: true, look: (text) => eitherName(vhost, text) },
            key,
            known,
          ],
    submit: async ({ source, type, destination, key: routing_key, arguments: given }) => {
      const parts = queue !== undefined ? [exchangePart(source), 'q', queue] : [exchangePart(exchange ?? ''), type, destination];
      await ask('POST', ['bindings', vhost, 'e', ...parts], { body: { routing_key, arguments: given } });
      await screen.reload();
    },
  });
}
