// The page beside an application at work. With PAGE_DOCS=75 it works for so many seconds, and the pictures of the documentation are taken.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { startBroker, until } from './broker.mjs';
import { openTab, startBrowser } from './browser.mjs';
import { openShop, work } from './scene.mjs';

const SECONDS = Number(process.env.PAGE_DOCS ?? 0);
const PICTURES = new URL('../../docs/pictures/', import.meta.url);

/** @type {Awaited<ReturnType<typeof startBroker>>} */
let broker;
/** @type {import('puppeteer-core').Browser} */
let browser;
/** @type {Awaited<ReturnType<typeof openTab>>} */
let page;

before(async () => {
  [broker, browser] = await Promise.all([startBroker(), startBrowser()]);
  await openShop(broker, 40);
  page = await openTab(browser, broker.url);
  await page.logIn();
  await page.sees('Overview', 'h1');
});

after(async () => {
  await browser?.close();
  await broker?.stop();
});

/** @param {string} name @param {number} height how much of the page is shown, in pixels */
async function document(name, height) {
  await page.tab.mouse.move(0, 0);
  const clip = { x: 0, y: 0, width: 1280, height };
  if (SECONDS)
    await page.tab.screenshot({
      clip,
      path: /** @type {`${string}.webp`} */ (new URL(`${name}.webp`, PICTURES).pathname),
      type: 'webp',
      quality: 80,
    });
}

test('the_ways_of_messages_and_dead_letters_are_drawn', async () => {
  await page.go('#/map');
  await page.sees('orders.refused', '.map');
  const arrows = await page.tab.$$eval('.arrow', (all) => all.map((one) => one.getAttribute('class')));
  assert.equal(arrows.filter((kind) => kind === 'arrow binding').length, 7);
  assert.equal(arrows.filter((kind) => kind === 'arrow dead').length, 3);
});

test('refused_orders_are_found_by_reason_and_sent_back', async () => {
  await page.go('#/queues/%2F/orders.refused?tab=messages');
  await page.sees('Åström', 'tbody');
  await page.fill('Payload contains', 'Miller');
  await page.choose('select[name=reason]', 'rejected');
  await page.click('Search');
  await page.sees('14 messages (40 examined)');
  await document('messages', 640);
  await page.click('Return …');
  await page.click('Return 14 messages');
  await page.sees('14 messages returned', '.notice');
  await until('the orders where they came from', async () => (await broker.api('GET', 'queues/%2F/orders.new')).messages === 14);
  assert.equal((await broker.api('GET', 'queues/%2F/orders.refused')).messages, 26);
});

test('chosen_messages_are_moved_to_a_queue', async () => {
  await page.go('#/queues/%2F/orders.refused?tab=messages');
  await page.sees('26 messages');
  // Those of the others went back.
  for (const sequence of [1, 2]) await page.click(`Select ${sequence}`, 'checkbox');
  await page.click('Move …');
  await page.fill('Queue or routing key', 'invoices');
  await page.click('Preview');
  await page.click('Move 2 messages');
  await page.sees('2 messages moved', '.notice');
  await until('the messages in their new queue', async () => (await broker.api('GET', 'queues/%2F/invoices')).messages === 2);
});

test('everything_is_found_from_one_field', async () => {
  await page.tab.keyboard.press('/');
  await page.tab.keyboard.type('refused');
  await page.sees('orders.refused', '.search [role=option]');
  await page.tab.keyboard.press('ArrowDown');
  await page.tab.keyboard.press('Enter');
  await page.tab.waitForFunction(() => /refused/.test(document.querySelector('h1')?.textContent ?? ''));
});

test('queues_that_nobody_reads_are_among_the_problems', async () => {
  await page.go('#/problems');
  await page.sees('orders.refused', '.problem');
  await page.sees('Next:', '.problem');
});

test('rates_of_clients_at_work_are_seen', async () => {
  const end = Date.now() + SECONDS * 1000;
  // The clients exit when the broker stops.
  for (const [queue, rate] of Object.entries({ 'orders.new': 90, mail: 35 })) void work(broker, queue, rate, 600);
  await page.go('#/');
  await page.choose('.spans select', '1m');
  // A rate needs two samples, and the broker samples less often on a busy machine.
  await page.tab.waitForFunction(() => /Publish\s*[1-9]/.test(document.body.innerText), { polling: 50, timeout: 150_000 });
  while (Date.now() < end) {
    await work(broker, 'statistics', 20 + Math.random() * 60, 4);
  }
  await document('overview', 640);
  await page.go('#/map');
  await page.sees('/s', '.thing');
  await document('paths', 445);
  assert.deepEqual(page.complaints, []);
});

test('a_shovel_is_added_and_seen_at_work', async () => {
  await page.go('#/shovels');
  await page.click('Add shovel …');
  await page.fill('Name', 'archive');
  await page.tab.locator('dialog input[name=src-queue]').fill('orders.refused');
  await page.tab.locator('dialog input[name=dest-queue]').fill('orders.archive');
  await page.click('Add shovel');
  await page.sees('running', 'tbody');
  await until('the orders in the archive', async () => (await broker.api('GET', 'queues/%2F/orders.archive')).messages === 24);
  await page.click('archive', 'link');
  await page.sees('Shovel archive', 'h1');
});
