/** One user: tags, password, permissions, limits. */

import { ask, get } from '../api.js';
import { askFor, isSure } from '../dialog.js';
import { h } from '../dom.js';
import { limitsPanel } from '../limits.js';
import { attempt, button, connectionLink, panel, state, tag } from '../parts.js';
import { permissionPanels } from '../permissions.js';
import { to } from '../router.js';
import { table } from '../table.js';
import { TAG_FIELD, putUser } from './users.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** @param {Screen} screen */
async function load({ parts: [name], signal }) {
  const [user, permissions, topics, limits, connections] = await Promise.all([
    get(['users', name], {}, signal),
    get(['users', name, 'permissions'], {}, signal),
    get(['users', name, 'topic-permissions'], {}, signal),
    get(['user-limits', name], {}, signal),
    get(['connections', 'username', name], {}, signal),
  ]);
  return { user, permissions, topics, limits, connections };
}

/** @param {Screen} screen @param {any} user */
async function change(screen, user) {
  const isDone = await askFor({
    title: `Edit ${user.name}`,
    fields: [
      { ...TAG_FIELD, value: user.tags.join(',') },
      { name: 'password', label: 'New password', type: 'password', help: 'Leave empty to keep the current password' },
      { name: 'again', label: 'Confirm new password', type: 'password' },
      { name: 'isWithout', label: 'No password: disable password authentication', type: 'checkbox' },
    ],
    action: 'Update user',
    submit: ({ password, again, isWithout, tags }) => {
      if (password !== again) throw new Error('The passwords do not match.');
      return putUser(user.name, { password, isWithout, tags, hash: user });
    },
  });
  if (isDone) await screen.reload();
}

/** @param {Screen} screen @param {string} name */
async function closeAll(screen, name) {
  if (
    !(await isSure({
      title: `Close all connections of ${name}?`,
      text: 'Most clients reconnect immediately.',
      action: 'Close connections',
    }))
  )
    return;
  await attempt(() => ask('DELETE', ['connections', 'username', name]), 'Closed');
  await screen.reload();
}

/** @param {string} name */
async function remove(name) {
  if (
    !(await isSure({
      title: `Delete ${name}?`,
      text: 'Its connections will be closed and its permissions deleted.',
      action: 'Delete user',
    }))
  )
    return;
  if (await attempt(() => ask('DELETE', ['users', name]), `${name} deleted`)) location.hash = to(['users']);
}

/** @param {any} data @param {Screen} screen */
function view({ user, permissions, topics, limits, connections }, screen) {
  return [
    h(
      'div',
      { class: 'head' },
      h('h1', { tabindex: -1 }, user.name),
      user.tags.map((/** @type {string} */ word) => tag(word)),
      !user.password_hash && state('no password', 'quiet'),
      h(
        'div',
        { class: 'actions' },
        button('Edit …', () => change(screen, user)),
        button('Delete …', () => remove(user.name), { class: 'danger' }),
      ),
    ),
    permissionPanels(screen, permissions, topics, { user: user.name }),
    limitsPanel(screen, 'user-limits', 'Limits', limits, user.name),
    panel(
      'Connections',
      connections.length > 0 &&
        h(
          'p',
          { class: 'actions' },
          button('Close all …', () => closeAll(screen, user.name)),
        ),
      table({
        label: 'Connections',
        columns: [
          { label: 'Name', sort: 'name', cell: ({ name }) => connectionLink(name) },
          { label: 'Virtual host', sort: 'vhost', width: 12, cell: ({ vhost }) => vhost },
        ],
        rows: connections,
        key: ({ name }) => name,
        empty: 'No connections',
      }),
    ),
  ];
}

/** @type {import('../screen.js').Page} */
export const page = { title: ({ parts }) => parts[0] ?? 'User', load, view };
