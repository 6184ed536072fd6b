// Browsing and downloading messages, in a real browser against a real broker.
import assert from 'node:assert/strict';
import { existsSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, afterEach, before, test } from 'node:test';

import { startBroker, until } from './broker.mjs';
import { openTab, startBrowser } from './browser.mjs';

/** JavaScript rounds this number to 1541815603606036500. */
const LARGE_ID = '1541815603606036482';
const DOWNLOAD = 'button::-p-text(Download)';

const downloads = mkdtempSync(join(tmpdir(), 'warrenmq-downloads-'));
/** @type {Awaited<ReturnType<typeof startBroker>>} */
let broker;
/** @type {import('puppeteer-core').Browser} */
let browser;
/** @type {Awaited<ReturnType<typeof openTab>>} */
let page;

before(async () => {
  [broker, browser] = await Promise.all([startBroker(), startBrowser()]);
  page = await openTab(browser, broker.url);
  await (await page.tab.createCDPSession()).send('Browser.setDownloadBehavior', { behavior: 'allow', downloadPath: downloads });
  await page.logIn();
  await page.sees('Overview', 'h1');
});

after(async () => {
  await browser?.close();
  await broker?.stop();
  rmSync(downloads, { recursive: true, force: true });
});

afterEach(() => assert.deepEqual(page.complaints.splice(0), []));

/** @param {string} name @param {any} [given] the queue's arguments */
const declare = (name, given = {}) => broker.api('PUT', `queues/%2F/${name}`, { durable: true, arguments: given });

/** @param {string} queue @param {string} payload @param {any} [properties] */
const publish = (queue, payload, properties = {}) =>
  broker.api('POST', 'exchanges/%2F/amq.default/publish', { routing_key: queue, payload, payload_encoding: 'string', properties });

/** @param {string} queue @param {string} status the text that shows that the messages are loaded */
async function browse(queue, status) {
  await page.go(`#/queues/%2F/${queue}?tab=messages`);
  await page.sees(queue, 'h1');
  await page.sees(status, '[role=status]');
}

/** Clicks a button, and returns the contents of the file that it saves. @param {string} button a selector @param {string} name */
async function download(button, name) {
  const file = join(downloads, name);
  // A search by accessible name takes seconds on a page with a large payload.
  await page.tab.locator(button).click();
  await until(name, () => existsSync(file) && readFileSync(file).length > 0);
  const contents = readFileSync(file, 'utf8');
  rmSync(file);
  return contents;
}

async function closeDialog() {
  await page.tab.keyboard.press('Escape');
  await page.tab.waitForSelector('dialog', { hidden: true });
}

test('a_queue_is_paused_and_updated_and_lists_its_message_groups', async () => {
  await declare('jobs', { 'x-message-group-by': 'header:tenant', 'x-max-length': 100 });
  await publish('jobs', 'first', { headers: { tenant: '<b>acme</b>' } });
  await publish('jobs', 'second');
  await page.go('#/queues/%2F/jobs');
  for (const text of ['2 groups by header:tenant', '<b>acme</b>', 'no key']) await page.sees(text);
  await page.click('Pause deliveries');
  await page.sees('paused', '.head');
  await page.picture('work-queue');
  await page.click('Resume deliveries');
  await page.sees('Pause deliveries');
  await page.click('Update …');
  await page.click('Remove x-max-length');
  await page.click('Update queue');
  const names = async () => Object.keys((await broker.api('GET', 'queues/%2F/jobs')).arguments).join();
  await until('the length limit is removed', async () => (await names()) === 'x-message-group-by,x-queue-type');
  await page.tab.waitForSelector('dialog', { hidden: true });
});

test('a_download_has_all_messages_of_several_pages', async () => {
  await declare('many');
  for (let batch = 0; batch < 21; batch += 1) await Promise.all(Array.from({ length: 50 }, (_, n) => publish('many', `${batch}.${n}`)));
  await browse('many', '100 messages and more');
  const lines = (await download(DOWNLOAD, 'many.jsonl')).trimEnd().split('\n');
  assert.equal(new Set(lines.map((line) => JSON.parse(line).payload)).size, 1050);
  assert.equal(lines.length, 1050);

  await page.click('Select 3', 'checkbox');
  await page.click('Select 1', 'checkbox');
  const selected = (await download(DOWNLOAD, 'many.jsonl')).trimEnd().split('\n');
  assert.deepEqual(
    selected.map((line) => JSON.parse(line).sequence),
    [1, 3],
  );
});

