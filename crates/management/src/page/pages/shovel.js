/** One shovel: how it is, and what it was told to do. */

import { get } from '../api.js';
import { h } from '../dom.js';
import { count, time } from '../format.js';
import { button, facts, panel, shown } from '../parts.js';
import { to } from '../router.js';
import { shownDefinition, since } from '../uris.js';
import { edit, reasonOf, remove, restart, shovelState } from './shovels.js';

/** @type {import('../screen.js').Page} */
export const page = {
  title: ({ parts }) => `Shovel ${parts[1]}`,
  load: async (screen) => {
    const { parts, signal } = screen;
    const [vhost, name] = parts;
    const [all, shovel] = await Promise.all([
      screen.isMonitor ? get(['shovels', vhost], {}, signal) : [],
      // Those who may not change it see it without passwords.
      get(screen.has('policymaker') ? ['parameters', 'shovel', vhost, name] : ['shovels', 'vhost', vhost, name], {}, signal),
    ]);
    return { shovel, status: all.find((/** @type {any} */ one) => one.name === name) };
  },
  view: ({ shovel, status }, screen) => [
    h(
      'div',
      { class: 'head' },
      h('h1', { tabindex: -1 }, `Shovel ${shovel.name}`),
      status && shovelState(status),
      screen.has('policymaker') &&
        h(
          'div',
          { class: 'actions' },
          screen.has('policymaker') && button('Restart', () => restart(screen, shovel)),
          button('Edit …', () => edit(screen, shovel)),
          button('Delete …', async () => (await remove(screen, shovel)) && (location.hash = to(['shovels'])), { class: 'danger' }),
        ),
    ),
    panel(
      'Details',
      facts([
        ['Virtual host', shovel.vhost],
        ['Node', status?.node],
        ['Since', status && time(since(status.timestamp))],
        ['Moved', status && count(status.forwarded)],
        ['Unacked', status && count(status.pending)],
        ['Reason', status && reasonOf(status)],
      ]),
      shown(shownDefinition(shovel.value)),
    ),
  ],
};
