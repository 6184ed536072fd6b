/** Publishes an edited copy of a message. */

import { askFor } from './dialog.js';
import { publish, publishFields } from './publish.js';

/** Headers that describe the history or the routing of the original. */
const OMITTED_HEADER = /^(x-death|x-(first|last)-death-.*|x-delivery-count|x-acquired-count|x-stream-offset|CC)$/;

/** A text area changes carriage returns, so a payload with one is edited as base64. @param {any} message */
function editablePayload({ payload, payload_encoding }) {
  if (payload_encoding !== 'string' || !payload.includes('\r')) return { payload, payload_encoding };
  const bytes = Array.from(new TextEncoder().encode(payload), (byte) => String.fromCharCode(byte));
  return { payload: btoa(bytes.join('')), payload_encoding: 'base64' };
}

/**
 * @param {string} vhost
 * @param {string} queue
 * @param {any} message with its complete payload
 * @returns {Promise<boolean>} whether the copy was published
 */
export function editAndResend(vhost, queue, message) {
  const { headers = {}, delivery_mode: mode, ...properties } = message.properties ?? {};
  // The broker refuses the ID of another user.
  delete properties.user_id;
  /** @type {Record<string, any>} */
  const values = {
    ...editablePayload(message),
    routing_key: headers['x-first-death-queue'] ?? queue,
    persistent: mode === 2,
    headers: Object.fromEntries(Object.entries(headers).filter(([name]) => !OMITTED_HEADER.test(name))),
    properties,
  };
  return askFor({
    title: `Edit and resend message ${message.sequence}`,
    intro: `A new message is published. The original stays in ${queue}.`,
    fields: [
      { name: 'exchange', label: 'Exchange', help: 'If this is empty, the routing key is the name of the destination queue.' },
      ...publishFields(true).map((field) => ({ ...field, value: values[field.name] })),
    ],
    action: 'Publish copy',
    submit: (edited) => publish(vhost, edited.exchange, edited),
  });
}
