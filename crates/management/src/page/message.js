/** A message: where it came from, its properties and headers, and its payload, all as text. */

import { h } from './dom.js';
import { bytes, time } from './format.js';
import { button, download, facts, shown } from './parts.js';

/** @param {any} message @returns {Uint8Array<ArrayBuffer>} its payload as it was sent */
export function payloadBytes({ payload, payload_encoding: encoding }) {
  return encoding === 'base64' ? Uint8Array.from(atob(payload), (letter) => letter.charCodeAt(0)) : new TextEncoder().encode(payload);
}

/** JSON with a line for each value, other texts as they are. @param {any} message */
function readable({ payload, payload_encoding: encoding, truncated }) {
  if (encoding !== 'string' || truncated || !/^\s*[[{]/.test(payload)) return payload;
  try {
    return JSON.stringify(JSON.parse(payload), null, 2);
  } catch {
    return payload;
  }
}

/** @param {any} message */
export function messageView(message) {
  const { headers, timestamp, delivery_mode: mode, ...properties } = message.properties ?? {};
  return [
    facts([
      ['Exchange', message.exchange || '(default exchange)'],
      ['Routing key', message.routing_key],
      ['Enqueued', message.timestamp && time(message.timestamp)],
      ['Timestamp property', timestamp && time(timestamp * 1000)],
      ['Expires', message.expires && time(message.expires)],
      ['Redelivered', message.redelivered ? 'yes' : ''],
      ['Persistent', mode === 2 ? 'yes' : mode === 1 ? 'no' : ''],
      ...Object.entries(properties).map(([name, value]) => /** @type {[string, any]} */ ([name.replaceAll('_', ' '), shown(value)])),
      ['Headers', headers && shown(headers)],
    ]),
    h(
      'div',
      { class: 'payload' },
      h(
        'small',
        null,
        `Payload, ${bytes(message.payload_bytes)}${message.payload_encoding === 'base64' ? ', as base64' : ''}${message.truncated ? ', truncated' : ''}`,
      ),
      h('pre', { tabindex: 0 }, readable(message)),
    ),
    button('Download payload', () => download(`message-${message.sequence ?? 'got'}`, new Blob([payloadBytes(message)])), {
      class: 'quiet',
    }),
  ];
}
