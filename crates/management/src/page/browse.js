/** Looks into a queue without taking anything: messages by text, key, header, reason or time, to read, choose, and do something with. */

import { Failure, ask, get, ifThere } from './api.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { bytes, count, many, time } from './format.js';
import { messageView } from './message.js';
import { actOn, progress } from './message_actions.js';
import { downloadButton, fetchMessage } from './message_download.js';
import { attempt, button, state } from './parts.js';
import { editAndResend } from './resend.js';
import { table } from './table.js';

/** @typedef {import('./screen.js').Screen} Screen */

/** Messages of one look. */
const MANY = 100;
/** Bytes of a payload in the list. */
const EXCERPT = 300;
/** Bytes of a payload in the dialog. Laying out more blocks the browser. */
const DISPLAY_LIMIT = 1_000_000;

/** Filters of the API, which the address has, too. */
const TIMES = ['after', 'before', 'due_after', 'due_before'];
const FILTERS = ['text', 'routing_key', 'exchange', 'message_id', 'correlation_id', 'header', 'reason', ...TIMES, 'state'];

/** Why messages were dead-lettered. @type {[string, string][]} */
const REASONS = [
  ['', 'any or none'],
  ['rejected', 'rejected'],
  ['expired', 'expired'],
  ['maxlen', 'length limit'],
  ['delivery_limit', 'delivery limit'],
];

/** What a browser's field for times holds, in the zone of the viewer. @param {string | undefined} text */
const toMs = (text) => (text ? new Date(text).getTime() : undefined);

/** What the address asks for, as the API wants it. @param {Screen} screen @returns {Record<string, any>} */
export function filterOf({ query }) {
  const names = FILTERS.filter((name) => query[name]);
  return Object.fromEntries(names.map((name) => [name, TIMES.includes(name) ? toMs(query[name]) : query[name]]));
}

/** @typedef {{of: string, rows: any[], next: number | string | null, examined: number, isLoading: boolean, problem: string, chosen: Set<string>, generation?: string, unreadable: number, actions: any[]}} Look */

/** @param {Screen} screen @param {{from?: number | string}} [options] from: goes on there */
export async function look(screen, { from } = {}) {
  const [vhost, name] = screen.parts;
  const of = JSON.stringify(filterOf(screen));
  const before = /** @type {Look | undefined} */ (screen.state.look);
  /** @type {Look} */
  const now = {
    of,
    rows: from === undefined ? [] : (before?.rows ?? []),
    next: null,
    examined: from === undefined ? 0 : (before?.examined ?? 0),
    isLoading: true,
    problem: '',
    chosen: before?.of === of ? before.chosen : new Set(),
    generation: before?.generation,
    unreadable: from === undefined ? 0 : (before?.unreadable ?? 0),
    actions: before?.actions ?? [],
  };
  screen.state.look = now;
  screen.draw();
  try {
    // A node of another version may only show messages.
    screen.state.mayAct ??= (await ifThere(get(['message-actions'], { examples: 'false' }, screen.signal))) !== null;
    const found = await get(
      [screen.state.collection ?? 'queues', vhost, name, 'messages'],
      { ...filterOf(screen), from, count: MANY, payload_bytes: EXCERPT },
      screen.signal,
    );
    // The sequence numbers of another generation belong to other messages.
    if (found.generation !== now.generation) [now.rows, now.chosen, now.generation] = [[], new Set(), found.generation];
    now.rows = [...now.rows, ...found.messages];
    now.unreadable += found.unreadable?.length ?? 0;
    now.next = found.next;
    now.examined += found.examined;
  } catch (error) {
    now.problem =
      error instanceof Failure && error.status === 404
        ? 'This node does not support browsing. Use Get messages below, which fetches and requeues messages.'
        : String(error instanceof Error ? error.message : error);
  }
  now.isLoading = false;
  if (screen.state.look === now) screen.draw();
}

/** Everything of one message. @param {Screen} screen @param {any} message */
async function read(screen, { sequence }) {
  await attempt(async () => {
    const message = await fetchMessage(screen, sequence, DISPLAY_LIMIT);
    const wantsEdit = await openDialog(
      `Message ${sequence}`,
      (close) => [
        h(
          'div',
          { class: 'message' },
          messageView(message, DISPLAY_LIMIT, () => fetchMessage(screen, sequence)),
        ),
        h(
          'p',
          { class: 'actions' },
          button('Close', () => close()),
          !message.truncated && button('Edit and resend …', () => close(true)),
        ),
      ],
      { isWide: true },
    );
    const [vhost = '', queue = ''] = screen.parts;
    if (wantsEdit && (await editAndResend(vhost, queue, message)) && !screen.state.isStream) await look(screen);
  }, '');
}

/** @param {any} message */
const lastReason = ({ properties }) => properties?.headers?.['x-death']?.[0]?.reason ?? properties?.headers?.['x-last-death-reason'];

