/** Moves, copies, deletes messages or sends them back: first says what would happen, then does it, and tells how far it is. */

import { Failure, ask, get } from './api.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { many } from './format.js';
import { complain, say } from './notices.js';
import { button } from './parts.js';
import { namesOf } from './suggest.js';

/** @typedef {import('./screen.js').Screen} Screen */
/** @typedef {'move' | 'copy' | 'delete' | 'return' | 'reschedule'} Action */

/** How often progress is asked for, in milliseconds. */
const EVERY = 500;

/** @type {Record<Action, {title: string, explains: string, does: string, did: string}>} */
const WORDS = {
  move: {
    title: 'Move',
    explains: 'Each message is removed from this queue after the destination has confirmed it.',
    does: 'Moving',
    did: 'moved',
  },
  copy: {
    title: 'Copy',
    explains: 'The messages are published to the destination and also stay in this queue.',
    does: 'Copying',
    did: 'copied',
  },
  delete: { title: 'Delete', explains: 'The messages are deleted permanently.', does: 'Deleting', did: 'deleted' },
  reschedule: { title: 'Reschedule', explains: 'The new delay starts when you confirm.', does: 'Rescheduling', did: 'rescheduled' },
  return: {
    title: 'Return',
    explains: 'Each message is moved to the queue that first dead-lettered it.',
    does: 'Returning',
    did: 'returned',
  },
};

/** @param {Screen} screen @param {any} body */
async function post({ parts: [vhost, name], state }, body) {
  try {
    return await ask('POST', [state.collection ?? 'queues', vhost, name, 'messages', 'actions'], { body });
  } catch (error) {
    throw error instanceof Failure && error.status === 404 ? new Error('This node does not support message actions.') : error;
  }
}

/** Where moved messages go. @param {string} vhost @param {string} name @returns {import('./form.js').Field[]} */
const destination = (vhost, name) => [
  {
    name: 'exchange',
    label: 'Destination exchange',
    help: 'Leave empty to publish directly to a queue',
    look: namesOf('exchanges', vhost),
  },
  { name: 'routing_key', label: 'Queue or routing key', isRequired: true, placeholder: name, look: namesOf('queues', vhost) },
];

/**
 * Asks what is needed, shows what would happen, and begins.
 * @param {Screen} screen
 * @param {Action} action
 * @param {any} target `sequences` or `filter`
 * @param {string} whose in words
 * @returns {Promise<any>} what was begun; nothing if it was not
 */
export async function actOn(screen, action, target, whose) {
  const { title, explains, does } = WORDS[action];
  const needsPlace = action === 'move' || action === 'copy';
  const heading = `${title} ${whose}`;
  /** @type {any} */
  let body = { action, ...target };
  if (needsPlace) {
    const to = await openDialog(heading, (close) => [
      h('p', null, explains),
      form({
        fields: destination(screen.parts[0] ?? '', screen.parts[1] ?? ''),
        action: 'Preview',
        cancel: () => close(),
        submit: async (values) => close(values),
      }),
    ]);
    if (!to) return undefined;
    body = { ...body, to };
  }
  try {
    const trial = await post(screen, { ...body, dry_run: true });
    // The first match of a long search can come after the response.
    while (trial.state === 'running' && trial.matched === 0) {
      await new Promise((resolve) => setTimeout(resolve, EVERY));
      Object.assign(trial, await get(['message-actions', trial.id], {}, screen.signal));
    }
    const isMeant = await openDialog(heading, (close) => [
      h('p', null, h('strong', null, many(trial.matched, 'message')), `. ${explains}`),
      h(
        'ul',
        { class: 'examples' },
        (trial.examples ?? [])
          .slice(0, 5)
          .map((/** @type {any} */ one) => h('li', null, h('code', null, `${one.routing_key}  ${one.payload ?? ''}`))),
      ),
      h(
        'p',
        { class: 'actions' },
        trial.matched > 0 &&
          button(`${title} ${many(trial.matched, 'message')}`, () => close(true), { class: action === 'delete' ? 'danger' : 'main' }),
        button('Cancel', () => close()),
      ),
    ]);
    if (!isMeant) return undefined;
    return {
      ...(await post(screen, { ...body, dry_run: false })),
      title: `${does} ${many(trial.matched, 'message')}`,
      did: WORDS[action].did,
    };
  } catch (error) {
    complain(error);
    return undefined;
  }
}

/** Follows what was begun until it is done. @param {Screen} screen @param {any} action @param {() => Promise<any>} after */
export async function progress(screen, action, after) {
  const { actions } = screen.state.look;
  actions.push(action);
  try {
    while (action.state === 'running' && !screen.signal.aborted) {
      screen.draw();
      await new Promise((resolve) => setTimeout(resolve, EVERY));
      Object.assign(action, await get(['message-actions', action.id], {}, screen.signal));
    }
  } catch (error) {
    if (!screen.signal.aborted) complain(error);
    return;
  }
  if (screen.signal.aborted) return;
  if (!action.failed?.length) {
    actions.splice(actions.indexOf(action), 1);
    say(`${many(action.done, 'message')} ${action.did}`);
  }
  await Promise.all([after(), screen.reload()]);
}
