/** Feature flags, and what is deprecated: two addresses of RabbitMQ's page, one here. */

import { ask, get } from '../api.js';
import { h } from '../dom.js';
import { attempt, button, panel, state } from '../parts.js';
import { table } from '../table.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** @param {Screen} screen */
async function load({ signal }) {
  const [flags, deprecated] = await Promise.all([get(['feature-flags'], {}, signal), get(['deprecated-features'], {}, signal)]);
  return { flags, deprecated };
}

/** @param {any} data @param {Screen} screen */
function view({ flags, deprecated }, screen) {
  const enable = (/** @type {string} */ name) =>
    attempt(() => ask('PUT', ['feature-flags', name, 'enable'], { body: { name } }), `${name} is enabled`).then(() => screen.reload());
  const text = {
    label: 'Description',
    width: 40,
    from: 50,
    cell: (/** @type {any} */ one) => h('span', { title: one.desc }, one.desc || '–'),
  };
  return [
    h('h1', { tabindex: -1 }, 'Feature flags'),
    panel(
      'Feature flags',
      table({
        label: 'Feature flags',
        columns: [
          { label: 'Name', sort: 'name', cell: ({ name }) => name },
          text,
          { label: 'State', sort: 'state', width: 8, cell: ({ state: word }) => state(word, word === 'enabled' ? 'good' : 'quiet') },
          {
            label: 'Actions',
            width: 6,
            cell: (flag) =>
              screen.isAdministrator && flag.state === 'disabled' && button('Enable', () => enable(flag.name), { class: 'quiet' }),
          },
        ],
        rows: flags,
        key: ({ name }) => name,
        empty: 'No feature flags. All features are enabled.',
      }),
    ),
    panel(
      'Deprecated features',
      table({
        label: 'Deprecated features',
        columns: [
          { label: 'Name', sort: 'name', cell: ({ name }) => name },
          text,
          { label: 'State', sort: 'deprecation_phase', width: 14, cell: (one) => (one.deprecation_phase ?? '').replaceAll('_', ' ') },
        ],
        rows: deprecated,
        key: ({ name }) => name,
        empty: 'No deprecated features.',
      }),
    ),
  ];
}

/** @type {import('../screen.js').Page} */
export const page = { title: () => 'Features', load, view };
