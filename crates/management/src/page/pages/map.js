/** How exchanges, queues and dead-letter paths hang together, with what goes through them. */

import { get } from '../api.js';
import { h } from '../dom.js';
import { count, many, rate } from '../format.js';
import { arrange } from '../graph.js';
import { toExchange, toQueue } from '../router.js';

/** @typedef {import('../screen.js').Screen} Screen */
/** @typedef {{key: string, kind: 'exchange' | 'queue', name: string, row: any}} Thing */
/** @typedef {{from: string, to: string, kind: 'binding' | 'dead' | 'alternate', label: string}} Arrow */

/** Most queues that are drawn: more cannot be read. They are the busiest of so many. */
const MOST = 60;
const LOOKED_AT = 500;
/** How often bindings are asked for again, in milliseconds: there may be very many. */
const BINDINGS = 60_000;
/** Sizes in rem: a thing, and from one to the next. */
const [WIDTH, HEIGHT, STEP_X, STEP_Y] = [13, 2.9, 18, 3.6];

/** @param {Screen} screen */
async function load(screen) {
  const { state, query, signal } = screen;
  const vhost = screen.vhost || screen.vhosts()[0] || '/';
  const fields = 'name,arguments,effective_policy_definition,messages_ready,consumers,message_stats';
  const page = {
    page: 1,
    page_size: LOOKED_AT,
    name: query.name,
    sort: 'message_stats.publish_details.rate',
    sort_reverse: true,
    columns: fields,
  };
  if (!state.bindings || state.bindingsAt + BINDINGS < Date.now()) {
    state.bindings = get(['bindings', vhost], { columns: 'source,destination,destination_type,routing_key' }, signal);
    state.bindingsAt = Date.now();
  }
  try {
    const [queues, exchanges, bindings] = await Promise.all([
      get(['queues', vhost], page, signal),
      get(['exchanges', vhost], { columns: 'name,type,arguments,message_stats' }, signal),
      state.bindings,
    ]);
    return { vhost, queues, exchanges, bindings };
  } catch (error) {
    state.bindings = undefined;
    throw error;
  }
}

/** What is drawn: things that are connected with others. @param {any} data @returns {{things: Thing[], arrows: Arrow[]}} */
function connected({ queues, exchanges, bindings }) {
  /** @type {Map<string, Thing>} */
  const things = new Map();
  for (const row of exchanges) things.set(`e ${row.name}`, { key: `e ${row.name}`, kind: 'exchange', name: row.name, row });
  for (const row of queues.items) things.set(`q ${row.name}`, { key: `q ${row.name}`, kind: 'queue', name: row.name, row });
  /** @type {Map<string, Arrow>} */
  const arrows = new Map();
  const add = (/** @type {string} */ from, /** @type {string} */ to, /** @type {Arrow['kind']} */ kind, /** @type {string} */ label) => {
    if (!things.has(from) || !things.has(to)) return;
    const known = arrows.get(`${from}\n${to}`);
    if (known) known.label += `, ${label}`;
    else arrows.set(`${from}\n${to}`, { from, to, kind, label });
  };
  for (const one of bindings) {
    if (one.source !== '')
      add(`e ${one.source}`, `${one.destination_type === 'queue' ? 'q' : 'e'} ${one.destination}`, 'binding', one.routing_key || 'all');
  }
  for (const { name, arguments: given = {}, effective_policy_definition: policy = {} } of queues.items) {
    const exchange = given['x-dead-letter-exchange'] ?? policy['dead-letter-exchange'];
    const key = given['x-dead-letter-routing-key'] ?? policy['dead-letter-routing-key'] ?? name;
    // The default exchange leads straight into the queue that the key names.
    if (exchange !== undefined) add(`q ${name}`, exchange === '' ? `q ${key}` : `e ${exchange}`, 'dead', `dead-lettered with key ${key}`);
  }
  for (const { name, arguments: given = {} } of exchanges) {
    if (given['alternate-exchange'] !== undefined) add(`e ${name}`, `e ${given['alternate-exchange']}`, 'alternate', 'unroutable messages');
  }
  const used = new Set([...arrows.values()].flatMap(({ from, to }) => [from, to]));
  const drawn = [...things.values()].filter(({ key }) => used.has(key));
  const queuesDrawn = drawn.filter(({ kind }) => kind === 'queue').slice(0, MOST);
  const keys = new Set([...drawn.filter(({ kind }) => kind === 'exchange'), ...queuesDrawn].map(({ key }) => key));
  return {
    things: drawn.filter(({ key }) => keys.has(key)),
    arrows: [...arrows.values()].filter(({ from, to }) => keys.has(from) && keys.has(to)),
  };
}

