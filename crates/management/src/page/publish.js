/** A form to publish a message by hand. */

import { ask, exchangePart } from './api.js';
import { form } from './form.js';
import { say } from './notices.js';

/** @type {import('./form.js').Known[]} */
const PROPERTIES = [
  { name: 'content_type', type: 'text', help: 'Such as application/json' },
  { name: 'correlation_id', type: 'text', help: 'ID of the request that this message replies to' },
  { name: 'reply_to', type: 'text', help: 'Name of the reply queue' },
  { name: 'expiration', type: 'text', help: 'Message TTL in milliseconds, as a string' },
  { name: 'message_id', type: 'text', help: 'Application-defined message ID' },
  { name: 'priority', type: 'number', help: '0 to 255' },
  { name: 'timestamp', type: 'number', help: 'Seconds since the Unix epoch' },
  { name: 'type', type: 'text', help: 'Application-defined message type' },
  { name: 'user_id', type: 'text', help: 'Must be your username' },
  { name: 'app_id', type: 'text', help: 'Name of the publishing application' },
];

/** @param {boolean} hasRoutingKey */
export function publishFields(hasRoutingKey) {
  /** @type {import('./form.js').Field[]} */
  const fields = [
    { name: 'payload', label: 'Payload', type: 'textarea' },
    {
      name: 'payload_encoding',
      label: 'Payload encoding',
      type: 'select',
      options: [
        ['string', 'text'],
        ['base64', 'base64'],
      ],
    },
    { name: 'persistent', label: 'Persistent', type: 'checkbox', value: true },
    { name: 'headers', label: 'Headers', type: 'arguments' },
    { name: 'properties', label: 'Properties', type: 'arguments', known: PROPERTIES },
  ];
  if (hasRoutingKey) fields.unshift({ name: 'routing_key', label: 'Routing key' });
  return fields;
}

/** @param {string} vhost @param {string} exchange @param {any} values those of `publishFields` */
export async function publish(vhost, exchange, { routing_key, payload, payload_encoding, persistent, headers, properties }) {
  const given = { ...properties, delivery_mode: persistent ? 2 : 1, ...(Object.keys(headers).length ? { headers } : {}) };
  const { routed } = await ask('POST', ['exchanges', vhost, exchangePart(exchange), 'publish'], {
    body: { routing_key, payload, payload_encoding, properties: given },
  });
  if (!routed) throw new Error('Message published, but not routed: no binding matches the routing key.');
  say('Published');
}

/** @param {string} vhost @param {string} exchange @param {string} [key] a fixed routing key */
export const publishForm = (vhost, exchange, key) =>
  form({
    label: 'Publish',
    action: 'Publish',
    fields: publishFields(key === undefined),
    submit: (values) => publish(vhost, exchange, { routing_key: key, ...values }),
  });
