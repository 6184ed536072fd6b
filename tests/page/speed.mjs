// How quick the page is: its first view, and lists of 100,000 queues and 10,000 connections. A benchmark, for a release build on a quiet machine:
//   ulimit -n 20000; WARRENMQ_BIN=target/release/warrenmq node tests/page/speed.mjs
import { performance } from 'node:perf_hooks';

import { startBroker } from './broker.mjs';
import { openTab, startBrowser } from './browser.mjs';
import { crowd } from './crowd.mjs';

const ROUNDS = 9;
const QUEUES = 100_000;
const CONNECTIONS = 10_000;
/** Queues in one document of definitions: the API takes bodies of 20 MB. */
const AT_ONCE = 20_000;

/** Prints the median of some rounds. @param {string} what @param {(round: number) => Promise<number>} measure in milliseconds */
async function report(what, measure) {
  const times = [];
  for (let round = 0; round < ROUNDS; round++) times.push(Math.round(await measure(round)));
  times.sort((one, other) => one - other);
  console.log(`${what}: ${times[ROUNDS >> 1]} ms (${times[0]} to ${times[ROUNDS - 1]})`);
}

/** @param {() => Promise<unknown>} work @returns {Promise<number>} milliseconds */
async function timed(work) {
  const since = performance.now();
  await work();
  return performance.now() - since;
}

/** From the request for the page to the frame that has the overview's numbers, with an empty cache. @param {import('puppeteer-core').Page} tab */
async function firstView(tab) {
  await tab.setCacheEnabled(false);
  await tab.evaluateOnNewDocument(() => {
    const observer = new window.MutationObserver(() => {
      if (!document.querySelector('#content table')) return;
      observer.disconnect();
      window.requestAnimationFrame(() => setTimeout(() => (document.body.dataset.seenAt = String(window.performance.now()))));
    });
    observer.observe(document, { childList: true, subtree: true });
  });
  for (const slowdown of [4, 2, 1]) {
    await tab.emulateCPUThrottling(slowdown);
    await report(`first view, processor slowed ${slowdown} times`, async () => {
      await tab.reload({ waitUntil: 'networkidle0' });
      return Number(await tab.evaluate(() => document.body.dataset.seenAt));
    });
  }
}

/** @param {Awaited<ReturnType<typeof openTab>>} page @param {string} what @param {number} count @param {(round: number) => string} nameOf part of one name */
async function list(page, what, count, nameOf) {
  await page.go(`#/${what}`);
  await page.sees(new Intl.NumberFormat('en-GB').format(count), '.total');
  const rows = () => page.tab.$eval('tbody', (body) => body.innerText);
  await report(`${count} ${what}, a jump of the scroll bar`, async (round) => {
    const before = await rows();
    return timed(async () => {
      await page.tab.$eval('.table', (table, part) => table.scrollTo(0, table.scrollHeight * part), (round + 1) / (ROUNDS + 1));
      for (let now = before; now === before || now.includes('…');) now = await rows();
    });
  });
  await report(`${count} ${what}, from the last key to what the filter finds`, async (round) => {
    await page.fill(`Filter ${what} by name`, nameOf(round));
    return timed(() => page.sees(nameOf(round), 'tbody'));
  });
}

const [broker, browser] = await Promise.all([startBroker(), startBrowser()]);
try {
  const page = await openTab(browser, broker.url);
  await page.logIn();
  await page.sees('Nodes');
  await firstView(page.tab);
  for (let first = 0; first < QUEUES; first += AT_ONCE) {
    const queue = (/** @type {unknown} */ _, /** @type {number} */ place) => ({ name: `q-${first + place}`, vhost: '/', durable: true });
    await broker.api('POST', 'definitions', { queues: Array.from({ length: AT_ONCE }, queue) });
  }
  const { listeners } = await broker.api('GET', 'overview');
  const clients = await crowd(listeners.find((/** @type {any} */ one) => one.protocol === 'amqp').port, CONNECTIONS);
  try {
    await list(page, 'queues', QUEUES, (round) => `q-${round + 1}4321`);
    await list(page, 'connections', CONNECTIONS, (round) => `:${clients.ports[round * 1000]}`);
  } finally {
    clients.close();
  }
} finally {
  await browser.close();
  await broker.stop();
}
