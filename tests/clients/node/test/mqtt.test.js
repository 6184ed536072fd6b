// MQTT through MQTT.js, against a node that has the MQTT plugins enabled.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { on, once } from 'node:events';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { after, before, test } from 'node:test';

import mqtt from 'mqtt';

const CONFIG = 'mqtt.listeners.tcp.1 = 127.0.0.1:0\nweb_mqtt.tcp.ip = 127.0.0.1\nweb_mqtt.tcp.port = 0\n';
const LIMIT = { timeout: 120_000 };
const directory = mkdtempSync(join(tmpdir(), 'mqtt-'));
const urls = {};
let node;

before(async () => {
  writeFileSync(join(directory, 'node.conf'), CONFIG);
  const files = ['--config', join(directory, 'node.conf'), '--data-dir', join(directory, 'data')];
  node = spawn(process.env.WARRENMQ_BIN ?? 'warrenmq', ['server', '--listen', '127.0.0.1:0', ...files], {
    env: { ...process.env, RABBITMQ_ENABLED_PLUGINS: 'rabbitmq_web_mqtt' },
    stdio: ['ignore', 'ignore', 'pipe'],
  });
  for await (const line of createInterface(node.stderr)) {
    const [, name, address] = line.match(/listener started: (MQTT.*) address=(\S+)/) ?? [];
    if (name === 'MQTT') urls.tcp = `mqtt://${address}`;
    if (name === 'MQTT over WebSocket') urls.websocket = `ws://${address}/ws`;
    if (urls.tcp && urls.websocket) break;
  }
  node.stderr.resume();
  assert.ok(urls.tcp && urls.websocket, 'the node has exited');
}, LIMIT);

after(async () => {
  if (node.kill('SIGKILL')) await once(node, 'exit');
  rmSync(directory, { recursive: true });
});

async function connect(context, url, options) {
  const client = await mqtt.connectAsync(url, { protocolVersion: 5, reconnectPeriod: 0, ...options });
  context.after(() => client.endAsync(true));
  return client;
}

for (const transport of ['tcp', 'websocket']) {
  test(`each QoS is delivered with its properties over ${transport}`, LIMIT, async (context) => {
    const client = await connect(context, urls[transport], { autoAssignTopicAlias: true });
    const messages = on(client, 'message');
    await client.subscribeAsync(`${transport}/#`, { qos: 2, properties: { subscriptionIdentifier: 7 } });
    for (const qos of [0, 1, 2]) {
      await client.publishAsync(`${transport}/t`, `m${qos}`, { qos, properties: { contentType: 'text/plain' } });
      const [topic, payload, packet] = (await messages.next()).value;
      assert.deepEqual([topic, `${payload}`, packet.qos], [`${transport}/t`, `m${qos}`, qos]);
      assert.deepEqual({ ...packet.properties }, { contentType: 'text/plain', subscriptionIdentifier: 7 });
    }
  });
}

test('the members of a shared subscription receive each message once', LIMIT, async (context) => {
  const received = [[], []];
  let finish;
  const finished = new Promise((resolve) => (finish = resolve));
  for (const own of received) {
    const member = await connect(context, urls.tcp);
    member.on('message', (_, payload) => {
      own.push(Number(payload));
      if (received.flat().length === 20) finish();
    });
    await member.subscribeAsync('$share/workers/jobs', { qos: 1 });
  }
  const publisher = await connect(context, urls.tcp, { protocolVersion: 4 });
  const numbers = [...Array(20).keys()];
  for (const number of numbers) await publisher.publishAsync('jobs', `${number}`, { qos: 1 });
  await finished;
  assert.deepEqual(received.flat().sort((a, b) => a - b), numbers);
  assert.ok(received.every((own) => own.length > 0));
});

test('a client learns that its session was taken over', LIMIT, async (context) => {
  const first = await connect(context, urls.tcp, { clientId: 'device' });
  const disconnected = once(first, 'disconnect');
  await connect(context, urls.websocket, { clientId: 'device' });
  assert.equal((await disconnected)[0].reasonCode, 0x8e);
});
