// The pages that an operator uses to find the cause of a backlog, in a real browser against a real broker.
import assert from 'node:assert/strict';
import { after, afterEach, before, test } from 'node:test';

import { startBroker, until } from './broker.mjs';
import { openTab, startBrowser } from './browser.mjs';

/** @type {Awaited<ReturnType<typeof startBroker>>} */
let broker;
/** @type {import('puppeteer-core').Browser} */
let browser;
/** @type {Awaited<ReturnType<typeof openTab>>} */
let page;

/** @param {string} queue @param {string} payload */
async function fill(queue, payload) {
  await broker.api('PUT', `queues/%2F/${queue}`, { durable: true });
  await broker.api('POST', 'exchanges/%2F/amq.default/publish', {
    routing_key: queue,
    payload,
    payload_encoding: 'string',
    properties: {},
  });
}

before(async () => {
  [broker, browser] = await Promise.all([startBroker(), startBrowser()]);
  await fill('unattended', 'x'.repeat(300));
  await fill('other', 'x'.repeat(21));
  // A shovel is a client with two named connections.
  const value = { 'src-uri': 'amqp://', 'src-queue': 'invoices', 'dest-uri': 'amqp://', 'dest-queue': 'other' };
  await broker.api('PUT', 'parameters/shovel/%2F/billing', { value });
  await until('the consumer', async () => (await broker.api('GET', 'consumers')).length === 1);
  page = await openTab(browser, broker.url);
  await page.logIn();
  await page.sees('Overview', 'h1');
});

after(async () => {
  await browser?.close();
  await broker?.stop();
});

afterEach(() => assert.deepEqual(page.complaints.splice(0), []));

test('a_queue_shows_only_its_own_problems', async () => {
  await page.go('#/queues/%2F/unattended');
  await page.sees("Queue 'unattended' has 1 messages and no consumers", '.problem');
  assert.equal((await page.tab.$$('.problem')).length, 1);
});

test('a_queue_names_the_clients_of_its_consumers', async () => {
  await page.go('#/queues/%2F/invoices');
  await page.sees('billing', 'a[href^="#/connections/"]');
});

test('virtual_hosts_show_bytes_and_connections', async () => {
  await page.go('#/vhosts');
  await page.sees('Virtual hosts', 'h1');
  await page.sees('321 B');
  await page.go('#/vhosts/%2F');
  await page.sees('Message bodies\n321 B\nConnections\n2');
});

test('filters_match_the_displayed_names_in_any_sort_order', async () => {
  await page.go('#/exchanges?name=default');
  await page.sees('(default exchange)', 'a');
  await page.go('#/connections?name=AMQP&sort=recv_oct_details.rate');
  await page.sees('billing');
});

test('the_cluster_page_shows_versions', async () => {
  const [node] = await broker.api('GET', 'nodes');
  await page.go('#/cluster-name');
  await page.sees(`${node.warrenmq_version} (${node.warrenmq_commit})`);
});
