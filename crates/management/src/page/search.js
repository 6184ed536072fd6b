/** One field that finds everything: queues, exchanges, connections, users, and the pages themselves. `/` leads to it from anywhere. */

import { Failure, get } from './api.js';
import { draw, h } from './dom.js';
import { to, toExchange, toQueue } from './router.js';

/** How long typing has to rest, in milliseconds. */
const REST = 120;
const MOST = 20;

/** Where something is. @param {any} found */
function addressOf({ type, vhost, name }) {
  switch (type) {
    case 'queue':
      return toQueue(vhost, name);
    case 'exchange':
      return toExchange(vhost, name);
    case 'policy':
      return to(['policies', vhost, name]);
    case 'operator_policy':
      return to(['operator_policies', vhost, name]);
    case 'user':
    case 'vhost':
    case 'node':
    case 'connection':
    case 'channel':
      return to([`${type}s`, name]);
    default:
      return to([`${type}s`]);
  }
}

export function Search() {
  const element = document.createElement('div');
  element.className = 'search';
  let text = '';
  let said = '';
  /** @type {any[]} */
  let found = [];
  let chosen = 0;
  let isOpen = false;
  let resting = 0;
  let asking = new AbortController();

  function show() {
    const options = found.map((one, place) =>
      h(
        'li',
        { id: `found${place}`, role: 'option', 'aria-selected': String(place === chosen), onpointerdown: () => go(one) },
        h('small', null, one.type.replace('_', ' ')),
        h('span', null, one.name || '(default exchange)'),
        h('small', null, [one.vhost, one.detail].filter(Boolean).join(' · ')),
      ),
    );
    draw(
      element,
      h('input', {
        type: 'search',
        role: 'combobox',
        'aria-label': 'Search everything',
        'aria-expanded': String(isOpen),
        'aria-controls': 'found',
        'aria-autocomplete': 'list',
        'aria-activedescendant': isOpen && found.length > 0 && `found${chosen}`,
        placeholder: 'Search everything ( / )',
        autocomplete: 'off',
        spellcheck: 'false',
        oninput: (/** @type {any} */ event) => type(event.target.value),
        onkeydown: key,
        onfocus: () => type(text),
        onblur: () => open(false),
      }),
      h('ul', { id: 'found', role: 'listbox', 'aria-label': 'Search results', hidden: !isOpen || !found.length }, options),
      h('p', { class: 'said', role: 'status', hidden: !isOpen || !said }, said),
    );
  }

  /** @param {boolean} value */
  function open(value) {
    isOpen = value;
    show();
  }

  /** @param {string} typed */
  function type(typed) {
    text = typed;
    clearTimeout(resting);
    asking.abort();
    if (!text.trim()) {
      [found, said] = [[], ''];
      return open(false);
    }
    resting = window.setTimeout(look, REST);
  }

  async function look() {
    asking = new AbortController();
    const { signal } = asking;
    try {
      found = await get(['search'], { q: text.trim(), limit: MOST }, signal);
      said = found.length ? '' : 'No matches.';
    } catch (error) {
      if (signal.aborted) return;
      found = [];
      said =
        error instanceof Failure && error.status === 404
          ? 'This node does not support search. Use the filters of the lists.'
          : String(error instanceof Error ? error.message : error);
    }
    chosen = 0;
    open(element.contains(document.activeElement));
  }

  /** @param {any} one */
  function go(one) {
    if (!one) return;
    location.hash = addressOf(one);
    const input = element.querySelector('input');
    if (input) input.value = '';
    text = '';
    input?.blur();
  }

  /** @param {KeyboardEvent} event */
  function key(event) {
    const by = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (by && found.length) {
      event.preventDefault();
      chosen = (chosen + by + found.length) % found.length;
      show();
      element.querySelector('[aria-selected=true]')?.scrollIntoView({ block: 'nearest' });
    } else if (event.key === 'Enter') {
      go(found[chosen]);
    } else if (event.key === 'Escape') {
      open(false);
    }
  }

  document.addEventListener('keydown', (event) => {
    const isTyping = /** @type {HTMLElement} */ (event.target).closest('input, textarea, select, dialog');
    if (event.key !== '/' || isTyping || event.ctrlKey || event.metaKey || event.altKey || !element.isConnected) return;
    event.preventDefault();
    element.querySelector('input')?.focus();
  });
  show();
  return { element, update: () => {} };
}
