/** The message browser of a delayed exchange. */

import { get } from './api.js';
import { columns, filterOf, look, running } from './browse.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { many, time } from './format.js';
import { messageView } from './message.js';
import { actOn, progress } from './message_actions.js';
import { attempt, button } from './parts.js';
import { table } from './table.js';

/** @typedef {import('./screen.js').Screen} Screen */

/** Bytes of a payload in the dialog. Laying out more blocks the browser. */
const DISPLAY_LIMIT = 1_000_000;
/** The columns that are the same as for a queue. */
const SHARED_COLUMNS = ['Routing key', 'Payload', 'Size'];

/**
 * Requests a listed message again with its whole payload. It has no sequence number, so its due time and properties identify it.
 * @param {Screen} screen @param {any} message
 */
async function fetchComplete({ parts: [vhost, name], signal }, message) {
  const { due, routing_key: key, properties, payload_bytes: size } = message;
  const query = { due_after: due, due_before: due + 1, routing_key: key, message_id: properties.message_id, payload_bytes: size };
  const isSame = (/** @type {any} */ other) =>
    other.payload_bytes === size &&
    JSON.stringify(other.properties) === JSON.stringify(properties) &&
    (other.payload_encoding !== message.payload_encoding || other.payload.startsWith(message.payload));
  let found, from;
  do {
    const page = await get(['exchanges', vhost, name, 'messages'], { ...query, from }, signal);
    for (const other of page.messages.filter(isSame)) {
      if (found && found.payload !== other.payload) throw new Error('Several messages have this due time and these properties.');
      found = other;
    }
    from = page.next;
  } while (from !== null);
  if (!found) throw new Error('The message has been routed, deleted or rescheduled.');
  return found;
}

/** @param {Screen} screen @param {any} listed */
async function read(screen, listed) {
  const complete = () => fetchComplete(screen, listed);
  const message = listed.truncated && listed.payload_bytes <= DISPLAY_LIMIT ? await complete().catch(() => listed) : listed;
  await openDialog(
    `Message due ${time(message.due)}`,
    (close) => [
      h('div', { class: 'message' }, messageView(message, DISPLAY_LIMIT, complete)),
      h(
        'p',
        { class: 'actions' },
        button('Close', () => close()),
      ),
    ],
    { isWide: true },
  );
}

/** @param {Screen} screen */
const filters = (screen) =>
  form({
    label: 'Filter messages',
    isInline: true,
    action: 'Search',
    fields: [
      { name: 'text', label: 'Payload contains', value: screen.query.text },
      { name: 'routing_key', label: 'Routing key', value: screen.query.routing_key },
      { name: 'message_id', label: 'Message ID', value: screen.query.message_id },
      { name: 'correlation_id', label: 'Correlation ID', value: screen.query.correlation_id },
      { name: 'header', label: 'Header', value: screen.query.header, placeholder: 'name or name:value' },
      { name: 'due_after', label: 'Due after', type: 'datetime-local', value: screen.query.due_after },
      { name: 'due_before', label: 'Due before', type: 'datetime-local', value: screen.query.due_before },
    ],
    submit: async (values) => {
      screen.refine(values);
      await look(screen);
    },
  });

/** @param {Screen} screen @param {'delete' | 'reschedule'} action @param {string} selection describes the messages */
async function act(screen, action, selection) {
  let delay;
  if (action === 'reschedule') {
    delay = await openDialog(`Reschedule ${selection}`, (close) =>
      form({
        fields: [{ name: 'delay', label: 'New delay (ms)', type: 'number', isRequired: true, help: '0 routes the messages now' }],
        action: 'Preview',
        cancel: () => close(),
        submit: async (values) => close(values.delay),
      }),
    );
    if (delay === undefined) return;
  }
  const started = await actOn(screen, action, { filter: filterOf(screen), delay }, selection);
  if (started) await progress(screen, started, () => look(screen));
}

/** @param {Screen} screen */
export function delayedMessages(screen) {
  screen.state.collection = 'exchanges';
  const found = /** @type {import('./browse.js').Look | undefined} */ (screen.state.look);
  if (found?.of !== JSON.stringify(filterOf(screen))) queueMicrotask(() => look(screen));
  if (!found) return filters(screen);
  const { rows, next, isLoading, problem } = found;
  if (problem) return [filters(screen), h('p', { class: 'banner', role: 'alert' }, problem)];
  const selection = Object.keys(filterOf(screen)).length > 0 ? 'all matching messages' : 'all messages';
  return [
    filters(screen),
    h(
      'div',
      { class: 'head' },
      h('p', { role: 'status' }, isLoading ? 'Searching …' : `${many(rows.length, 'message')}${next === null ? '' : ' and more'}`),
      h(
        'div',
        { class: 'actions', role: 'group', 'aria-label': `For ${selection}` },
        h('small', null, `For ${selection}:`),
        button('Reschedule …', () => act(screen, 'reschedule', selection)),
        button('Delete messages …', () => act(screen, 'delete', selection), { class: 'danger' }),
      ),
    ),
    running(screen, found),
    table({
      label: 'Delayed messages',
      columns: [
        {
          label: 'Due',
          sort: 'due',
          width: 14,
          cell: (message) => button(time(message.due), () => attempt(() => read(screen, message), ''), { class: 'quiet' }),
        },
        { label: 'Message ID', width: 11, from: 46, cell: ({ properties }) => properties.message_id },
        ...columns(screen).filter(({ label }) => SHARED_COLUMNS.includes(label)),
      ],
      rows: rows.map((message, index) => ({ ...message, index })),
      key: ({ index }) => String(index),
      empty: isLoading ? 'Searching …' : 'No messages were found.',
    }),
    next !== null &&
      h(
        'p',
        { class: 'actions' },
        button('Load more', () => look(screen, { from: next }), { disabled: isLoading }),
      ),
  ];
}
