/** One queue: how it does, who takes from it, what is in it, and what can be done with it. */

import { ask, get, ifThere } from '../api.js';
import { bindForm, bindingsPanel } from '../bindings.js';
import { browse } from '../browse.js';
import { samples } from '../chart.js';
import { consumerTable } from '../consumers.js';
import { askFor, isSure } from '../dialog.js';
import { h } from '../dom.js';
import { counters, messageCharts, outlook } from '../flow.js';
import { bytes, count, many, rate } from '../format.js';
import { attempt, button, connectionLink, facts, figures, panel, shown, tabs, yes } from '../parts.js';
import { publishForm } from '../publish.js';
import { loadReaders, publisherPanel, readerPanel, storedPanel } from '../readers.js';
import { replay } from '../replay.js';
import { to } from '../router.js';
import { groupsPanel, loadGroups, workQueueActions } from '../work_queue.js';
import { takeForm } from '../take.js';
import { problemList } from './problems.js';
import { features, queueRate, queueState } from './queues.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** The explanation of each state in which a queue's figures are unknown. @type {Record<string, string>} */
const UNAVAILABLE = {
  minority: 'This queue is unavailable: this node cannot reach a majority of its replicas.',
  down: 'This queue is unavailable: it has no leader, or its owner node is down.',
  unknown: 'The leader of this queue did not respond.',
};

/** @param {Screen} screen */
async function load({ parts, signal, state }) {
  const [vhost, name] = parts;
  const ask = () => loadReaders(parts, signal);
  const [queue, bindings, readers, problems] = await Promise.all([
    get(['queues', vhost, name], samples('lengths', 'msg_rates'), signal),
    get(['queues', vhost, name, 'bindings'], {}, signal),
    state.isStream && ask(),
    ifThere(get(['problems'], { vhost, queue: name }, signal)),
  ]);
  queue.groups = await loadGroups(queue, signal);
  state.isStream = queue.type === 'stream';
  // A node of version 0.1.0 ignores the parameters and returns all problems.
  const isOwn = (/** @type {any} */ { object }) => object.type === 'queue' && object.vhost === vhost && object.name === name;
  return { queue, bindings, problems: problems?.filter(isOwn) ?? [], readers: readers || (state.isStream && (await ask())) };
}

/** @param {any} data @param {Screen} screen */
function view({ queue, bindings, problems, readers }, screen) {
  const { tab = 'queue' } = screen.query;
  const at = (/** @type {string} */ name) => to(['queues', ...screen.parts], { tab: name });
  return [
    h(
      'div',
      { class: 'head' },
      h('h1', { tabindex: -1 }, queue.name),
      queueState(queue),
      features(queue),
      h('div', { class: 'actions' }, workQueueActions(queue, screen), actions(queue, screen)),
    ),
    tabs(
      'Sections',
      [
        ['queue', 'Queue', at('')],
        ['messages', 'Messages', at('messages')],
        ['publish', 'Publish', at('publish')],
      ],
      tab,
    ),
    tab === 'messages'
      ? readers
        ? replay(screen)
        : [browse(screen), takeForm(screen, queue)]
      : tab === 'publish'
        ? panel('Publish to this queue', publishForm(queue.vhost, '', queue.name))
        : [problems.length > 0 && problemList(problems), about(queue, bindings, readers, screen)],
  ];
}

/** @param {any} queue @param {any[]} bindings @param {any} readers of a stream @param {Screen} screen */
function about(queue, bindings, readers, screen) {
  const stats = queue.state === 'running' ? queue.message_stats : null;
  return [
    UNAVAILABLE[queue.state] && h('p', { class: 'banner', key: 'unavailable' }, UNAVAILABLE[queue.state]),
    figures([
      ['ready', count(queue.messages_ready)],
      ['unacknowledged', count(queue.messages_unacknowledged)],
      ['in', rate(queueRate(queue, 'publish'))],
      ['out', rate(queueRate(queue, 'deliver_get'))],
      ['consumers', count(queue.consumers)],
      ['in messages', bytes(queue.message_bytes)],
      ...outlook(queue),
    ]),
    messageCharts(queue, stats, screen),
    queue.groups && groupsPanel(queue.groups),
    readers
      ? [
          readerPanel(readers.consumers, queue.consumer_details, { without: 'Stream' }),
          storedPanel(readers.tracking, queue.committed_offset),
          publisherPanel(readers.publishers, { without: 'Stream' }),
        ]
      : panel('Consumers', consumerTable(queue.consumer_details ?? [], { without: 'Queue' })),
    bindingsPanel(screen, 'Bindings to this queue', bindings, 'source'),
    panel('Bind this queue', bindForm(screen, queue.vhost, { queue: queue.name })),
    counters(stats),
    panel(
      'Details',
      facts([
        ['Virtual host', queue.vhost],
        ['Type', queue.type],
        ['Durable', yes(queue.durable)],
        ['Auto-delete', yes(queue.auto_delete)],
        ['Exclusive owner', queue.owner_pid_details?.name && connectionLink(queue.owner_pid_details.name)],
        ['Leader', queue.leader],
        ['Members', queue.members?.join(', ')],
        ['Online', queue.online?.join(', ')],
        ['Last offset', queue.committed_offset !== undefined && count(queue.committed_offset)],
        ['Segments', queue.segments !== undefined && count(queue.segments)],
        ['Memory', bytes(queue.memory)],
        ['Persistent messages', count(queue.messages_persistent)],
        ['Policy', queue.policy && h('a', { href: to(['policies', queue.vhost, queue.policy]) }, queue.policy)],
        [
          'Operator policy',
          queue.operator_policy && h('a', { href: to(['operator_policies', queue.vhost, queue.operator_policy]) }, queue.operator_policy),
        ],
        ['Arguments', shown(queue.arguments)],
        [
          'Effective policy definition',
          Object.keys(queue.effective_policy_definition ?? {}).length > 0 && shown(queue.effective_policy_definition),
        ],
      ]),
    ),
  ];
}

/** @param {any} queue @param {Screen} screen */
function actions({ vhost, name, type, messages = 0, consumers = 0 }, screen) {
  const purge = async () => {
    const text = `${messages === null ? 'All ready messages' : many(messages, 'message')} in ${name} will be deleted permanently. Unacknowledged messages are kept.`;
    if (await isSure({ title: 'Purge this queue?', text, action: 'Purge' }))
      await attempt(() => ask('DELETE', ['queues', vhost, name, 'contents']), `${name} purged`);
    await screen.reload();
  };
  const remove = async () => {
    const isDone = await askFor({
      title: `Delete ${name}?`,
      intro: `It has ${many(messages, 'message')} and ${many(consumers, 'consumer')}. The messages will be deleted permanently and the consumers cancelled.`,
      fields: [
        { name: 'unused', label: 'Only if it has no consumers', type: 'checkbox' },
        { name: 'empty', label: 'Only if it is empty', type: 'checkbox' },
      ],
      action: 'Delete queue',
      submit: ({ unused, empty }) =>
        ask('DELETE', ['queues', vhost, name], { query: { 'if-unused': unused || undefined, 'if-empty': empty || undefined } }),
    });
    if (isDone) location.hash = to(['queues']);
  };
  return [type !== 'stream' && button('Purge …', purge), button('Delete …', remove, { class: 'danger' })];
}

/** @type {import('../screen.js').Page} */
export const page = { title: ({ parts }) => parts[1] ?? 'Queue', load, view };