/** @param {Screen} screen @returns {import('./table.js').Column[]} */
export const columns = (screen) => [
  {
    label: 'Message',
    width: 7,
    cell: (message) =>
      button(count(message.sequence), () => read(screen, message), { class: 'quiet', 'aria-label': `Read message ${message.sequence}` }),
  },
  { label: 'Enqueued', width: 13, from: 50, cell: (message) => time(message.timestamp) },
  { label: 'Exchange', width: 8, from: 64, cell: ({ exchange }) => exchange || '(default)' },
  { label: 'Routing key', width: 11, cell: ({ routing_key: key }) => h('span', { title: key }, key) },
  {
    label: 'Payload',
    cell: ({ payload, payload_encoding: encoding }) =>
      h('code', null, encoding === 'string' ? payload.slice(0, EXCERPT) : `base64 ${payload.slice(0, 60)}`),
  },
  { label: 'Size', width: 6, from: 40, isNumber: true, cell: (message) => bytes(message.payload_bytes) },
  {
    label: 'State',
    width: 9,
    from: 46,
    cell: (message) =>
      message.state === 'unacked' ? state('unacked', 'quiet') : (lastReason(message) ?? (message.redelivered ? 'redelivered' : 'ready')),
  },
];

/** @param {Screen} screen */
function filters(screen) {
  const { query } = screen;
  return form({
    label: 'Filter messages',
    isInline: true,
    action: 'Search',
    fields: [
      { name: 'text', label: 'Payload contains', value: query.text },
      { name: 'routing_key', label: 'Routing key', value: query.routing_key },
      { name: 'message_id', label: 'Message ID', value: query.message_id },
      { name: 'correlation_id', label: 'Correlation ID', value: query.correlation_id },
      { name: 'header', label: 'Header', value: query.header, placeholder: 'name or name:value' },
      { name: 'reason', label: 'Dead-letter reason', type: 'select', options: REASONS, value: query.reason ?? '' },
      { name: 'after', label: 'Enqueued after', type: 'datetime-local', value: query.after },
      { name: 'before', label: 'Enqueued before', type: 'datetime-local', value: query.before },
      {
        name: 'state',
        label: 'State',
        type: 'select',
        options: [
          ['', 'all'],
          ['ready', 'ready'],
          ['unacked', 'unacked'],
        ],
        value: query.state ?? '',
      },
    ],
    submit: async (values) => {
      screen.refine(values);
      await look(screen);
    },
  });
}

/** @param {Screen} screen */
export function browse(screen) {
  const found = /** @type {Look | undefined} */ (screen.state.look);
  if (!found || found.of !== JSON.stringify(filterOf(screen))) {
    queueMicrotask(() => look(screen));
    if (!found) return filters(screen);
  }
  const { rows, next, isLoading, problem, chosen, examined, generation, unreadable } = found;
  const isFiltered = Object.keys(filterOf(screen)).length > 0;
  const target = chosen.size ? { sequences: [...chosen].map(Number), generation } : { filter: filterOf(screen) };
  const whose = chosen.size ? many(chosen.size, 'selected message') : isFiltered ? 'all matching messages' : 'all messages';
  const { mayAct } = screen.state;
  const act = (/** @type {'move' | 'copy' | 'delete' | 'return'} */ action) => async () => {
    const started = await actOn(screen, action, target, whose);
    if (!started) return;
    chosen.clear();
    await progress(screen, started, () => look(screen));
  };
  return [
    filters(screen),
    problem
      ? h('p', { class: 'banner', role: 'alert' }, problem)
      : [
          h(
            'div',
            { class: 'head' },
            h(
              'p',
              { role: 'status' },
              isLoading
                ? 'Searching …'
                : `${many(rows.length, 'message')}${next === null ? '' : ' and more'}${isFiltered ? ` (${count(examined)} examined)` : ''}`,
            ),
            h(
              'div',
              { class: 'actions', role: 'group', 'aria-label': `For ${whose}` },
              h('small', null, `For ${whose}:`),
              mayAct && button('Return …', act('return'), { title: 'Return dead-lettered messages to their original queue' }),
              mayAct && button('Move …', act('move')),
              mayAct && button('Copy …', act('copy')),
              downloadButton(screen, { filter: filterOf(screen), chosen }),
              mayAct && button('Delete …', act('delete'), { class: 'danger' }),
            ),
          ),
          unreadable > 0 &&
            h(
              'p',
              { class: 'banner', role: 'alert' },
              `The list omits ${many(unreadable, 'message')} that the node cannot read. See Problems.`,
            ),
          running(screen, found),
          table({
            label: 'Messages',
            columns: columns(screen),
            rows,
            key: ({ sequence }) => String(sequence),
            isTall: true,
            empty: isLoading ? 'Searching …' : isFiltered ? 'No messages match the filter.' : 'The queue is empty.',
            choice: { chosen, change: () => screen.draw() },
          }),
          next !== null &&
            h(
              'p',
              { class: 'actions' },
              button('Load more', () => look(screen, { from: next }), { disabled: isLoading }),
            ),
        ],
  ];
}

/** What was begun and is not done. @param {Screen} screen @param {{actions: any[]}} look */
export function running(screen, { actions }) {
  return actions.map((action) => {
    const all = Math.max(1, action.matched);
    const failed = action.failed ?? [];
    return h(
      'div',
      { class: 'progress', key: action.id, role: 'group', 'aria-label': action.title },
      h('span', null, action.title),
      h('progress', { max: all, value: action.done, 'aria-label': action.title }),
      h(
        'span',
        null,
        `${count(action.done)} of ${count(action.matched)}`,
        failed.length > 0 && h('span', { class: 'error' }, `, ${many(failed.length, 'failure')}: ${failed[0].reason}`),
      ),
      action.state === 'running'
        ? button('Stop', () => attempt(() => ask('DELETE', ['message-actions', action.id]), 'Stopped'))
        : button('Close', () => (actions.splice(actions.indexOf(action), 1), screen.draw()), { class: 'quiet' }),
    );
  });
}
