/** One channel: its consumers, and what goes through it. */

import { get } from '../api.js';
import { samples, spanChooser } from '../chart.js';
import { consumerTable } from '../consumers.js';
import { h } from '../dom.js';
import { counters, rateChart } from '../flow.js';
import { count, rate, time } from '../format.js';
import { connectionLink, facts, figures, panel, yes } from '../parts.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** @param {any} channel @param {Screen} screen */
function view(channel, screen) {
  const { message_stats: stats = {} } = channel;
  return [
    h('div', { class: 'head' }, h('h1', { tabindex: -1 }, `Channel ${channel.name}`)),
    figures([
      ['published', rate(stats.publish_details?.rate)],
      ['delivered', rate(stats.deliver_get_details?.rate)],
      ['unacknowledged', count(channel.messages_unacknowledged)],
      ['unconfirmed', count(channel.messages_unconfirmed)],
    ]),
    h(
      'div',
      { class: 'spans' },
      spanChooser(() => screen.reload()),
    ),
    rateChart(stats),
    panel('Consumers', consumerTable(channel.consumer_details ?? [], { without: 'Channel' })),
    counters(stats),
    panel(
      'Details',
      facts([
        ['Connection', channel.connection_details?.name && connectionLink(channel.connection_details.name)],
        ['User', channel.user],
        ['Virtual host', channel.vhost],
        ['Node', channel.node],
        ['State', channel.state],
        ['Idle since', channel.idle_since && time(Date.parse(channel.idle_since))],
        ['Confirms', yes(channel.confirm)],
        ['Transactions', yes(channel.transactional)],
        ['Prefetch', channel.prefetch_count ? count(channel.prefetch_count) : 'any'],
        ['Global prefetch', channel.global_prefetch_count ? count(channel.global_prefetch_count) : 'any'],
        ['Messages uncommitted', count(channel.messages_uncommitted)],
        ['Acks uncommitted', count(channel.acks_uncommitted)],
      ]),
    ),
  ];
}

/** @type {import('../screen.js').Page} */
export const page = {
  title: ({ parts }) => `Channel ${parts[0]}`,
  load: ({ parts: [name], signal }) => get(['channels', name], samples('msg_rates'), signal),
  view,
};
