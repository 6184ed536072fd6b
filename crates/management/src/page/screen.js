/**
 * The page that is looked at: loads what it shows again and again, and draws it.
 *
 * @typedef {import('./dom.js').Child} Child
 * @typedef {import('./session.js').User} User
 *
 * @typedef {object} Page
 * @property {(screen: Screen) => string} title
 * @property {(screen: Screen) => Promise<any>} [load] what is shown
 * @property {(data: any, screen: Screen) => Child} view
 * @property {number} [every] milliseconds between two looks; 5000 if nothing is said
 */

import { Failure } from './api.js';
import { draw, h } from './dom.js';
import { time } from './format.js';
import { refine } from './router.js';

/** How often numbers are looked at, in milliseconds: as often as the node does. */
const EVERY = 5000;
/** How soon it tries again after no answer came, in milliseconds. */
const AGAIN = 2000;

export class Screen {
  /**
   * @param {Page} page
   * @param {string[]} parts the address, without the name of the page
   * @param {Record<string, string>} query what stands behind the question mark
   * @param {{user: User, vhost: string, vhosts: () => string[], status: () => import('./frame.js').ClusterStatus, element: HTMLElement}} around vhost: the chosen one, empty for all; vhosts: all that the user knows of
   */
  constructor(page, parts, query, { user, vhost, vhosts, status, element }) {
    this.page = page;
    this.parts = parts;
    this.query = query;
    this.user = user;
    this.vhost = vhost;
    this.vhosts = vhosts;
    this.status = status;
    this.element = element;
    /** What the page remembers as long as it is looked at. @type {Record<string, any>} */
    this.state = {};
    /** @type {any} */
    this.data = undefined;
    /** @type {unknown} */
    this.problem = null;
    this.answeredAt = 0;
    this.life = new AbortController();
    this.timer = 0;
    this.isLoading = false;
    /** Somebody wants to know again while it loads. */
    this.isAsked = false;
    document.addEventListener('visibilitychange', () => document.hidden || this.reload(), { signal: this.life.signal });
  }

  get signal() {
    return this.life.signal;
  }

  /** @param {string} tag */
  has(tag) {
    return this.user.tags.includes('administrator') || this.user.tags.includes(tag);
  }

  get isAdministrator() {
    return this.has('administrator');
  }

  get isMonitor() {
    return this.has('monitoring');
  }

  /** The part of the address, `undefined` for all virtual hosts. */
  get vhostPart() {
    return this.vhost || undefined;
  }

  async begin() {
    this.draw();
    await this.reload();
  }

  /** Loads everything again, at once. */
  async reload() {
    clearTimeout(this.timer);
    if (this.signal.aborted) return;
    if (this.isLoading) {
      this.isAsked = true;
      return;
    }
    this.isLoading = true;
    try {
      this.data = (await this.page.load?.(this)) ?? {};
      this.problem = null;
      this.answeredAt = Date.now();
    } catch (error) {
      if (!this.signal.aborted) this.problem = error;
    }
    this.isLoading = false;
    if (this.signal.aborted) return;
    this.draw();
    if (this.isAsked) {
      this.isAsked = false;
      await this.reload();
    } else if (!document.hidden) this.timer = window.setTimeout(() => this.reload(), this.problem ? AGAIN : (this.page.every ?? EVERY));
  }

  /** Tells that something could not be loaded. @param {unknown} error */
  fail(error) {
    this.problem = error;
    this.draw();
  }

  draw() {
    if (this.signal.aborted) return;
    draw(this.element, this.outage(), this.trouble(), this.content());
  }

  content() {
    if (this.data !== undefined && !(this.problem instanceof Failure && this.problem.status === 404))
      return this.page.view(this.data, this);
    return [h('h1', { tabindex: -1 }, this.page.title(this)), !this.problem && h('p', { class: 'empty' }, 'Loading …')];
  }

  /** The banner of every page while the metadata or a shard has no majority. */
  outage() {
    const { has_quorum: hasQuorum, serving_node: node, nodes, running_nodes: reachable } = this.status();
    if (hasQuorum !== false) return null;
    const reachesMost = 2 * (reachable ?? 0) > (nodes ?? 0);
    const headline = reachesMost ? `The metadata or some shards have no majority: node ${node}` : `Node ${node} has no majority: it`;
    return h(
      'p',
      { class: 'banner', role: 'alert', key: 'outage' },
      h('strong', null, `${headline} can reach ${reachable} of ${nodes} nodes.`),
      ' Its clients cannot use the durable queues of the affected shards, and its figures and lists can be incomplete. Start the stopped nodes or repair the network. ',
      h('a', { href: '#/problems' }, 'View problems'),
    );
  }

  trouble() {
    const { problem, data } = this;
    if (!problem) return null;
    let text = problem instanceof Error ? problem.message : String(problem);
    if (problem instanceof Failure && problem.status === 404) text = 'This object does not exist, or you do not have access to it.';
    else if (data !== undefined) text += `. Showing data from ${time(this.answeredAt)}; retrying automatically.`;
    return h('p', { class: 'banner', role: 'alert', key: 'trouble' }, text);
  }

  /** Changes what stands behind the question mark, and draws. @param {Record<string, any>} changes */
  refine(changes) {
    refine(changes);
    this.query = Object.fromEntries(Object.entries({ ...this.query, ...changes }).filter(([, value]) => value));
    this.draw();
  }

  /** Another part of the same page. @param {Record<string, string>} query */
  show(query) {
    this.query = query;
    this.draw();
    void this.reload();
  }

  end() {
    this.life.abort();
    clearTimeout(this.timer);
  }
}
