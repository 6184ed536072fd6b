/** Limits of all virtual hosts and users. */

import { get } from '../api.js';
import { h } from '../dom.js';
import { limitsPanel } from '../limits.js';

/** @type {import('../screen.js').Page} */
export const page = {
  title: () => 'Limits',
  load: async ({ isAdministrator, signal }) => {
    const [vhosts, users] = await Promise.all([get(['vhost-limits'], {}, signal), isAdministrator ? get(['user-limits'], {}, signal) : []]);
    const hasStorageLimit = vhosts.some((/** @type {any} */ { value }) => 'max-storage-bytes' in value);
    const usage = hasStorageLimit ? await get(['vhosts'], { columns: 'name,storage_bytes,storage_limit_reached' }, signal) : [];
    return { vhosts, users, usage };
  },
  view: ({ vhosts, users, usage }, screen) => [
    h('h1', { tabindex: -1 }, 'Limits'),
    limitsPanel(screen, 'vhost-limits', 'Virtual host limits', vhosts, undefined, usage),
    screen.isAdministrator && limitsPanel(screen, 'user-limits', 'User limits', users),
  ],
};
