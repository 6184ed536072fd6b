/** What users may do in virtual hosts, from the side of a user or of a virtual host. */

import { ask } from './api.js';
import { h } from './dom.js';
import { form } from './form.js';
import { attempt, button, panel } from './parts.js';
import { to } from './router.js';
import { table } from './table.js';

/** @typedef {import('./screen.js').Screen} Screen */

/** A regular expression, which may be one that nothing matches. @param {string} pattern */
const pattern = (pattern) => h('code', { title: pattern }, pattern || '(nothing)');

/**
 * @param {Screen} screen
 * @param {any[]} permissions
 * @param {any[]} topics
 * @param {{user?: string, vhost?: string}} side the one that the page is about
 */
export function permissionPanels(screen, permissions, topics, { user, vhost }) {
  /** @type {import('./table.js').Column} */
  const other =
    user === undefined
      ? { label: 'User', sort: 'user', cell: (one) => h('a', { href: to(['users', one.user]) }, one.user) }
      : { label: 'Virtual host', sort: 'vhost', cell: (one) => h('a', { href: to(['vhosts', one.vhost]) }, one.vhost) };
  /** @param {(string | undefined)[]} parts */
  const remove = (parts) => attempt(() => ask('DELETE', parts), 'Permission removed').then(() => screen.reload());
  /** @type {import('./form.js').Field} */
  const whose =
    user === undefined
      ? { name: 'user', label: 'User', isRequired: true }
      : { name: 'vhost', label: 'Virtual host', type: 'select', options: screen.vhosts(), value: screen.vhost || '/' };
  /** @param {string} name @param {string} label @returns {import('./form.js').Field} */
  const regex = (name, label) => ({ name, label, value: '.*' });
  return [
    panel(
      'Permissions',
      table({
        label: 'Permissions',
        columns: [
          other,
          { label: 'Configure', width: 11, cell: ({ configure }) => pattern(configure) },
          { label: 'Write', width: 11, cell: ({ write }) => pattern(write) },
          { label: 'Read', width: 11, cell: ({ read }) => pattern(read) },
          {
            label: 'Actions',
            width: 7,
            cell: (one) => button('Remove', () => remove(['permissions', one.vhost, one.user]), { class: 'quiet' }),
          },
        ],
        rows: permissions,
        key: (one) => `${one.vhost}\n${one.user}`,
        empty: user === undefined ? 'No user has access to this virtual host.' : 'This user has no access to any virtual host.',
      }),
      form({
        label: 'Set permission',
        isInline: true,
        action: 'Set permission',
        fields: [whose, regex('configure', 'Configure'), regex('write', 'Write'), regex('read', 'Read')],
        submit: async ({ user: name = user, vhost: host = vhost, ...body }) => {
          await ask('PUT', ['permissions', host, name], { body });
          await screen.reload();
        },
      }),
      h('p', null, h('small', null, 'Regular expressions that match queue and exchange names. An empty expression grants no access.')),
    ),
    panel(
      'Topic permissions',
      table({
        label: 'Topic permissions',
        columns: [
          other,
          { label: 'Exchange', width: 11, cell: ({ exchange }) => exchange || '(default)' },
          { label: 'Write', width: 11, cell: ({ write }) => pattern(write) },
          { label: 'Read', width: 11, cell: ({ read }) => pattern(read) },
          {
            label: 'Actions',
            width: 7,
            cell: (one) =>
              button('Remove', () => remove(['topic-permissions', one.vhost, one.user, one.exchange || 'amq.default']), { class: 'quiet' }),
          },
        ],
        rows: topics,
        key: (one) => `${one.vhost}\n${one.user}\n${one.exchange}`,
        empty: 'No topic permissions',
      }),
      form({
        label: 'Set topic permission',
        isInline: true,
        action: 'Set topic permission',
        fields: [
          whose,
          { name: 'exchange', label: 'Exchange', value: 'amq.topic', isRequired: true },
          regex('write', 'Write'),
          regex('read', 'Read'),
        ],
        submit: async ({ user: name = user, vhost: host = vhost, ...body }) => {
          await ask('PUT', ['topic-permissions', host, name], { body });
          await screen.reload();
        },
      }),
    ),
  ];
}
