// A small shop: orders that are routed, worked on, and sometimes refused.
import { spawn } from 'node:child_process';

/** @typedef {Awaited<ReturnType<typeof import('./broker.mjs').startBroker>>} Broker */

const LETTERS = { 'x-dead-letter-exchange': 'refused', 'x-dead-letter-routing-key': 'orders' };

/** Declares what the shop needs, and refuses some orders. @param {Broker} broker @param {number} refused how many */
export async function openShop(broker, refused) {
  const exchange = (/** @type {string} */ name, /** @type {string} */ type) => ({
    vhost: '/',
    name,
    type,
    durable: true,
    auto_delete: false,
    internal: false,
    arguments: {},
  });
  const queue = (/** @type {string} */ name, given = {}) => ({ vhost: '/', name, durable: true, auto_delete: false, arguments: given });
  const binding = (/** @type {string} */ source, /** @type {string} */ destination, routing_key = '', destination_type = 'queue') => ({
    vhost: '/',
    source,
    destination,
    destination_type,
    routing_key,
    arguments: {},
  });
  await broker.api('POST', 'definitions', {
    exchanges: [exchange('orders', 'topic'), exchange('events', 'fanout'), exchange('refused', 'direct')],
    queues: [
      queue('orders.new', LETTERS),
      queue('orders.paid', { ...LETTERS, 'x-queue-type': 'quorum' }),
      queue('invoices', LETTERS),
      queue('orders.refused'),
      queue('mail'),
      queue('statistics'),
    ],
    bindings: [
      binding('orders', 'orders.new', 'order.new.#'),
      binding('orders', 'orders.paid', 'order.paid'),
      binding('orders', 'invoices', 'order.paid'),
      binding('orders', 'events', '#', 'exchange'),
      binding('events', 'mail'),
      binding('events', 'statistics'),
      binding('refused', 'orders.refused', 'orders'),
    ],
  });
  for (let order = 0; order < refused; order += 1) {
    const payload = JSON.stringify({ order: 1000 + order, customer: ['Miller', 'Åström', '李'][order % 3], total: 20 * (order + 1) });
    const properties = {
      content_type: 'application/json',
      delivery_mode: 2,
      message_id: `order-${order}`,
      headers: { tenant: order % 3 ? 'eu' : 'us' },
    };
    await broker.api('POST', 'exchanges/%2F/orders/publish', {
      routing_key: 'order.new.eu',
      payload,
      payload_encoding: 'string',
      properties,
    });
  }
  await broker.api('POST', 'queues/%2F/orders.new/get', { count: refused, ackmode: 'reject_requeue_false', encoding: 'auto' });
}

/** Has clients publish and consume for some seconds. @param {Broker} broker @param {string} queue @param {number} rate messages in a second @param {number} seconds */
export async function work(broker, queue, rate, seconds) {
  const { listeners } = await broker.api('GET', 'overview');
  const { port } = listeners.find((/** @type {any} */ one) => one.protocol === 'amqp');
  const options = [
    'perf',
    'load',
    '--uri',
    `127.0.0.1:${port}`,
    '-u',
    queue,
    '--predeclared',
    '-f',
    'persistent',
    '-s',
    '300',
    '-r',
    String(rate),
    '-z',
    String(seconds),
    '-i',
    '0',
  ];
  const clients = spawn(process.env.WARRENMQ_BIN ?? 'warrenmq', options, { stdio: 'ignore' });
  return new Promise((resolve) => clients.once('exit', resolve));
}
