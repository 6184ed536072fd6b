// STOMP.js in Chromium, against Web STOMP.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { fileURLToPath } from 'node:url';

import { startBroker } from './broker.mjs';
import { openTab, startBrowser } from './browser.mjs';

const LIBRARY = fileURLToPath(new URL('node_modules/@stomp/stompjs/bundles/stomp.umd.js', import.meta.url));

/** @type {Awaited<ReturnType<typeof startBroker>>} */
let broker;
/** @type {import('puppeteer-core').Browser} */
let browser;
/** @type {import('puppeteer-core').Page} */
let tab;

before(async () => {
  process.env.RABBITMQ_ENABLED_PLUGINS = 'rabbitmq_web_stomp';
  [broker, browser] = await Promise.all([startBroker('web_stomp.tcp.ip = 127.0.0.1\nweb_stomp.tcp.port = 0'), startBrowser()]);
  const { listeners } = await broker.api('GET', 'overview');
  const { port } = listeners.find((/** @type {any} */ one) => one.protocol === 'http/web-stomp');
  tab = await browser.newPage();
  await tab.setBypassCSP(true);
  await tab.goto(`${broker.url}api/`);
  await tab.addScriptTag({ path: LIBRARY });
  await tab.evaluate(async (brokerURL) => {
    const client = new globalThis.StompJs.Client({ brokerURL, connectHeaders: { login: 'guest', passcode: 'guest' }, reconnectDelay: 0 });
    await new Promise((onConnect, onWebSocketClose) => Object.assign(client, { onConnect, onWebSocketClose }).activate());
    globalThis.client = client;
  }, `ws://127.0.0.1:${port}/ws`);
});

after(async () => {
  await browser?.close();
  await broker?.stop();
});

test('text and binary bodies arrive unchanged', { timeout: 60_000 }, async () => {
  const received = await tab.evaluate(
    () =>
      new Promise((resolve) => {
        const { client } = globalThis;
        const messages = [];
        const onMessage = (message) => {
          message.ack();
          if (messages.push(message) === 2) resolve([client.webSocket.protocol, messages[0].body, [...messages[1].binaryBody]]);
        };
        client.subscribe('/topic/chat', onMessage, { ack: 'client' });
        client.publish({ destination: '/topic/chat', body: '5 €' });
        client.publish({ destination: '/topic/chat', binaryBody: new Uint8Array([0, 255, 10]) });
      }),
  );
  assert.deepEqual(received, ['v12.stomp', '5 €', [0, 255, 10]]);
});

test('the management UI lists the connection', async () => {
  const page = await openTab(browser, `${broker.url}#/connections`);
  await page.logIn();
  await page.sees('127.0.0.1', '#page');
  const [{ name }] = await broker.api('GET', 'connections');
  await page.go(`#/connections/${encodeURIComponent(name)}`);
  await page.sees('Web STOMP 1.2');
  assert.deepEqual(page.complaints, []);
});
