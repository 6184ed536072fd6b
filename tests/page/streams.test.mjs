// A stream on the page: read from anywhere and live, with who reads it over its own protocol.
import assert from 'node:assert/strict';
import { Buffer } from 'node:buffer';
import { after, afterEach, before, test } from 'node:test';

import { Offset, connect } from 'rabbitmq-stream-js-client';

import { startBroker, until } from './broker.mjs';
import { openTab, startBrowser } from './browser.mjs';

const MANY = 250;

/** @type {Awaited<ReturnType<typeof startBroker>>} */
let broker;
/** @type {import('puppeteer-core').Browser} */
let browser;
/** @type {Awaited<ReturnType<typeof openTab>>} */
let page;
/** @type {Awaited<ReturnType<typeof connect>>} */
let client;
/** @type {import('rabbitmq-stream-js-client').Publisher} */
let publisher;

before(async () => {
  const host = '127.0.0.1';
  [broker, browser] = await Promise.all([
    startBroker(`stream.listeners.tcp.1 = ${host}:0\nstream.advertised_host = ${host}`),
    startBrowser(),
  ]);
  const { listeners } = await broker.api('GET', 'overview');
  const { port } = listeners.find((/** @type {any} */ one) => one.protocol === 'stream');
  client = await connect({ hostname: host, port, username: 'guest', password: 'guest', vhost: '/' });
  await client.createStream({ stream: 'events', arguments: {} });
  publisher = await client.declarePublisher({ stream: 'events', publisherRef: 'shop' });
  await publish(0, MANY);
  page = await openTab(browser, `${broker.url}#/queues/%2F/events`);
  await page.logIn();
});

after(async () => {
  await client?.close();
  await browser?.close();
  await broker?.stop();
});

afterEach(async (context) => {
  const complaints = page.complaints.splice(0);
  // @ts-ignore: `passed` is younger than some types
  if (context.passed === false || complaints.length) console.log(`# picture: ${await page.picture(context.name)}`);
  assert.deepEqual(complaints, []);
});

/** Publishes `event N`, and waits until all can be read. @param {number} from @param {number} to */
async function publish(from, to) {
  for (let number = from; number < to; number += 1) await publisher.send(Buffer.from(`event ${number}`));
  await publisher.flush();
  await until('the events', async () => (await broker.api('GET', 'queues/%2F/events')).committed_offset === to - 1);
}

test('who_reads_a_stream_is_seen_with_how_far_it_is_behind', async () => {
  let got = 0;
  const consumer = await client.declareConsumer({ stream: 'events', offset: Offset.offset(200n), consumerRef: 'mailer' }, () => (got += 1));
  await until('the events of the reader', () => got === MANY - 200);
  await consumer.storeOffset(149n);
  await page.sees('subscription 0', '[aria-label=Consumers] tbody');
  await page.sees('249', '[aria-label=Consumers] tbody');
  await page.sees('mailer', '[aria-label="Stored offsets"] tbody');
  await page.sees('100', '[aria-label="Stored offsets"] tbody');
  await page.sees('shop', '[aria-label=Publishers] tbody');
  const link = await page.tab.waitForSelector('[aria-label=Consumers] a[href*="stream/connections"]');
  await link?.click();
  await page.sees('Connection', 'h1, title');
  await page.sees('events', '[aria-label=Consumers] tbody');
  await page.go('#/stream/connections');
  await page.sees('guest', 'tbody');
});

test('a_stream_is_read_from_any_offset_and_by_its_text', async () => {
  await page.go('#/queues/%2F/events?tab=messages');
  await page.sees(`event ${MANY - 1}`, 'tbody');
  await page.choose('select[name=start]', 'offset');
  await page.fill('Offset', '42');
  await page.click('Read');
  await page.sees('100 messages and more');
  const first = await page.tab.$eval('tbody tr:not(.space)', (row) => /** @type {HTMLElement} */ (row).innerText);
  assert.match(first, /event 42\b/);
  await page.click('Load more');
  await page.sees('200 messages and more');
  await page.choose('select[name=start]', 'first');
  await page.fill('Payload contains', '17');
  await page.click('Read');
  await page.sees('13 messages (250 examined)');
  await page.click('Read message 117');
  await page.sees('event 117', 'dialog pre');
  await page.click('Close');
});

test('new_messages_are_seen_as_they_come', async () => {
  await page.go('#/queues/%2F/events?tab=messages');
  await page.sees(`event ${MANY - 1}`, 'tbody');
  await page.click('Follow live');
  await publish(MANY, MANY + 1);
  await page.sees(`event ${MANY}`, 'tbody');
  await publish(MANY + 1, MANY + 3);
  await page.sees(`event ${MANY + 2}`, 'tbody');
  await page.click('Stop');
});

test('chosen_messages_are_copied_to_a_queue', async () => {
  await broker.api('PUT', 'queues/%2F/again', { durable: true });
  await page.go('#/queues/%2F/events?tab=messages&start=offset&offset=7');
  await page.click('Select 7', 'checkbox');
  await page.click('Copy …');
  await page.fill('Queue or routing key', 'again');
  await page.click('Preview');
  await page.click('Copy 1 message');
  await page.sees('1 message copied', '.notice');
  await until('the copy', async () => (await broker.api('GET', 'queues/%2F/again')).messages === 1);
});
