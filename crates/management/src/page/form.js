/**
 * Forms: fields by their description, and errors beside the button that caused them.
 *
 * @typedef {object} Field
 * @property {string} name
 * @property {string} label
 * @property {'text' | 'password' | 'number' | 'select' | 'checkbox' | 'textarea' | 'arguments' | 'file' | 'datetime-local'} [type]
 * @property {any} [value]
 * @property {(string | [string, string])[]} [options] values, or values with what is shown
 * @property {string} [help]
 * @property {boolean} [isRequired]
 * @property {string} [placeholder]
 * @property {Known[]} [known] names that arguments may have
 * @property {(text: string) => Promise<string[]>} [look] finds names to offer
 *
 * @typedef {{name: string, type?: 'text' | 'number' | 'boolean' | 'json', help: string}} Known
 *
 * @typedef {object} FormProps
 * @property {Field[]} fields
 * @property {string} action
 * @property {(values: any) => Promise<any>} submit
 * @property {() => void} [cancel]
 * @property {boolean} [isInline] fields in a row
 * @property {string} [label]
 */

import { draw, h } from './dom.js';
import { parseExact } from './json.js';
import { Suggesting } from './suggest.js';

let ids = 0;

/** What was typed stays while the page around it is drawn again. @param {FormProps} props */
function Form(props) {
  const element = document.createElement('form');
  const id = `form${(ids += 1)}`;
  element.className = props.isInline ? 'inline' : '';
  if (props.label) element.setAttribute('aria-label', props.label);
  let error = '';
  let isBusy = false;
  let latest = props;

  function show() {
    draw(
      element,
      latest.fields.map((field) => control(field, `${id}-${field.name}`)),
      h(
        'div',
        { class: 'actions' },
        h('button', { type: 'submit', class: 'main', disabled: isBusy }, latest.action),
        latest.cancel && h('button', { type: 'button', onclick: latest.cancel }, 'Cancel'),
      ),
      h('p', { class: 'error', role: 'alert' }, error),
    );
  }

  element.addEventListener('submit', async (event) => {
    event.preventDefault();
    if (isBusy) return;
    [isBusy, error] = [true, ''];
    show();
    try {
      await latest.submit(values(element, latest.fields, id));
    } catch (problem) {
      error = problem instanceof Error ? problem.message : String(problem);
    }
    isBusy = false;
    if (element.isConnected) show();
  });
  show();
  return {
    element,
    update: (/** @type {FormProps} */ next) => {
      latest = next;
      show();
    },
  };
}

/** @param {FormProps} props */
export const form = (props) => h(Form, props);

/** @param {Field} field @param {string} id */
function control(field, id) {
  const { name, label, type = 'text', value, options = [], help, isRequired, placeholder, look } = field;
  const common = { id, name, required: isRequired, 'aria-describedby': help && `${id}-help` };
  const note = help && h('small', { id: `${id}-help` }, help);
  if (type === 'checkbox') {
    return h(
      'div',
      { class: 'field check', key: name },
      h('input', { ...common, type, checked: Boolean(value) }),
      h('label', { for: id }, label),
      note,
    );
  }
  if (type === 'arguments') {
    return h(
      'fieldset',
      { class: 'field', key: name },
      h('legend', null, label),
      h(Arguments, { id, value, known: field.known ?? [] }),
      note,
    );
  }
  const plainText = { ...common, placeholder, autocomplete: type === 'password' ? 'new-password' : 'off', spellcheck: 'false' };
  let input;
  if (type === 'select') {
    input = h(
      'select',
      common,
      options.map((option) => {
        const [key, text] = Array.isArray(option) ? option : [option, option];
        return h('option', { value: key, selected: key === value }, text);
      }),
    );
  } else if (type === 'textarea') {
    input = h('textarea', { ...plainText, rows: 5, value });
  } else if (look) {
    input = h(Suggesting, { input: { ...plainText, type, value }, look });
  } else {
    input = h('input', {
      ...plainText,
      type,
      value,
      step: type === 'number' && 'any',
      accept: type === 'file' && '.json,application/json',
    });
  }
  return h('div', { class: 'field', key: name }, h('label', { for: id }, label), input, note);
}

