/**
 * Lines over time, with a cursor that tells the values of a moment: by the pointer, or by the arrows.
 *
 * @typedef {[number, number | null]} Point milliseconds since 1970, and the value then; `null` if it is unknown
 * @typedef {{name: string, points: Point[]}} Line
 *
 * @typedef {object} ChartProps
 * @property {string} title
 * @property {Line[]} lines
 * @property {(value: any) => string} say formats a value
 * @property {number} span the period in seconds
 * @property {number | null} [absent] the value of a line without points; unknown by default
 */

import { draw, h } from './dom.js';
import { tick, time } from './format.js';

const HEIGHT = 132;
const BOTTOM = 18;
const TOP = 6;

/** The samples of something that only grows, as rates. @param {any} details `publish_details`, newest first @returns {Point[]} */
export function rates(details) {
  const samples = [...(details?.samples ?? [])].reverse();
  return samples.slice(1).map((now, place) => {
    const before = samples[place];
    if (now.sample === null || before.sample === null) return [now.timestamp, null];
    const seconds = (now.timestamp - before.timestamp) / 1000;
    return [now.timestamp, seconds > 0 ? Math.max(0, (now.sample - before.sample) / seconds) : 0];
  });
}

/** The samples as they are. @param {any} details @returns {Point[]} */
export const levels = (details) => [...(details?.samples ?? [])].reverse().map(({ timestamp, sample }) => [timestamp, sample]);

/** A round number that is not smaller. @param {number} value @param {boolean} isBytes round as people write bytes */
function roundUp(value, isBytes) {
  if (value <= 0) return isBytes ? 1024 : 1;
  const unit = isBytes ? 1024 ** Math.floor(Math.log2(value) / 10) : 1;
  const power = unit * 10 ** Math.floor(Math.log10(value / unit));
  return ([1, 2, 4, 5, 10].find((step) => step * power >= value) ?? 10.24) * power;
}

/** The SVG path of a line, with gaps at unknown values. @param {Point[]} points @param {(ms: number) => number} x @param {(value: number) => number} y */
function outline(points, x, y) {
  const steps = points.map(([ms, value], index) => {
    if (value === null) return '';
    const position = `${x(ms).toFixed(1)} ${y(value).toFixed(1)}`;
    // The short stroke makes a single sample between two gaps visible.
    return (points[index - 1]?.[1] ?? null) === null ? `M${position}h1` : `L${position}`;
  });
  return steps.join('');
}