/** @param {Thing} thing @param {string} vhost @param {{x: number, y: number}} place @param {Arrow[]} arrows @param {Screen} screen */
function box({ key, kind, name, row }, vhost, place, arrows, screen) {
  const stats = row.message_stats ?? {};
  const flow = kind === 'queue' ? (stats.publish_details?.rate ?? 0) : (stats.publish_in_details?.rate ?? 0);
  const waits = kind === 'queue' && row.messages_ready > 0;
  const leads = arrows.filter(({ from }) => from === key).map(({ to, label }) => `to ${to.slice(2)} (${label})`);
  return h(
    'li',
    { key, style: { left: `${place.x * STEP_X}rem`, top: `${place.y * STEP_Y}rem`, width: `${WIDTH}rem`, height: `${HEIGHT}rem` } },
    h(
      'a',
      {
        class: `thing ${kind}${waits && !row.consumers ? ' waits' : ''}`,
        href: kind === 'queue' ? toQueue(vhost, name) : toExchange(vhost, name),
        title: [name, ...leads].join('\n'),
        onpointerenter: () => point(screen, key),
        onpointerleave: () => point(screen, ''),
        onfocus: () => point(screen, key),
        onblur: () => point(screen, ''),
      },
      h('b', null, name),
      h('span', null, kind === 'queue' ? `${count(row.messages_ready)} ready` : row.type, flow > 0 && ` · ${rate(flow)}`),
      h('span', { class: 'unseen' }, `${kind}, ${leads.join(', ')}`),
    ),
  );
}

/** Arrows of what is pointed at stand out. @param {Screen} screen @param {string} key */
function point(screen, key) {
  screen.state.pointed = key;
  screen.draw();
}

/** @param {Arrow} arrow @param {Map<string, {x: number, y: number}>} places @param {string} pointed */
function curve({ from, to, kind, label }, places, pointed) {
  const [one, other] = [places.get(from), places.get(to)];
  if (!one || !other) return null;
  const middle = HEIGHT / 2;
  const [x1, y1, x2, y2] = [one.x * STEP_X + WIDTH, one.y * STEP_Y + middle, other.x * STEP_X, other.y * STEP_Y + middle];
  const isBack = x2 <= x1;
  const bend = isBack ? 4 : (x2 - x1) / 2;
  const isNear = pointed === from || pointed === to;
  return [
    h('path', {
      key: `${from}\n${to}`,
      class: `arrow ${kind}${isNear ? ' near' : ''}`,
      d: `M${x1} ${y1}C${x1 + bend} ${y1} ${x2 - bend} ${y2} ${x2 - 0.35} ${y2}`,
      'marker-end': 'url(#head)',
    }),
    isNear &&
      h(
        'text',
        { key: `${from}\n${to}\nlabel`, x: x2 - 0.8, y: y2 - 0.35, 'text-anchor': 'end' },
        label.length > 32 ? `${label.slice(0, 31)}…` : label,
      ),
  ];
}

/** @param {any} data @param {Screen} screen */
function view(data, screen) {
  const { vhost, queues } = data;
  const { things, arrows } = connected(data);
  const shape = JSON.stringify([things.map(({ key }) => key), arrows]);
  if (screen.state.shape !== shape) {
    screen.state.shape = shape;
    screen.state.places = arrange(things, arrows);
  }
  /** @type {Map<string, {x: number, y: number}>} */
  const places = screen.state.places;
  const all = [...places.values()];
  const width = Math.max(0, ...all.map(({ x }) => x)) * STEP_X + WIDTH;
  const height = Math.max(0, ...all.map(({ y }) => y)) * STEP_Y + HEIGHT;
  const drawn = things.filter(({ kind }) => kind === 'queue').length;
  const find = (/** @type {any} */ event) => {
    screen.refine({ name: event.target.value });
    void screen.reload();
  };
  return [
    h('div', { class: 'head' }, h('h1', { tabindex: -1 }, 'Topology'), h('span', { class: 'total' }, `of virtual host ${vhost}`)),
    h(
      'div',
      { class: 'filters' },
      h('input', {
        type: 'search',
        'aria-label': 'Filter queues by name',
        placeholder: 'Part of a queue name',
        value: screen.query.name ?? '',
        oninput: find,
      }),
      h('small', null, 'Solid lines are bindings. Dashed lines lead to dead letter exchanges and alternate exchanges.'),
    ),
    things.length === 0
      ? h('p', { class: 'empty' }, 'No bindings. These queues are reachable only through the default exchange.')
      : h(
          'div',
          { class: 'map', tabindex: 0, role: 'region', 'aria-label': 'Exchanges and queues' },
          h(
            'div',
            { style: { width: `${width}rem`, height: `${height}rem` } },
            h(
              'svg',
              { viewBox: `0 0 ${width} ${height}`, 'aria-hidden': 'true' },
              h(
                'defs',
                null,
                h(
                  'marker',
                  { id: 'head', viewBox: '0 0 6 6', refX: 5, refY: 3, markerWidth: 6, markerHeight: 6, orient: 'auto' },
                  h('path', { d: 'M0 0L6 3L0 6z' }),
                ),
              ),
              arrows.map((arrow) => curve(arrow, places, screen.state.pointed ?? '')),
            ),
            h(
              'ul',
              null,
              things.map((thing) => box(thing, vhost, places.get(thing.key) ?? { x: 0, y: 0 }, arrows, screen)),
            ),
          ),
        ),
    h(
      'p',
      null,
      h(
        'small',
        null,
        drawn < queues.filtered_count &&
          `${many(drawn, 'queue')} of ${count(queues.filtered_count)} shown: the busiest with a binding or a dead letter exchange. `,
      ),
    ),
  ];
}

/** @type {import('../screen.js').Page} */
export const page = { title: () => 'Topology', load, view };
