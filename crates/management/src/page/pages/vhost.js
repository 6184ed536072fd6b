/** One virtual host: what waits in it, who may use it, its limits. */

import { ask, get } from '../api.js';
import { samples } from '../chart.js';
import { askFor } from '../dialog.js';
import { h } from '../dom.js';
import { counters, messageCharts } from '../flow.js';
import { bytes, count } from '../format.js';
import { limitsPanel } from '../limits.js';
import { attempt, button, facts, panel, shown, tag, yes } from '../parts.js';
import { permissionPanels } from '../permissions.js';
import { to } from '../router.js';
import { vhostFields } from './vhosts.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** @param {Screen} screen */
async function load({ parts: [name], signal }) {
  const [vhost, permissions, topics, limits] = await Promise.all([
    get(['vhosts', name], samples('lengths', 'msg_rates'), signal),
    get(['vhosts', name, 'permissions'], {}, signal),
    get(['vhosts', name, 'topic-permissions'], {}, signal),
    get(['vhost-limits', name], {}, signal),
  ]);
  return { vhost, permissions, topics, limits };
}

/** @param {Screen} screen @param {any} vhost */
async function change(screen, vhost) {
  const isDone = await askFor({
    title: `Edit ${vhost.name}`,
    fields: vhostFields(vhost),
    action: 'Update virtual host',
    submit: (body) => ask('PUT', ['vhosts', vhost.name], { body }),
  });
  if (isDone) await screen.reload();
}

/** @param {Screen} screen @param {any} vhost */
async function protect(screen, { name, protected_from_deletion: isProtected }) {
  await attempt(
    () => ask(isProtected ? 'DELETE' : 'POST', ['vhosts', name, 'deletion', 'protection']),
    isProtected ? `Deletion protection disabled for ${name}` : `Deletion protection enabled for ${name}`,
  );
  await screen.reload();
}

/** @param {string} name */
async function remove(name) {
  const isDone = await askFor({
    title: `Delete ${name}?`,
    intro: 'All its queues, messages, exchanges, policies and permissions will be deleted permanently, and its connections closed.',
    fields: [{ name: 'again', label: 'Type its name to confirm', isRequired: true }],
    action: 'Delete virtual host',
    submit: async ({ again }) => {
      if (again !== name) throw new Error(`Type ${name} to confirm`);
      await ask('DELETE', ['vhosts', name]);
    },
  });
  if (isDone) location.hash = to(['vhosts']);
}

/** @param {any} data @param {Screen} screen */
function view({ vhost, permissions, topics, limits }, screen) {
  const isProtected = vhost.protected_from_deletion;
  return [
    h(
      'div',
      { class: 'head' },
      h('h1', { tabindex: -1 }, `Virtual host ${vhost.name}`),
      isProtected && tag('protected'),
      h(
        'div',
        { class: 'actions' },
        button('Edit …', () => change(screen, vhost)),
        button(isProtected ? 'Allow deletion' : 'Protect from deletion', () => protect(screen, vhost)),
        !isProtected && button('Delete …', () => remove(vhost.name), { class: 'danger' }),
      ),
    ),
    messageCharts(vhost, vhost.message_stats, screen),
    permissionPanels(screen, permissions, topics, { vhost: vhost.name }),
    limitsPanel(screen, 'vhost-limits', 'Limits', limits, vhost.name, [vhost]),
    counters(vhost.message_stats),
    panel(
      'Details',
      facts([
        ['Message bodies', bytes(vhost.message_bytes)],
        ['Connections', count(vhost.connection_count)],
        ['Description', vhost.description],
        ['Tags', vhost.tags?.join(', ')],
        ['Default queue type', vhost.default_queue_type],
        ['Storage used', bytes(vhost.storage_bytes)],
        ['Tracing', yes(vhost.tracing)],
        ['State per node', shown(vhost.cluster_state)],
      ]),
    ),
  ];
}

/** @type {import('../screen.js').Page} */
export const page = { title: ({ parts }) => `Virtual host ${parts[0]}`, load, view };
