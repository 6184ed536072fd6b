/** The cluster: its name, and what all of it does. */

import { ask, get } from '../api.js';
import { h } from '../dom.js';
import { form } from '../form.js';
import { say } from '../notices.js';
import { attempt, button, panel } from '../parts.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** @param {any} cluster @param {Screen} screen */
const view = ({ name, config }, screen) => [
  h('h1', { tabindex: -1 }, `Cluster ${name}`),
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
async function load({ isAdministrator, signal, state }) {
  const [cluster, config] = await Promise.all([
    get(['cluster-name'], {}, signal),
    isAdministrator ? (state.config ?? get(['config', 'effective'], {}, signal)) : undefined,
  ]);
  state.config = config;
  return { ...cluster, config };
}

/** @type {import('../screen.js').Page} */
export const page = { title: () => 'Cluster', load, view };
