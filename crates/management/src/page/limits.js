/** Limits of a virtual host or of a user. */

import { ask } from './api.js';
import { h } from './dom.js';
import { form } from './form.js';
import { bytes, count } from './format.js';
import { attempt, button, panel, state } from './parts.js';
import { table } from './table.js';

/** @typedef {import('./screen.js').Screen} Screen */

const STORAGE = 'max-storage-bytes';
const NAMES = {
  'vhost-limits': ['max-connections', 'max-queues', STORAGE],
  'user-limits': ['max-connections', 'max-channels'],
};

/** @param {any} vhost */
const storageUsage = (vhost) => [
  `${bytes(vhost.storage_bytes)} used `,
  vhost.storage_limit_reached && state('publishers blocked', 'critical'),
];

/**
 * @param {Screen} screen
 * @param {'vhost-limits' | 'user-limits'} kind
 * @param {string} title
 * @param {any[]} limits as the API has them
 * @param {string} [of] whose they are; without it those of all
 * @param {any[]} [vhosts] the virtual hosts, for their storage usage
 */
export function limitsPanel(screen, kind, title, limits, of, vhosts = []) {
  const rows = limits.flatMap((one) => Object.entries(one.value).map(([name, value]) => ({ of: one.vhost ?? one.user, name, value })));
  const what = kind === 'vhost-limits' ? 'Virtual host' : 'User';
  const remove = (/** @type {any} */ row) =>
    attempt(() => ask('DELETE', [kind, row.of, row.name]), 'Limit removed').then(() => screen.reload());
  /** @type {import('./table.js').Column[]} */
  const columns = [
    { label: 'Limit', sort: 'name', cell: ({ name }) => name },
    {
      label: 'Value',
      sort: 'value',
      width: 7,
      isNumber: true,
      cell: ({ name, value }) => (value < 0 ? 'no limit' : name === STORAGE ? bytes(value) : count(value)),
    },
    { label: 'Actions', width: 7, cell: (row) => screen.isAdministrator && button('Remove', () => remove(row), { class: 'quiet' }) },
  ];
  if (rows.some((row) => row.name === STORAGE)) {
    const usage = new Map(vhosts.map((vhost) => [vhost.name, storageUsage(vhost)]));
    columns.splice(2, 0, { label: 'Usage', cell: (row) => row.name === STORAGE && usage.get(row.of) });
  }
  if (of === undefined) columns.unshift({ label: what, sort: 'of', width: 14, cell: (row) => row.of });
  return panel(
    title,
    table({ label: title, columns, rows, key: (row) => `${row.of}\n${row.name}`, empty: 'No limits' }),
    screen.isAdministrator &&
      form({
        label: `Set ${title.toLowerCase()}`,
        isInline: true,
        action: 'Set limit',
        fields: [
          ...(of === undefined
            ? [
                kind === 'vhost-limits'
                  ? { name: 'of', label: what, type: /** @type {const} */ ('select'), options: screen.vhosts() }
                  : { name: 'of', label: what, isRequired: true },
              ]
            : []),
          { name: 'name', label: 'Limit', type: 'select', options: NAMES[kind] },
          { name: 'value', label: 'Value', type: 'number', isRequired: true },
        ],
        submit: async ({ of: other = of, name, value }) => {
          await ask('PUT', [kind, other, name], { body: { value } });
          await screen.reload();
        },
      }),
    h('p', null, h('small', null, 'Use -1 for no limit, or 0 to allow none.')),
  );
}
