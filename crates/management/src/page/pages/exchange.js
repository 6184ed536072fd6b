/** One exchange: what comes in, where it goes, and a form to publish. */

import { ask, exchangePart, get } from '../api.js';
import { bindForm, bindingsPanel } from '../bindings.js';
import { chart, rates, samples, span, spanChooser } from '../chart.js';
import { delayedMessages } from '../delayed.js';
import { askFor } from '../dialog.js';
import { h } from '../dom.js';
import { rate } from '../format.js';
import { button, facts, panel, shown, tag, yes } from '../parts.js';
import { publishForm } from '../publish.js';
import { to } from '../router.js';
import { exchangeFeatures } from './exchanges.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** @param {Screen} screen */
async function load({ parts: [vhost, name], signal }) {
  const at = ['exchanges', vhost, name];
  const [exchange, outgoing, incoming] = await Promise.all([
    get(at, samples('msg_rates'), signal),
    get([...at, 'bindings', 'source'], {}, signal),
    get([...at, 'bindings', 'destination'], {}, signal),
  ]);
  return { exchange, outgoing, incoming };
}

/** @param {any} exchange */
async function remove({ vhost, name }) {
  const isDone = await askFor({
    title: `Delete ${name}?`,
    intro: 'Its bindings will be deleted too. Publishing to it will fail.',
    fields: [{ name: 'unused', label: 'Only if it has no bindings', type: 'checkbox' }],
    action: 'Delete exchange',
    submit: ({ unused }) => ask('DELETE', ['exchanges', vhost, exchangePart(name)], { query: { 'if-unused': unused || undefined } }),
  });
  if (isDone) location.hash = to(['exchanges']);
}

/** @param {any} data @param {Screen} screen */
function view({ exchange, outgoing, incoming }, screen) {
  const { vhost, name, message_stats: stats = {} } = exchange;
  const isDefault = name === '';
  return [
    h(
      'div',
      { class: 'head' },
      h('h1', { tabindex: -1 }, isDefault ? 'Default exchange' : name),
      tag(exchange.type),
      exchangeFeatures(exchange),
      h(
        'div',
        { class: 'actions' },
        !isDefault && !name.startsWith('amq.') && button('Delete …', () => remove(exchange), { class: 'danger' }),
      ),
    ),
    h(
      'div',
      { class: 'spans' },
      spanChooser(() => screen.reload()),
    ),
    chart({
      title: 'Message rates',
      span: span(),
      say: rate,
      absent: 0,
      lines: [
        { name: 'Publish (in)', points: rates(stats.publish_in_details) },
        { name: 'Publish (out)', points: rates(stats.publish_out_details) },
      ],
    }),
    exchange.type === 'x-delayed-message' && panel('Delayed messages', delayedMessages(screen)),
    isDefault
      ? panel(
          'Bindings',
          h(
            'p',
            null,
            'Every queue is implicitly bound to the default exchange, with its name as the routing key. These bindings cannot be changed.',
          ),
        )
      : bindingsPanel(screen, 'Bindings from this exchange', outgoing, 'destination'),
    !isDefault && incoming.length > 0 && bindingsPanel(screen, 'Bindings to this exchange', incoming, 'source'),
    !isDefault && panel('Bind to this exchange', bindForm(screen, vhost, { exchange: name })),
    panel('Publish', publishForm(vhost, name)),
    panel(
      'Details',
      facts([
        ['Virtual host', vhost],
        ['Durable', yes(exchange.durable)],
        ['Auto-delete', yes(exchange.auto_delete)],
        ['Internal', yes(exchange.internal)],
        ['Policy', exchange.policy && h('a', { href: to(['policies', vhost, exchange.policy]) }, exchange.policy)],
        ['Arguments', shown(exchange.arguments)],
      ]),
    ),
  ];
}

/** @type {import('../screen.js').Page} */
export const page = { title: ({ parts }) => (parts[1] === 'amq.default' ? 'Default exchange' : (parts[1] ?? 'Exchange')), load, view };
