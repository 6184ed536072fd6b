/** A message: its origin, properties, headers, dead-lettering history and payload, all as text. */

import { h } from './dom.js';
import { bytes, plain, time } from './format.js';
import { indent } from './json.js';
import { attempt, button, download, facts, shown } from './parts.js';
import { table } from './table.js';

/** @param {any} message @returns {Uint8Array<ArrayBuffer>} its payload as it was sent */
function payloadBytes({ payload, payload_encoding: encoding }) {
  if (encoding !== 'base64') return new TextEncoder().encode(payload);
  const decoded = atob(payload);
  return new Uint8Array(decoded.length).map((_, index) => decoded.charCodeAt(index));
}

/** Saves a payload. Without a type, the browser would add `.txt` to the name. @param {any} message */
export const downloadPayload = (message) =>
  download(`message-${message.sequence ?? 'got'}`, new Blob([payloadBytes(message)], { type: 'application/octet-stream' }));

/** An AMQP timestamp. A value that is no date is shown as it is. @param {any} seconds */
const timestampText = (seconds) =>
  typeof seconds === 'number' && !Number.isNaN(new Date(seconds * 1000).getTime()) ? time(seconds * 1000) : plain(seconds);

/** The labels of the fields of an `x-death` entry, in column order. */
const DEATH_FIELDS = new Map([
  ['queue', 'Queue'],
  ['reason', 'Reason'],
  ['count', 'Count'],
  ['exchange', 'Exchange'],
  ['routing-keys', 'Routing keys'],
  ['time', 'Time'],
  ['original-expiration', 'Original TTL'],
]);

/** Whether the table can show all of an `x-death` header. Messages from other brokers can have any value there. @param {any} deaths */
const fitsTable = (deaths) =>
  Array.isArray(deaths) &&
  deaths.length > 0 &&
  deaths.every((death) => typeof death?.queue === 'string' && Object.keys(death).every((name) => DEATH_FIELDS.has(name)));

/** @param {string} field @param {any} value */
function deathCell(field, value) {
  if (value === undefined) return '–';
  if (field === 'exchange' && value === '') return '(default)';
  const text = field === 'time' ? timestampText(value) : [value].flat().map(plain).join(', ');
  return h('span', { title: text }, text);
}

/** @param {any[]} deaths */
function deathTable(deaths) {
  const columns = [...DEATH_FIELDS]
    .filter(([field]) => deaths.some((death) => field in death))
    .map(([field, label]) => ({
      label,
      width: { count: 4, reason: 7.5, time: 14, 'original-expiration': 7 }[field],
      cell: (/** @type {any} */ { death }) => deathCell(field, death[field]),
    }));
  const rows = deaths.map((death, index) => ({ death, index }));
  return h(
    'div',
    null,
    h('small', null, 'Dead-lettering history (x-death), newest first'),
    table({ label: 'Dead-lettering history', columns, rows, key: ({ index }) => String(index), empty: '' }),
  );
}

/**
 * @param {any} message
 * @param {number} limit the most characters of the payload that are displayed
 * @param {() => Promise<any>} [fetchComplete] requests the message again, if its payload is truncated
 */
export function messageView(message, limit, fetchComplete) {
  const { headers, timestamp, delivery_mode: mode, ...properties } = message.properties ?? {};
  const { 'x-death': deaths, ...otherHeaders } = headers ?? {};
  const hasHistory = fitsTable(deaths);
  const isCut = message.truncated || message.payload.length > limit;
  const isText = message.payload_encoding === 'string';
  const text = isText && !isCut ? indent(message.payload) : message.payload.slice(0, limit);
  const notes = [!isText && 'as base64', isCut ? 'only the beginning is shown' : text !== message.payload && 'indented for display'];
  const save = async () => downloadPayload(message.truncated && fetchComplete ? await fetchComplete() : message);
  return [
    facts([
      ['Exchange', message.exchange || '(default exchange)'],
      ['Routing key', message.routing_key],
      ['Enqueued', message.timestamp && time(message.timestamp)],
      ['Timestamp property', timestamp && timestampText(timestamp)],
      ['Expires', message.expires && time(message.expires)],
      ['Redelivered', message.redelivered ? 'yes' : ''],
      ['Persistent', mode === 2 ? 'yes' : mode === 1 ? 'no' : ''],
      ...Object.entries(properties).map(([name, value]) => /** @type {[string, any]} */ ([name.replaceAll('_', ' '), shown(value)])),
      ['Headers', headers && shown(hasHistory ? otherHeaders : headers)],
    ]),
    hasHistory && deathTable(deaths),
    h(
      'div',
      { class: 'payload' },
      h('small', null, ['Payload', bytes(message.payload_bytes), ...notes].filter(Boolean).join(', ')),
      h('pre', { tabindex: 0 }, text),
    ),
    button('Download payload', () => attempt(save, ''), { class: 'quiet' }),
  ];
}