test('a_payload_above_the_display_limit_is_downloaded_completely', async () => {
  const payload = `${`${'text '.repeat(20)}\n`.repeat(10_000)}end`;
  await declare('large');
  await publish('large', payload);
  await browse('large', '1 message');
  assert.ok((await download(DOWNLOAD, 'message-0')) === payload, 'from the list');
  await page.click('Read message 0');
  await page.sees('only the beginning is shown', 'dialog small');
  assert.ok((await download('.message > button', 'message-0')) === payload, 'from the dialog');
  await closeDialog();
  await page.click('Get');
  assert.ok((await download('.message > button', 'message-got')) === payload, 'after Get messages');
});

test('large_integers_are_not_rounded', async () => {
  await declare('numbers');
  const message = {
    routing_key: 'numbers',
    payload: `{"order":${LARGE_ID}}`,
    payload_encoding: 'string',
    properties: { headers: { id: 0 } },
  };
  const body = JSON.stringify(message).replace('"id":0', `"id":${LARGE_ID}`);
  const headers = { authorization: `Basic ${btoa('guest:guest')}`, 'content-type': 'application/json' };
  await fetch(`${broker.url}api/exchanges/%2F/amq.default/publish`, { method: 'POST', headers, body });
  await publish('numbers', 'another');
  await browse('numbers', '2 messages');
  assert.ok((await download(DOWNLOAD, 'numbers.jsonl')).includes(`"id":${LARGE_ID}`));
  await page.click('Read message 0');
  await page.sees(`"order": ${LARGE_ID}`, 'dialog pre');
  await page.sees(LARGE_ID, 'dialog .nested');
  await closeDialog();
});

test('messages_are_filtered_by_message_id_and_correlation_id', async () => {
  await declare('ids');
  for (const number of [1, 2, 3]) await publish('ids', `body ${number}`, { message_id: `m${number}`, correlation_id: `c${number % 2}` });
  await browse('ids', '3 messages');
  await page.fill('Correlation ID', 'c1');
  await page.click('Search');
  await page.sees('2 messages (3 examined)');
  await page.fill('Message ID', 'm3');
  await page.click('Search');
  await page.sees('1 message (3 examined)');
  await page.sees('body 3', 'tbody');
});

test('x_death_is_a_table', async () => {
  await declare('dead');
  await declare('expiring', { 'x-message-ttl': 0, 'x-dead-letter-exchange': '', 'x-dead-letter-routing-key': 'dead' });
  await publish('expiring', 'late');
  await until('the dead-lettered message', async () => (await broker.api('GET', 'queues/%2F/dead/messages')).messages.length === 1);
  await browse('dead', '1 message');
  await page.click('Read message 0');
  await page.sees('expiring', 'dialog tbody');
  const cells = await page.tab.$$eval('dialog tbody tr > *', (all) => all.map((cell) => cell.textContent));
  assert.deepEqual(cells.slice(0, 5), ['expiring', 'expired', '1', '(default)', 'expiring']);
  assert.match(cells[5] ?? '', /20\d\d/);
  await closeDialog();
});

test('an_edited_dead_letter_is_sent_to_its_original_queue', async () => {
  await declare('parked');
  await declare('work', { 'x-dead-letter-exchange': '', 'x-dead-letter-routing-key': 'parked' });
  const properties = { delivery_mode: 2, correlation_id: '17', headers: { attempt: 3, tenant: 'a' } };
  await publish('work', 'wrong', { ...properties, user_id: 'guest' });
  await broker.api('POST', 'queues/%2F/work/get', { count: 1, ackmode: 'reject_requeue_false', encoding: 'auto' });
  const first = async (/** @type {string} */ queue) => (await broker.api('GET', `queues/%2F/${queue}/messages`)).messages[0];
  const { sequence } = await until('the dead letter', () => first('parked'));
  await browse('parked', '1 message');
  await page.click(`Read message ${sequence}`);
  await page.click('Edit and resend …');
  await page.tab.locator('dialog textarea').fill('corrected');
  await page.click('Publish copy');
  const copy = await until('the copy', () => first('work'));
  assert.deepEqual([copy.payload, copy.properties], ['corrected', properties]);
  assert.equal((await first('parked')).payload, 'wrong');
  await page.tab.waitForSelector('dialog', { hidden: true });
});