/** What the fields hold. @param {HTMLFormElement} form @param {Field[]} fields @param {string} id */
function values(form, fields, id) {
  /** @type {Record<string, any>} */
  const all = {};
  for (const { name, label, type } of fields) {
    const input = /** @type {any} */ (form.elements.namedItem(name));
    if (type === 'arguments') all[name] = readArguments(form, `${id}-${name}`, label);
    else if (type === 'checkbox') all[name] = input.checked;
    else if (type === 'number') all[name] = input.value === '' ? undefined : Number(input.value);
    else if (type === 'file') all[name] = input.files[0];
    else all[name] = input.value;
  }
  return all;
}

// ---- arguments of queues, exchanges, bindings and policies ---------------------------------------------------------------

const TYPES = [
  ['text', 'text'],
  ['number', 'number'],
  ['boolean', 'boolean'],
  ['json', 'JSON'],
];

/** @param {any} value */
function typeOf(value) {
  if (typeof value === 'number') return 'number';
  if (typeof value === 'boolean') return 'boolean';
  return typeof value === 'string' ? 'text' : 'json';
}

/** Rows of name, value and type, with an empty one at the end. @param {{id: string, value?: Record<string, any>, known: Known[]}} props */
function Arguments({ id, value = {}, known }) {
  const element = document.createElement('div');
  element.id = id;
  element.className = 'arguments';
  let next = 0;
  const row = (/** @type {string} */ name, /** @type {any} */ held) => ({
    number: (next += 1),
    name,
    type: typeOf(held),
    text: typeof held === 'string' ? held : JSON.stringify(held),
  });
  const rows = Object.entries(value).map(([name, held]) => row(name, held));

  function show() {
    if (rows.at(-1)?.name !== '') rows.push(row('', ''));
    draw(
      element,
      rows.map((one, place) => {
        const help = known.find(({ name }) => name === one.name)?.help;
        return h(
          'div',
          { key: one.number, class: 'argument' },
          h('input', {
            'aria-label': 'Name',
            placeholder: 'name',
            list: `${id}-names`,
            value: one.name,
            spellcheck: 'false',
            oninput: (/** @type {any} */ event) => {
              one.name = event.target.value;
              one.type = known.find(({ name }) => name === one.name)?.type ?? one.type;
              show();
            },
          }),
          h('input', {
            'aria-label': 'Value',
            placeholder: 'value',
            value: one.text,
            spellcheck: 'false',
            oninput: (/** @type {any} */ event) => (one.text = event.target.value),
          }),
          h(
            'select',
            { 'aria-label': 'Type', value: one.type, onchange: (/** @type {any} */ event) => (one.type = event.target.value) },
            TYPES.map(([type, text]) => h('option', { value: type, selected: type === one.type }, text)),
          ),
          place < rows.length - 1 &&
            h(
              'button',
              {
                type: 'button',
                class: 'quiet',
                'aria-label': `Remove ${one.name}`,
                onclick: () => {
                  rows.splice(place, 1);
                  show();
                },
              },
              'Remove',
            ),
          help && h('small', null, help),
        );
      }),
      h(
        'datalist',
        { id: `${id}-names` },
        known.map(({ name, help }) => h('option', { value: name }, help)),
      ),
    );
  }
  show();
  held.set(element, () => rows);
  return { element, update: () => {} };
}

/** @type {WeakMap<Element, () => {name: string, type: string, text: string}[]>} */
const held = new WeakMap();

/** @param {HTMLFormElement} form @param {string} id @param {string} label */
function readArguments(form, id, label) {
  const rows = held.get(/** @type {Element} */ (form.querySelector(`#${CSS.escape(id)}`)))?.() ?? [];
  return Object.fromEntries(rows.filter(({ name }) => name).map(({ name, type, text }) => [name, parsed(type, text, `${label}: ${name}`)]));
}

/** @param {string} type @param {string} text @param {string} what */
function parsed(type, text, what) {
  if (type === 'text') return text;
  if (type === 'boolean') {
    if (text === 'true' || text === 'false') return text === 'true';
    throw new Error(`${what} must be true or false`);
  }
  if (type === 'number') {
    const number = Number(text);
    if (text.trim() !== '' && Number.isFinite(number)) return number;
    throw new Error(`${what} must be a number`);
  }
  try {
    return parseExact(text);
  } catch {
    throw new Error(`${what} must be JSON, such as ["a", "b"]`);
  }
}
