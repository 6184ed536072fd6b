/** One connection: the client behind it, its channels, and a way to end it. */

import { ask, get } from '../api.js';
import { chart, rates, samples, span, spanChooser } from '../chart.js';
import { askFor } from '../dialog.js';
import { h } from '../dom.js';
import { byteRate, bytes, count, duration, time } from '../format.js';
import { button, facts, figures, panel, shown } from '../parts.js';
import { publisherPanel, readerPanel } from '../readers.js';
import { to } from '../router.js';
import { table } from '../table.js';
import { COLUMNS } from './channels.js';
import { connectionState, traffic } from './connections.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** @param {Screen} screen */
async function load({ parts, signal }) {
  const name = parts.at(-1);
  const [connection, channels] = await Promise.all([
    get(['connections', name], samples('data_rates'), signal),
    get(['connections', name, 'channels'], {}, signal),
  ]);
  if (connection.protocol !== 'stream') return { connection, channels };
  const at = ['stream', 'connections', connection.vhost, name];
  const [consumers, publishers] = await Promise.all([get([...at, 'consumers'], {}, signal), get([...at, 'publishers'], {}, signal)]);
  return { connection, channels, consumers, publishers };
}

/** @param {string} name */
async function close(name) {
  const isDone = await askFor({
    title: 'Close this connection?',
    intro: 'Its unacknowledged messages will be requeued. Most clients reconnect immediately.',
    fields: [{ name: 'reason', label: 'Reason (sent to the client)', value: 'Closed via management plugin' }],
    action: 'Close connection',
    submit: ({ reason }) => ask('DELETE', ['connections', name], { headers: { 'x-reason': reason } }),
  });
  if (isDone) location.hash = to(['connections']);
}

/** @param {any} data @param {Screen} screen */
function view({ connection, channels, consumers, publishers }, screen) {
  const { client_properties: client = {} } = connection;
  return [
    h(
      'div',
      { class: 'head' },
      h('h1', { tabindex: -1 }, connection.name),
      connectionState(connection),
      h(
        'div',
        { class: 'actions' },
        button('Close …', () => close(connection.name), { class: 'danger' }),
      ),
    ),
    figures([
      ['channels', count(connection.channels)],
      ['from client', traffic(connection.recv_oct_details)],
      ['to client', traffic(connection.send_oct_details)],
    ]),
    h(
      'div',
      { class: 'spans' },
      spanChooser(() => screen.reload()),
    ),
    chart({
      title: 'Data rates',
      span: span(),
      say: byteRate,
      lines: [
        { name: 'From client', points: rates(connection.recv_oct_details) },
        { name: 'To client', points: rates(connection.send_oct_details) },
      ],
    }),
    consumers
      ? [readerPanel(consumers, [], { without: 'Connection' }), publisherPanel(publishers, { without: 'Connection' })]
      : panel(
          'Channels',
          table({
            label: 'Channels',
            columns: COLUMNS.filter(({ label }) => !['User', 'Virtual host'].includes(label)),
            rows: channels,
            key: (/** @type {any} */ one) => one.name,
            empty: 'No channels',
          }),
        ),
    panel(
      'Details',
      facts([
        ['Client-provided name', connection.user_provided_name ?? client.connection_name],
        ['User', connection.user],
        ['Virtual host', connection.vhost],
        ['Node', connection.node],
        ['Since', `${time(connection.connected_at)} (${duration((Date.now() - connection.connected_at) / 1000)})`],
        ['Protocol', connection.protocol],
        ['SASL mechanism', connection.auth_mechanism],
        ['Heartbeat', connection.timeout ? duration(connection.timeout) : 'none'],
        ['Frame max', bytes(connection.frame_max)],
        ['Channel limit', count(connection.channel_max)],
        ['TLS', connection.ssl ? [connection.ssl_protocol, connection.ssl_cipher].filter(Boolean).join(', ') : 'no'],
        ['Peer certificate subject', connection.peer_cert_subject],
        ['Client', shown(client)],
      ]),
    ),
  ];
}

/** @type {import('../screen.js').Page} */
export const page = { title: ({ parts }) => `Connection ${parts.at(-1)}`, load, view };
