/**
 * Tables of any length: only the rows that are seen are in the page. Rows come from a list, or page by page from the API (`paged.js`).
 *
 * @typedef {Record<string, any>} Row
 * @typedef {object} Column
 * @property {string} label
 * @property {(row: Row) => import('./dom.js').Child} cell
 * @property {string} [sort] the field that decides about the order; without it the column cannot be sorted by
 * @property {number} [width] in rem; what has none shares what is left
 * @property {number} [from] narrowest table, in rem, in which the column is shown
 * @property {boolean} [isNumber]
 *
 * @typedef {object} Source
 * @property {number} total
 * @property {(place: number) => Row | undefined} row
 * @property {(first: number, last: number) => void} [want] is told what is seen
 *
 * @typedef {object} TableProps
 * @property {string} label what the table holds, for who cannot see it
 * @property {Column[]} columns
 * @property {Row[] | Source} rows
 * @property {(row: Row) => string} key
 * @property {string} empty what to say when there is nothing
 * @property {{by: string, isReverse: boolean}} [order]
 * @property {(order: {by: string, isReverse: boolean}) => void} [onorder] sorts elsewhere; without it the rows are sorted here
 * @property {boolean} [isTall] the table is what the page is about
 * @property {Choice} [choice] rows can be chosen
 *
 * @typedef {{chosen: Set<string>, change: () => void}} Choice
 */

import { draw, h } from './dom.js';
import { byName } from './format.js';

/** Rows above and below what is seen, for scrolling and for the keyboard. */
const MARGIN = 12;
/** Width in rem that columns have at least which share what is left. */
const LEAST = 9;
/** Rows that are drawn before the table knows how high it is. */
const AT_FIRST = 40;

/** @param {Row} row @param {string} path a field, or one within an object: `queue.name` */
export const field = (row, path) => path.split('.').reduce((/** @type {any} */ value, name) => value?.[name], row);

/** @param {any} one @param {any} other */
function compare(one, other) {
  if (typeof one === 'string' || typeof other === 'string') return byName(String(one ?? ''), String(other ?? ''));
  return Number(one ?? 0) - Number(other ?? 0);
}