/** @param {ChartProps} props */
function Chart(props) {
  const element = document.createElement('figure');
  element.className = 'chart';
  let width = 480;
  /** Which moment is looked at. @type {number | null} */
  let looked = null;

  const moments = () => props.lines.find(({ points }) => points.length)?.points ?? [];

  function show() {
    const { title, lines, say, span, absent = null } = props;
    const times = moments();
    const first = times[0]?.[0] ?? 0;
    const last = times.at(-1)?.[0] ?? 1;
    const top = roundUp(Math.max(0, ...lines.flatMap(({ points }) => points.map(([, value]) => value ?? 0))), say(1).includes('B'));
    const marks = [0, 0.5, 1].map((part) => say(top * part).replace('/s', ''));
    // As wide as the longest number at the side.
    const left = Math.max(...marks.map(({ length }) => length)) * 6.2 + 8;
    const x = (/** @type {number} */ ms) => left + ((ms - first) / Math.max(1, last - first)) * (width - left - 4);
    const y = (/** @type {number} */ value) => TOP + (1 - value / top) * (HEIGHT - TOP - BOTTOM);
    const at = looked === null ? null : Math.min(looked, times.length - 1);
    const moment = at === null ? undefined : times[at]?.[0];
    const ticks = width < 300 ? [0, 1] : [0, 0.5, 1];
    const valueOf = (/** @type {Point | undefined} */ point) => say(point ? point[1] : absent);
    const now = lines.map(({ name, points }) => `${name} ${valueOf(points.at(-1))}`).join(', ');
    draw(
      element,
      h('figcaption', null, h('strong', null, title), h('span', { class: 'moment' }, moment ? time(moment) : '')),
      h(
        'svg',
        {
          viewBox: `0 0 ${width} ${HEIGHT}`,
          height: HEIGHT,
          role: 'img',
          tabindex: 0,
          'aria-label': `${title}: ${now}. Use the arrow keys for earlier values.`,
          onpointermove: (/** @type {PointerEvent} */ event) => point(event, x),
          onpointerleave: () => look(null),
          onblur: () => look(null),
          onkeydown: step,
        },
        [0, 0.5, 1].map((part, place) => [
          h('line', { class: 'grid', x1: left, x2: width, y1: y(top * part), y2: y(top * part) }),
          h('text', { x: left - 6, y: y(top * part) + 4, 'text-anchor': 'end' }, marks[place]),
        ]),
        times.length > 1 &&
          ticks.map((part) =>
            h(
              'text',
              { x: x(first + (last - first) * part), y: HEIGHT - 3, 'text-anchor': part === 0 ? 'start' : part === 1 ? 'end' : 'middle' },
              tick(first + (last - first) * part, span),
            ),
          ),
        // The first one is the last, so that it is seen where others are the same.
        lines
          .map(({ points }, number) =>
            h('path', {
              key: number,
              class: `line line${number}`,
              d: outline(points, x, y),
            }),
          )
          .reverse(),
        moment !== undefined && h('line', { class: 'cursor', x1: x(moment), x2: x(moment), y1: TOP, y2: HEIGHT - BOTTOM }),
      ),
      h(
        'ul',
        { class: 'legend', 'aria-live': at === null ? 'off' : 'polite' },
        lines.map(({ name, points }, number) =>
          h(
            'li',
            null,
            h('i', { class: `line${number}`, 'aria-hidden': 'true' }),
            h('span', null, name),
            h('b', null, valueOf(at === null ? points.at(-1) : points[at])),
          ),
        ),
      ),
    );
  }

  /** @param {number | null} place */
  function look(place) {
    if (looked === place) return;
    looked = place;
    show();
  }

  /** @param {PointerEvent} event @param {(ms: number) => number} x */
  function point(event, x) {
    const box = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
    const at = ((event.clientX - box.left) / box.width) * width;
    const distances = moments().map(([ms]) => Math.abs(x(ms) - at));
    if (distances.length) look(distances.indexOf(Math.min(...distances)));
  }

  /** @param {KeyboardEvent} event */
  function step(event) {
    const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!by) return;
    event.preventDefault();
    const last = moments().length - 1;
    look(Math.max(0, Math.min(last, (looked ?? last + 1) + by)));
  }

  new ResizeObserver(([entry]) => {
    const wide = Math.round(entry?.contentRect.width ?? 0);
    if (wide && wide !== width) {
      width = wide;
      show();
    }
  }).observe(element);
  show();
  return {
    element,
    update: (/** @type {ChartProps} */ next) => {
      props = next;
      show();
    },
  };
}

/** @param {ChartProps} props */
export const chart = (props) => h(Chart, props);

// ---- spans --------------------------------------------------------------------------------------------------------------

/** How far back charts go, and how far apart their moments are, in seconds. @type {[string, string, number, number][]} */
const SPANS = [
  ['1m', 'Last minute', 60, 5],
  ['10m', 'Last 10 minutes', 600, 5],
  ['1h', 'Last hour', 3600, 60],
  ['8h', 'Last 8 hours', 28_800, 600],
  ['1d', 'Last day', 86_400, 600],
  ['1w', 'Last week', 604_800, 7200],
  ['1mo', 'Last month', 2_678_400, 7200],
];
/** How long the node keeps what was counted, in seconds. */
let kept = 600;

/** @param {any} overview which says how long @returns {void} */
export function learnSpans({ sample_retention_policies: policies = {} }) {
  kept = Math.max(kept, ...(policies.global ?? []));
}

const KEY = 'warrenmq.span';

/** @returns {[string, string, number, number]} */
function chosen() {
  const name = sessionStorage.getItem(KEY) ?? '10m';
  return SPANS.find(([key, , age]) => key === name && age <= kept) ?? /** @type {any} */ (SPANS[1]);
}

/** The chosen span in seconds. */
export const span = () => chosen()[2];

/** What to ask for so that answers have samples. @param {...string} kinds `lengths`, `msg_rates`, `data_rates`, `node_stats` */
export function samples(...kinds) {
  const [, , age, step] = chosen();
  return Object.fromEntries(
    kinds.flatMap((kind) => [
      [`${kind}_age`, age],
      [`${kind}_incr`, step],
    ]),
  );
}

/** Lets people choose the span. @param {() => void} onchange */
export function spanChooser(onchange) {
  const [key] = chosen();
  return h(
    'select',
    {
      'aria-label': 'Chart period',
      value: key,
      onchange: (/** @type {any} */ event) => {
        sessionStorage.setItem(KEY, event.target.value);
        onchange();
      },
    },
    SPANS.filter(([, , age]) => age <= kept).map(([name, label]) => h('option', { value: name, selected: name === key }, label)),
  );
}
