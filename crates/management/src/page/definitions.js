/** Definitions as a file, down and up: all but messages. */

import { ask } from './api.js';
import { isSure } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { attempt, download, panel } from './parts.js';

/** @param {import('./screen.js').Screen} screen */
export function definitionsPanel(screen) {
  const { vhost, vhostPart } = screen;
  const where = vhost ? `virtual host ${vhost}` : 'all virtual hosts';
  const save = async () => {
    // Not read here: numbers of JavaScript are not as long as those of arguments may be.
    const all = await ask('GET', ['definitions', vhostPart], { isFile: true });
    download(`definitions${vhost ? `-${vhost.replace(/\W/g, '_')}` : ''}.json`, all);
  };
  return panel(
    'Definitions',
    h(
      'p',
      null,
      `A definitions file contains the users, virtual hosts, permissions, policies, exchanges, queues and bindings of ${where}, but no messages.`,
    ),
    h(
      'p',
      { class: 'actions' },
      h('button', { type: 'button', onclick: () => attempt(save, 'Definitions exported') }, 'Export definitions'),
    ),
    form({
      label: 'Import definitions',
      isInline: true,
      fields: [{ name: 'file', label: 'Definitions file', type: 'file', isRequired: true }],
      action: 'Import …',
      submit: async ({ file }) => {
        const text = `The definitions in ${file.name} will be imported into ${where}. Users, permissions and policies of the same name are overwritten. Nothing is deleted.`;
        if (!(await isSure({ title: 'Import definitions?', text, action: 'Import' }))) return;
        await attempt(() => ask('POST', ['definitions', vhostPart], { body: file }), 'Definitions imported');
        await screen.reload();
      },
    }),
  );
}
