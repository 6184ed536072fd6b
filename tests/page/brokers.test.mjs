// Messages from and to other brokers: federation and shovels, from their definition on the page to the message that arrives.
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

before(async () => {
  [broker, browser] = await Promise.all([startBroker(), startBrowser()]);
  // The other broker is a virtual host of the same node: links make no difference.
  await broker.api('PUT', 'vhosts/paris', {});
  for (const vhost of ['%2F', 'paris']) {
    await broker.api('PUT', `exchanges/${vhost}/orders`, { type: 'fanout', durable: true });
    await broker.api('PUT', `queues/${vhost}/all`, { durable: true });
  }
  await broker.api('POST', 'bindings/%2F/e/orders/q/all', { routing_key: '' });
  page = await openTab(browser, `${broker.url}#/federation`);
  await page.logIn();
});

after(async () => {
  await browser?.close();
  await broker?.stop();
});

afterEach(async (context) => {
  const complaints = page.complaints.splice(0);
  // @ts-ignore: `passed` is younger than some types
  if (context.passed === false || complaints.length) console.log(`# picture: ${await page.picture(context.name)}`);
  assert.deepEqual(complaints, []);
});

/** @param {string} vhost @param {string} exchange @param {string} [routing_key] */
const publish = (vhost, exchange, routing_key = '') =>
  broker.api('POST', `exchanges/${vhost}/${exchange}/publish`, {
    routing_key,
    payload: 'hello',
    payload_encoding: 'string',
    properties: {},
  });

/** @param {string} queue @param {number} count */
const has = (queue, count) =>
  until(`${count} messages in ${queue}`, async () => (await broker.api('GET', `queues/%2F/${queue}`)).messages === count);

test('an_upstream_and_a_policy_bring_messages_from_another_broker', async () => {
  await page.click('Add upstream …');
  await page.fill('Name', 'paris');
  await page.choose('dialog select[name=vhost]', '/');
  await page.fill('URI', 'amqp:///paris');
  await page.click('Add upstream');
  await page.sees('paris', '[aria-label=Upstreams] tbody');
  await page.go('#/policies');
  await page.click('Add policy …');
  await page.fill('Name', 'from-paris');
  await page.choose('dialog select[name=vhost]', '/');
  await page.fill('Pattern', '^orders$');
  await page.tab.locator('dialog input[aria-label=Name]').fill('federation-upstream');
  await page.tab.locator('dialog input[aria-label=Value]').fill('paris');
  await page.click('Add policy');
  await page.go('#/federation');
  await page.sees('running', '[aria-label=Links] tbody');
  await publish('paris', 'orders');
  await has('all', 1);
});

test('a_link_starts_again_and_ends_with_its_upstream', async () => {
  await page.go('#/federation-upstreams/%2F/paris');
  await page.sees('running', '[aria-label=Links] tbody');
  await page.click('Restart');
  await page.sees('Link restarted', '.notice');
  await page.sees('running', '[aria-label=Links] tbody');
  await page.click('Edit …');
  await page.fill('URI', 'amqp://anna:secret@127.0.0.1:1/paris');
  await page.click('Update upstream');
  await page.sees('error', '[aria-label=Links] tbody');
  assert.ok(!(await page.tab.evaluate(() => document.body.innerText)).includes('secret'), 'passwords are not for everybody who looks');
  await page.click('Delete …');
  await page.click('Delete upstream');
  await page.sees('Federation', 'h1');
  await page.sees('No federation links.');
  assert.deepEqual(await broker.api('GET', 'parameters/federation-upstream'), []);
});

test('a_shovel_is_changed_and_restarted', async () => {
  for (const name of ['old', 'new', 'newer']) await broker.api('PUT', `queues/%2F/${name}`, { durable: true });
  await publish('%2F', 'amq.default', 'old');
  await page.go('#/dynamic-shovels');
  await page.click('Add shovel …');
  await page.fill('Name', 'moving');
  await page.choose('dialog select[name=vhost]', '/');
  await page.tab.locator('dialog input[name=src-queue]').fill('old');
  await page.tab.locator('dialog input[name=dest-queue]').fill('new');
  await page.click('Add shovel');
  await page.sees('running', 'tbody');
  await has('new', 1);
  await page.click('moving', 'link');
  await page.click('Edit …');
  await page.tab.locator('dialog input[name=dest-queue]').fill('newer');
  await page.click('Update shovel');
  await page.sees('newer', '.nested');
  await publish('%2F', 'amq.default', 'old');
  await has('newer', 1);
  await page.click('Restart');
  await page.sees('moving restarted', '.notice');
  await page.sees('running', '.head');
  await publish('%2F', 'amq.default', 'old');
  await has('newer', 2);
  await page.click('Delete …');
  await page.click('Delete shovel');
  await page.sees('There are no shovels.');
});
