/** Takes messages out of a queue by `basic.get`, as a client would. */

import { ask } from './api.js';
import { h } from './dom.js';
import { form } from './form.js';
import { count } from './format.js';
import { parseExact } from './json.js';
import { messageView } from './message.js';
import { panel } from './parts.js';

/** Characters of each payload that are displayed. */
const DISPLAY_LIMIT = 50_000;

/** @type {[string, string][]} */
const MODES = [
  ['ack_requeue_true', 'Nack and requeue (marks them as redelivered)'],
  ['ack_requeue_false', 'Acknowledge and remove'],
  ['reject_requeue_false', 'Reject without requeue (drops or dead-letters them)'],
  ['reject_requeue_true', 'Reject and requeue'],
];

/** @param {import('./screen.js').Screen} screen @param {any} queue */
export function takeForm(screen, { vhost, name }) {
  /** @type {any[] | undefined} */
  const taken = screen.state.taken;
  return panel(
    'Get messages',
    form({
      label: 'Get messages',
      isInline: true,
      action: 'Get',
      fields: [
        { name: 'count', label: 'Messages', type: 'number', value: '10', isRequired: true },
        { name: 'ackmode', label: 'Ack mode', type: 'select', options: MODES },
        {
          name: 'encoding',
          label: 'Payload',
          type: 'select',
          options: [
            ['auto', 'Auto (string or base64)'],
            ['base64', 'base64'],
          ],
        },
      ],
      submit: async (values) => {
        // The payloads are not truncated: after an acknowledgement, the response has the only copy.
        screen.state.taken = await ask('POST', ['queues', vhost, name, 'get'], { body: values, parse: parseExact });
        screen.draw();
      },
    }),
    taken && h('p', { role: 'status' }, taken.length ? `${count(taken.length)} fetched` : 'The queue is empty'),
    taken?.map((message, place) => h('article', { class: 'message', key: place }, messageView(message, DISPLAY_LIMIT))),
  );
}
