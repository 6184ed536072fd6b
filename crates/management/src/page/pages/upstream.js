/** One upstream: where it is, and its links. */

import { get } from '../api.js';
import { h } from '../dom.js';
import { button, facts, panel, shown } from '../parts.js';
import { to } from '../router.js';
import { shownDefinition } from '../uris.js';
import { edit, linksPanel, remove } from './federation.js';

/** @type {import('../screen.js').Page} */
export const page = {
  title: ({ parts }) => `Upstream ${parts[1]}`,
  load: async ({ parts: [vhost, name], signal, isMonitor }) => {
    const [upstream, links] = await Promise.all([
      get(['parameters', 'federation-upstream', vhost, name], {}, signal),
      isMonitor ? get(['federation-links', vhost], {}, signal) : null,
    ]);
    return { upstream, links: links?.filter((/** @type {any} */ link) => link.upstream === name) };
  },
  view: ({ upstream, links }, screen) => [
    h(
      'div',
      { class: 'head' },
      h('h1', { tabindex: -1 }, `Upstream ${upstream.name}`),
      h(
        'div',
        { class: 'actions' },
        button('Edit …', () => edit(screen, upstream)),
        button('Delete …', async () => (await remove(screen, upstream)) && (location.hash = to(['federation'])), { class: 'danger' }),
      ),
    ),
    links && linksPanel(screen, links, { without: 'Upstream' }),
    panel('Details', facts([['Virtual host', upstream.vhost]]), shown(shownDefinition(upstream.value))),
  ],
};
