/** What waits and what happens to messages: of everything, a virtual host, a queue, or a channel. */

import { chart, levels, rates, span, spanChooser } from './chart.js';
import { h } from './dom.js';
import { count, duration, rate } from './format.js';
import { facts, panel } from './parts.js';

/** @typedef {import('./screen.js').Screen} Screen */

/** Counters of the API that charts show. @type {[string, string][]} */
const CHARTED = [
  ['publish', 'Publish'],
  ['deliver_get', 'Deliver / get'],
  ['ack', 'Consumer ack'],
];

/** All counters, where they are there. @type {[string, string][]} */
const COUNTERS = [
  ['publish', 'Publish'],
  ['confirm', 'Publisher confirm'],
  ['return_unroutable', 'Unroutable (return)'],
  ['drop_unroutable', 'Unroutable (drop)'],
  ['deliver', 'Deliver (manual ack)'],
  ['deliver_no_ack', 'Deliver (auto ack)'],
  ['redeliver', 'Redelivered'],
  ['ack', 'Consumer ack'],
  ['get', 'Get (manual ack)'],
  ['get_no_ack', 'Get (auto ack)'],
  ['get_empty', 'Get (empty)'],
  ['disk_writes', 'Disk write'],
  ['disk_reads', 'Disk read'],
];

/** Rates over time. @param {any} stats `null` if they are unknown */
export const rateChart = (stats = {}) =>
  chart({
    title: 'Message rates',
    span: span(),
    say: rate,
    lines: CHARTED.map(([name, label]) => ({ name: label, points: rates(stats?.[`${name}_details`]) })),
    // The API omits a counter that has never changed.
    absent: stats === null ? null : 0,
  });

/** @param {any} lengths @param {any} stats @param {Screen} screen */
export const messageCharts = (lengths, stats, screen) => [
  h(
    'div',
    { class: 'spans' },
    spanChooser(() => screen.reload()),
  ),
  h(
    'div',
    { class: 'charts' },
    chart({
      title: 'Queued messages',
      span: span(),
      say: count,
      lines: [
        { name: 'Ready', points: levels(lengths.messages_ready_details) },
        { name: 'Unacked', points: levels(lengths.messages_unacknowledged_details) },
      ],
    }),
    rateChart(stats),
  ),
];

/** Everything that is counted: how fast it is now, and how much it was since the beginning. @param {any} stats */
export const counters = (stats = {}) =>
  panel(
    'Message statistics',
    facts(
      COUNTERS.filter(([name]) => stats?.[name] !== undefined).map(([name, label]) => [
        label,
        [rate((stats[`${name}_details`] ?? { rate: 0 }).rate), h('small', null, ` ${count(stats[name])} total`)],
      ]),
    ),
  );

/** Where a queue is heading, at the rates of now. @param {any} queue @returns {[string, string][]} what, and how long */
export function outlook({ messages_ready: ready = 0, message_stats: stats }) {
  const current = ['publish', 'ack', 'deliver_no_ack', 'get_no_ack'].map((name) => stats?.[`${name}_details`]?.rate);
  if (current.includes(null)) return [];
  const [published = 0, acknowledged = 0, delivered = 0, fetched = 0] = current;
  const gain = published - acknowledged - delivered - fetched;
  if (ready > 0 && gain < -0.1) return [['until empty', duration(ready / -gain)]];
  return gain > 1 ? [['more per minute', count(gain * 60)]] : [];
}
