// Delayed messages and the storage limit, in a real browser against a real broker.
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

before(async () => {
  [broker, browser] = await Promise.all([startBroker(), startBrowser()]);
  page = await openTab(browser, broker.url);
  await page.logIn();
  await page.sees('Overview', 'h1');
});

after(async () => {
  await browser?.close();
  await broker?.stop();
});

afterEach(() => assert.deepEqual(page.complaints.splice(0), []));

test('delayed messages are read, rescheduled and deleted on the page of their exchange', async () => {
  await broker.api('PUT', 'exchanges/%2F/later', { type: 'x-delayed-message', arguments: { 'x-delayed-type': 'fanout' } });
  for (const id of ['a', 'b', 'c']) {
    const properties = { message_id: id, headers: { 'x-delay': 3_600_000 } };
    const payload = `${'<b>'.repeat(200)} end of ${id}`;
    await broker.api('POST', 'exchanges/%2F/later/publish', { routing_key: 'k', payload, payload_encoding: 'string', properties });
  }
  await page.go('#/exchanges/%2F/later?message_id=b');
  await page.sees('1 message', '[role=status]');
  await page.tab.locator('[aria-label="Delayed messages"] button.quiet').click();
  await page.sees('<b> end of b', 'dialog');
  await page.click('Close');
  await page.click('Reschedule …');
  await page.tab.locator('dialog input').fill('0');
  await page.click('Preview');
  await page.click('Reschedule 1 message');
  await page.sees('1 message rescheduled');

  await page.go('#/exchanges/%2F/later');
  await page.sees('2 messages', '[role=status]');
  await page.click('Delete messages …');
  await page.click('Delete 2 messages');
  await page.sees('No messages were found.');
});

test('the usage is shown beside the storage limit', async () => {
  await broker.api('PUT', 'vhosts/full', {});
  await broker.api('PUT', 'vhost-limits/full/max-storage-bytes', { value: 0 });
  for (const [address, title] of Object.entries({ '#/limits': 'Limits', '#/vhosts/full': 'Virtual host full' })) {
    await page.go(address);
    await page.sees(title, 'h1');
    await page.sees('0 B used');
    await page.sees('publishers blocked');
  }
});
