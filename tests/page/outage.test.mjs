// The page during an outage. The test edits a single node's responses into those of a node without a majority.
import assert from 'node:assert/strict';
import { after, afterEach, before, test } from 'node:test';

import { startBroker } from './broker.mjs';
import { openTab, startBrowser } from './browser.mjs';

/** @type {Awaited<ReturnType<typeof startBroker>>} */
let broker;
/** @type {import('puppeteer-core').Browser} */
let browser;
/** @type {Awaited<ReturnType<typeof openTab>>} */
let page;
let hasQuorum = false;

/** Newest first: an outage, two samples, a gap, and two samples. */
const samples = [null, 7, 7, null, 5, 5].map((sample, age) => ({ sample, timestamp: Date.now() - 5000 * age }));
const lengths = {
  messages: null,
  messages_ready: null,
  messages_unacknowledged: null,
  messages_ready_details: { rate: null, samples },
  messages_unacknowledged_details: { rate: null, samples },
};
/** @param {any} queue */
const unavailable = (queue) => ({
  ...queue,
  ...lengths,
  state: 'minority',
  consumers: null,
  message_bytes: null,
  message_stats: undefined,
});

/** Edits of the response, by path. @type {Record<string, (body: any) => any>} */
const EDITS = {
  overview: (overview) => ({
    ...overview,
    cluster: { serving_node: 'a@host', has_quorum: hasQuorum, nodes: 3, running_nodes: hasQuorum ? 3 : 1 },
    queue_totals: { ...lengths, unavailable_queues: 1 },
    message_stats: { publish: null, publish_details: { rate: null, samples } },
  }),
  queues: (list) => ({ ...list, items: list.items.map(unavailable) }),
  'queues/%2F/orders': unavailable,
  nodes: ([node]) => [
    { ...node, name: 'a@host', is_serving_node: true, leads_metadata: true, queues_led: 17, replication_lag: 0, has_all_data: true },
    { ...node, name: 'b@host', is_serving_node: false, leads_metadata: false, queues_led: 0, replication_lag: 420, has_all_data: false },
    { name: 'c@host', running: false, queues_led: 0, replication_lag: null, has_all_data: null },
  ],
};

before(async () => {
  [broker, browser] = await Promise.all([startBroker(), startBrowser()]);
  await broker.api('PUT', 'queues/%2F/orders', { durable: true });
  page = await openTab(browser, broker.url);
  await page.tab.setRequestInterception(true);
  page.tab.on('request', async (request) => {
    const { pathname, search } = new URL(request.url());
    const path = pathname.replace('/api/', '');
    const edit = EDITS[path];
    // The browser cancels the requests of a page that it leaves, and the broker stops before the last ones end.
    try {
      if (!edit) return await request.continue();
      await request.respond({ contentType: 'application/json', body: JSON.stringify(edit(await broker.api('GET', path + search))) });
    } catch {
      await request.abort().catch(() => {});
    }
  });
  await page.logIn();
});

after(async () => {
  await browser?.close();
  await broker?.stop();
});

afterEach(() => assert.deepEqual(page.complaints.splice(0), []));

/** @param {string} selector */
const texts = (selector) => page.tab.$$eval(selector, (all) => all.map((one) => one.textContent));

test('the_overview_shows_unknown_figures_and_gaps_in_charts', async () => {
  await page.sees('Node a@host has no majority: it can reach 1 of 3 nodes.', '[role=alert]');
  await page.sees('a@host', 'header .serving');
  await page.sees('1 unavailable queue');
  assert.equal((await texts('.figures b'))[0], 'unknown');
  assert.deepEqual((await texts('.legend b')).slice(0, 3), ['unknown', 'unknown', 'unknown']);
  const outlines = await page.tab.$$eval('path.line0', (all) => all.map((path) => path.getAttribute('d')?.replace(/[^ML]/g, '')));
  assert.deepEqual(outlines, ['MLML', 'MM']);
});

test('an_unavailable_queue_is_neither_empty_nor_idle', async () => {
  await page.go('#/queues');
  await page.sees('minority', 'tbody');
  assert.deepEqual(await texts('tbody td.number'), Array(5).fill('unknown'));
  await page.go('#/queues/%2F/orders');
  await page.sees('This queue is unavailable');
  assert.deepEqual(await texts('.figures b, .legend b'), Array(11).fill('unknown'));
  await page.click('Delete …');
  await page.sees('an unknown number of messages', 'dialog');
  await page.click('Cancel');
});

test('the_cluster_page_lists_nodes_with_their_lag_and_the_shards', async () => {
  await page.go('#/cluster-name');
  await page.sees('serves this page', 'tbody');
  const rows = await page.tab.$$eval('tbody tr', (all) => all.map((row) => [...row.children].slice(0, 5).map((cell) => cell.textContent)));
  assert.deepEqual(rows.slice(0, 3), [
    ['a@host', 'running', 'up to date', '0', '17'],
    ['b@host', 'running', 'catching up', '420', '0'],
    ['c@host', 'not running', 'unknown', 'unknown', '0'],
  ]);
  assert.deepEqual(rows[3].slice(0, 2), ['0', 'in place']);
});

test('the_banner_disappears_when_the_majority_returns', async () => {
  await page.sees('has no majority');
  hasQuorum = true;
  await page.tab.waitForFunction(() => !document.body.innerText.includes('has no majority'), { polling: 100 });
});
