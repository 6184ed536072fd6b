/**
 * Draws what a function describes: `h` describes an element, `draw` makes a part of the page look like that and leaves alone what is so already.
 *
 * Texts become text nodes, never markup, so names and payloads may hold anything.
 *
 * @typedef {{tag: string | Widget, props: Record<string, any>, children: Described[]}} Element_
 * @typedef {string | Element_} Described
 * @typedef {string | number | null | undefined | false | Element_ | Child[]} Child
 *
 * A widget owns an element, and is told of new props.
 * @typedef {(props: any) => {element: HTMLElement, update: (props: any) => void}} Widget
 */

const SVG = 'http://www.w3.org/2000/svg';

/** What each node was drawn from. @type {WeakMap<Node, Described>} */
const drawn = new WeakMap();
/** @type {WeakMap<Node, ReturnType<Widget>>} */
const widgets = new WeakMap();

/**
 * Describes an element.
 * @param {string | Widget} tag
 * @param {Record<string, any> | null} [props] attributes; functions are listeners, `key` tells siblings apart
 * @param {...Child} children what is missing keeps its place, so that fields behind it are not made anew
 * @returns {Element_}
 */
export function h(tag, props, ...children) {
  return { tag, props: props ?? {}, children: flat(children) };
}

/** @param {Child[]} children @returns {Described[]} */
function flat(children) {
  return children.flatMap((child) => {
    if (Array.isArray(child)) return flat(child);
    if (child === null || child === undefined || child === false) return '';
    return typeof child === 'object' ? child : String(child);
  });
}

/**
 * Makes the content of an element look as described.
 * @param {Element} parent
 * @param {...Child} children
 */
export function draw(parent, ...children) {
  const focused = document.activeElement;
  fill(parent, flat(children));
  // Whoever was moved has lost the focus.
  if (focused instanceof HTMLElement && focused !== document.activeElement && focused.isConnected) {
    focused.focus({ preventScroll: true });
  }
}

/** @param {Described | undefined} described */
function keyOf(described) {
  return typeof described === 'object' ? described.props.key : undefined;
}

/** @param {Element} parent @param {Described[]} children */
function fill(parent, children) {
  const wanted = new Set(children.map(keyOf));
  /** @type {Map<any, Node>} */
  const keyed = new Map();
  for (const node of [...parent.childNodes]) {
    const key = keyOf(drawn.get(node));
    if (key === undefined) continue;
    if (wanted.has(key)) keyed.set(key, node);
    else node.remove();
  }
  /** @type {Node | null} */
  let place = parent.firstChild;
  for (const child of children) {
    const key = keyOf(child);
    const before = key !== undefined ? keyed.get(key) : keyOf(place ? drawn.get(place) : undefined) === undefined ? place : undefined;
    if (before && change(before, child)) {
      if (before === place) place = place.nextSibling;
      else parent.insertBefore(before, place);
      continue;
    }
    const node = make(child, parent);
    parent.insertBefore(node, place);
    if (before && before === place) {
      place = place.nextSibling;
      parent.removeChild(before);
    }
  }
  while (place) {
    const next = place.nextSibling;
    parent.removeChild(place);
    place = next;
  }
}

/** @param {Described} described @param {Element} parent @returns {Node} */
function make(described, parent) {
  /** @type {Node} */
  let node;
  if (typeof described === 'string') {
    node = document.createTextNode(described);
  } else if (typeof described.tag === 'function') {
    const widget = described.tag(described.props);
    node = widget.element;
    widgets.set(node, widget);
  } else {
    const isSvg = described.tag === 'svg' || (parent.namespaceURI === SVG && parent.tagName !== 'foreignObject');
    const element = isSvg ? document.createElementNS(SVG, described.tag) : document.createElement(described.tag);
    fill(element, described.children);
    setProps(element, {}, described.props);
    node = element;
  }
  drawn.set(node, described);
  return node;
}

/** Brings a node to what is described, if it is of that kind. @param {Node} node @param {Described} described @returns {boolean} */
function change(node, described) {
  const before = drawn.get(node);
  if (typeof described === 'string') {
    if (typeof before !== 'string') return false;
    if (before !== described) node.nodeValue = described;
  } else {
    if (typeof before !== 'object' || before.tag !== described.tag) return false;
    const widget = widgets.get(node);
    if (widget) {
      widget.update(described.props);
    } else if (node instanceof Element) {
      fill(node, described.children);
      setProps(node, before.props, described.props);
    }
  }
  drawn.set(node, described);
  return true;
}

/** @param {Element} element @param {Record<string, any>} before @param {Record<string, any>} after */
function setProps(element, before, after) {
  for (const name of new Set([...Object.keys(before), ...Object.keys(after)])) {
    const value = after[name];
    if (before[name] === value || name === 'key') continue;
    if (name.startsWith('on')) {
      if (value && typeof value !== 'function') throw new TypeError(`${name} is not a function`);
      /** @type {any} */ (element)[name] = value ?? null;
    } else if (name === 'value' || name === 'checked' || name === 'open') {
      // What somebody is typing stays: only a new value is set.
      /** @type {any} */ (element)[name] = value ?? (name === 'value' ? '' : false);
    } else if (name === 'style') {
      for (const [property, text] of Object.entries(value ?? {})) {
        /** @type {HTMLElement} */ (element).style.setProperty(property, text);
      }
    } else if (value === undefined || value === null || value === false) {
      element.removeAttribute(name);
    } else {
      element.setAttribute(name, value === true ? '' : String(value));
    }
  }
}