/** @param {TableProps} props @returns {{element: HTMLElement, update: (props: TableProps) => void}} */
function Table(props) {
  const element = document.createElement('div');
  element.className = 'table';
  element.tabIndex = 0;
  element.setAttribute('role', 'region');
  const rem = parseFloat(getComputedStyle(document.documentElement).fontSize);
  const rowHeight = 2.125 * rem;
  let width = Infinity;
  /** How it is sorted here. @type {{by: string, isReverse: boolean} | undefined} */
  let order = props.order;
  /** @type {Row[] | Source | undefined} */
  let sortedFrom;
  let sortedBy = '';
  /** @type {Row[]} */
  let sorted = [];

  /** @returns {Source} */
  function source() {
    const { rows, onorder } = props;
    if (!Array.isArray(rows)) return rows;
    const by = onorder || !order ? '' : `${order.by} ${order.isReverse}`;
    if (sortedFrom !== rows || sortedBy !== by) {
      sorted = by && order ? sortedRows(rows, order) : rows;
      [sortedFrom, sortedBy] = [rows, by];
    }
    return { total: sorted.length, row: (place) => sorted[place] };
  }

  /** @param {string} by */
  function orderBy(by) {
    order = { by, isReverse: order?.by === by && !order.isReverse };
    if (props.onorder) props.onorder(order);
    else show();
  }

  function show() {
    const { label, columns, key, empty, choice } = props;
    const rows = source();
    element.setAttribute('aria-label', label);
    element.classList.toggle('tall', Boolean(props.isTall));
    const shown = columns.filter((column) => !column.from || width >= column.from * rem);
    // On a screen that is smaller the table is scrolled sideways.
    const least = shown.reduce((sum, column) => sum + (column.width ?? LEAST), choice ? 2.25 : 0);
    const seen = element.clientHeight ? Math.ceil(element.clientHeight / rowHeight) : AT_FIRST;
    const top = Math.floor(element.scrollTop / rowHeight);
    const first = Math.max(0, Math.min(top, rows.total - seen) - MARGIN);
    const last = Math.min(rows.total, top + seen + MARGIN);
    rows.want?.(first, last);
    const body = [];
    for (let place = first; place < last; place += 1) {
      const row = rows.row(place);
      const id = row ? key(row) : `\n${place}`;
      const cells = shown.map((column, number) =>
        h(
          number === 0 ? 'th' : 'td',
          { class: column.isNumber && 'number', scope: number === 0 && 'row' },
          row ? column.cell(row) : number === 0 && '…',
        ),
      );
      if (choice) cells.unshift(h('td', { class: 'choice' }, row && chooser(choice, id, row.name ?? id)));
      body.push(h('tr', { key: id, 'aria-rowindex': place + 2, class: choice?.chosen.has(id) && 'chosen' }, cells));
    }
    const span = shown.length + (choice ? 1 : 0);
    const space = (/** @type {string} */ id, /** @type {number} */ count) =>
      count > 0 &&
      h(
        'tr',
        { key: `\n${id}`, class: 'space', 'aria-hidden': 'true' },
        h('td', { colspan: span, style: { height: `${count * rowHeight}px` } }),
      );
    draw(
      element,
      h(
        'table',
        { 'aria-rowcount': rows.total + 1, style: { 'min-width': `${least}rem` } },
        h(
          'colgroup',
          null,
          choice && h('col', { style: { width: '2.25rem' } }),
          shown.map(({ width }) => h('col', { style: { width: width ? `${width}rem` : 'auto' } })),
        ),
        h(
          'thead',
          null,
          h('tr', null, choice && h('th', { class: 'choice' }, h('span', { class: 'unseen' }, 'Selected')), shown.map(head)),
        ),
        h('tbody', null, space('above', first), body, space('below', rows.total - last)),
      ),
      rows.total === 0 && h('p', { class: 'empty' }, empty),
    );
  }

  /** @param {Column} column */
  function head({ label, sort, isNumber }) {
    const isBy = sort !== undefined && order?.by === sort;
    const direction = isBy ? (order?.isReverse ? 'descending' : 'ascending') : undefined;
    return h(
      'th',
      { scope: 'col', class: isNumber && 'number', 'aria-sort': direction },
      sort ? h('button', { type: 'button', onclick: () => orderBy(sort) }, label) : label,
    );
  }

  let isDue = false;
  const soon = () => {
    if (isDue) return;
    isDue = true;
    requestAnimationFrame(() => {
      isDue = false;
      show();
    });
  };
  element.addEventListener('scroll', soon, { passive: true });
  element.addEventListener('keydown', walk);
  new ResizeObserver(([entry]) => {
    if (entry && entry.contentRect.width !== width) width = entry.contentRect.width;
    soon();
  }).observe(element);
  show();
  return {
    element,
    update: (next) => {
      if (next.order) order = next.order;
      props = next;
      show();
    },
  };
}

/** @param {TableProps} props */
export const table = (props) => h(Table, props);

/** @param {Row[]} rows @param {{by: string, isReverse: boolean}} order */
function sortedRows(rows, order) {
  const sorted = [...rows].sort((one, other) => compare(field(one, order.by), field(other, order.by)));
  return order.isReverse ? sorted.reverse() : sorted;
}

/** @param {Choice} choice @param {string} id @param {string} label */
function chooser({ chosen, change }, id, label) {
  return h('input', {
    type: 'checkbox',
    checked: chosen.has(id),
    'aria-label': `Select ${label}`,
    onchange: (/** @type {any} */ event) => {
      if (event.target.checked) chosen.add(id);
      else chosen.delete(id);
      change();
    },
  });
}

/** The arrows go from row to row. @param {KeyboardEvent} event */
function walk(event) {
  const step = event.key === 'ArrowDown' ? 'nextElementSibling' : event.key === 'ArrowUp' ? 'previousElementSibling' : null;
  const row = /** @type {HTMLElement} */ (event.target).closest('tbody tr');
  if (!step || !row || /** @type {HTMLElement} */ (event.target).matches('input:not([type=checkbox]), select, textarea')) return;
  const next = row[step]?.querySelector('a, button, input');
  if (next instanceof HTMLElement) {
    event.preventDefault();
    next.focus();
  }
}
