/** The messages of a stream: from any offset or time on, and live as they come. */

import { get } from './api.js';
import { columns, running } from './browse.js';
import { h } from './dom.js';
import { form } from './form.js';
import { count, many } from './format.js';
import { actOn, progress } from './message_actions.js';
import { downloadButton } from './message_download.js';
import { button } from './parts.js';
import { table } from './table.js';

/** @typedef {import('./screen.js').Screen} Screen */

/** Messages of one look, and how many are kept while it goes on. */
const MANY = 100;
const MOST = 2000;
/** Bytes of a payload in the list. */
const EXCERPT = 300;
/** How often it is looked for new ones, in milliseconds. */
const EVERY = 1000;

/** Where reading begins. @type {[string, string][]} */
const STARTS = [
  ['', 'newest'],
  ['first', 'oldest'],
  ['offset', 'offset'],
  ['time', 'time'],
];

const FILTERS = ['text', 'routing_key', 'message_id', 'correlation_id', 'header'];
/** What decides about the messages, and stands in the address. */
const CHOICES = ['start', 'offset', 'time', ...FILTERS];

/** @param {Screen} screen */
const filterOf = ({ query }) => Object.fromEntries(FILTERS.filter((name) => query[name]).map((name) => [name, query[name]]));

/** Where the API begins. @param {Screen} screen @returns {Record<string, any>} */
function beginning({ query: { start, offset, time } }) {
  if (start === 'first') return { from: 0 };
  if (start === 'offset') return { from: offset || 0 };
  if (start === 'time' && time) return { after: new Date(time).getTime() };
  return { from: -MANY };
}

/**
 * @typedef {object} Look
 * @property {string} of what was asked for
 * @property {any[]} rows
 * @property {number | null} next
 * @property {number} end
 * @property {number} first
 * @property {number} examined
 * @property {number} compressed
 * @property {boolean} isLoading
 * @property {string} problem
 * @property {Set<string>} chosen
 * @property {any[]} actions
 */

/** @param {Screen} screen */
const asked = ({ query }) => JSON.stringify(CHOICES.map((name) => query[name] ?? ''));

/** Asks for messages, and puts them behind those that are there. @param {Screen} screen @param {Look} look @param {Record<string, any>} from */
async function load(screen, look, from) {
  const [vhost, name] = screen.parts;
  look.isLoading = true;
  try {
    const found = await get(
      ['queues', vhost, name, 'messages'],
      { ...filterOf(screen), ...from, count: MANY, payload_bytes: EXCERPT },
      screen.signal,
    );
    look.rows = [...look.rows, ...found.messages].slice(-MOST);
    look.examined += found.examined;
    look.compressed += found.compressed;
    [look.next, look.end, look.first, look.problem] = [found.next, found.end, found.first, ''];
  } catch (error) {
    look.problem = error instanceof Error ? error.message : String(error);
  }
  look.isLoading = false;
  if (screen.state.look === look) screen.draw();
}

/** Begins anew. @param {Screen} screen */
async function begin(screen) {
  /** @type {Look} */
  const look = {
    of: asked(screen),
    rows: [],
    next: null,
    end: 0,
    first: 0,
    examined: 0,
    compressed: 0,
    isLoading: true,
    problem: '',
    chosen: new Set(),
    actions: screen.state.look?.actions ?? [],
  };
  screen.state.look = look;
  screen.draw();
  await load(screen, look, beginning(screen));
  await follow(screen, look);
}

/** Goes on with what comes, as long as somebody wants that. @param {Screen} screen @param {Look} look */
async function follow(screen, look) {
  clearTimeout(screen.state.following);
  const isWanted = () => screen.query.follow && screen.query.tab === 'messages' && screen.state.look === look && !screen.signal.aborted;
  if (!isWanted()) return;
  if (!document.hidden) await load(screen, look, { from: look.next ?? look.end });
  if (isWanted()) screen.state.following = setTimeout(() => follow(screen, look), look.next === null ? EVERY : 0);
}

/** @param {Screen} screen */
function choices(screen) {
  const { query } = screen;
  const { start = '' } = query;
  return form({
    label: 'Read messages',
    isInline: true,
    action: 'Read',
    fields: [
      { name: 'start', label: 'Start at', type: 'select', options: STARTS, value: start },
      { name: 'offset', label: 'Offset', type: 'number', value: query.offset },
      { name: 'time', label: 'Time', type: 'datetime-local', value: query.time },
      { name: 'text', label: 'Payload contains', value: query.text },
      { name: 'routing_key', label: 'Routing key', value: query.routing_key },
      { name: 'message_id', label: 'Message ID', value: query.message_id },
      { name: 'correlation_id', label: 'Correlation ID', value: query.correlation_id },
      { name: 'header', label: 'Header', value: query.header, placeholder: 'name or name:value' },
    ],
    submit: async (values) => {
      // Whoever writes an offset or a time means it.
      const meant = values.start || (values.offset !== undefined ? 'offset' : values.time ? 'time' : '');
      screen.refine({ ...values, start: meant, follow: meant === '' ? query.follow : '' });
      await begin(screen);
    },
  });
}

/** @param {Screen} screen */
export function replay(screen) {
  const found = /** @type {Look | undefined} */ (screen.state.look);
  if (!found || found.of !== asked(screen)) {
    queueMicrotask(() => begin(screen));
    if (!found) return choices(screen);
  }
  const { rows, next, isLoading, problem, chosen, examined, compressed } = found;
  const isFollowing = Boolean(screen.query.follow);
  const isFiltered = Object.keys(filterOf(screen)).length > 0;
  const isNewestFirst = !screen.query.start;
  const copy = async () => {
    const target = { sequences: [...chosen].map(Number) };
    const started = await actOn(screen, 'copy', target, many(chosen.size, 'selected message'));
    if (!started) return;
    chosen.clear();
    await progress(screen, started, async () => screen.draw());
  };
  const change = () => {
    screen.refine({ follow: isFollowing ? '' : '1' });
    void (isFollowing || found.next === null ? follow(screen, found) : (screen.refine({ start: '' }), begin(screen)));
  };
  const said = `${many(rows.length, 'message')}${next === null ? '' : ' and more'}${isFiltered ? ` (${count(examined)} examined)` : ''}`;
  return [
    choices(screen),
    problem && h('p', { class: 'banner', role: 'alert' }, problem),
    h(
      'div',
      { class: 'head' },
      // While it goes on nobody wants each number read out.
      h('p', { role: isFollowing ? undefined : 'status' }, isLoading && !rows.length ? 'Reading …' : said),
      h(
        'div',
        { class: 'actions' },
        button(isFollowing ? 'Stop' : 'Follow live', change, { 'aria-pressed': String(isFollowing) }),
        chosen.size > 0 && button('Copy …', copy),
        downloadButton(screen, { filter: filterOf(screen), chosen, from: rows[0]?.sequence ?? next ?? found.end }),
      ),
    ),
    running(screen, found),
    table({
      label: 'Messages',
      columns: columns(screen).filter(({ label }) => label !== 'State'),
      rows: isNewestFirst ? [...rows].reverse() : rows,
      key: ({ sequence }) => String(sequence),
      isTall: true,
      empty: isLoading ? 'Reading …' : isFiltered ? 'No messages match the filter.' : 'No messages.',
      choice: { chosen, change: () => screen.draw() },
    }),
    compressed > 0 &&
      h('p', null, h('small', null, `${many(compressed, 'message')} in compressed batches can be read only by stream protocol clients.`)),
    next !== null &&
      !isFollowing &&
      h(
        'p',
        { class: 'actions' },
        button('Load more', () => load(screen, found, { from: next }), { disabled: isLoading }),
      ),
  ];
}
