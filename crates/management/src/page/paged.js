/** A long listing of the API, of which only the pages that are seen are asked for, again and again. */

import { Failure, get } from './api.js';

/** Rows of a page. */
const SIZE = 100;
/** How long scrolling has to rest before its rows are asked for, in milliseconds. */
const REST = 30;
/** Pages that are remembered. */
const KEPT = 40;

export class LoadedMessage {
  /**
   * @param {() => (string | undefined)[]} parts where the listing is
   * @param {() => Record<string, any>} query filter, order and columns
   * @param {() => void} onchange called when there are other rows
   */
  constructor(parts, query, onchange) {
    this.parts = parts;
    this.query = query;
    this.onchange = onchange;
    this.total = 0;
    /** @type {Map<number, Record<string, any>[]>} */
    this.pages = new Map();
    /** The first and the last page that are seen. */
    this.seen = [0, 0];
    this.waiting = 0;
    /** Filter and order of the rows that are there. */
    this.of = '';
    /** Answers to older questions do not count. */
    this.round = 0;
    /** @type {Set<number>} */
    this.asked = new Set();
  }

  /** @param {number} place */
  row(place) {
    return this.pages.get(Math.floor(place / SIZE))?.[place % SIZE];
  }

  /** @param {number} first @param {number} last */
  want(first, last) {
    this.seen = [Math.floor(first / SIZE), Math.floor(Math.max(first, last - 1) / SIZE)];
    if (this.total === 0 || !this.missing().length) return;
    clearTimeout(this.waiting);
    this.waiting = window.setTimeout(() => this.fill(), REST);
  }

  /** Loads what is missing. What is seen does not wait for its neighbours: they are wanted when it has been drawn. */
  async fill() {
    const missing = this.missing();
    const seen = missing.filter((page) => this.places().includes(page));
    await Promise.allSettled((seen.length ? seen : missing).map((page) => this.load(page)));
    this.onchange();
  }

  places() {
    const [first = 0, last = 0] = this.seen;
    return Array.from({ length: last - first + 1 }, (_, step) => first + step);
  }

  /** What is seen and not there, and what is next to it: whoever scrolls on finds it there. */
  missing() {
    const [first = 0, last = 0] = this.seen;
    const end = Math.ceil(this.total / SIZE);
    const near = [...this.places(), last + 1, first - 1].filter((page) => page >= 0 && page < end);
    return near.filter((page) => !this.pages.has(page) && !this.asked.has(page));
  }

  /** Asks again for what is seen; from the beginning if filter or order are others now. @param {AbortSignal} [signal] */
  async refresh(signal) {
    const of = JSON.stringify([this.parts(), this.query()]);
    if (of === this.of) {
      await Promise.all(this.places().map((page) => this.load(page, signal)));
      return;
    }
    this.round += 1;
    this.asked.clear();
    const { round } = this;
    const answer = await this.fetch(0, signal);
    if (round !== this.round) return;
    this.of = of;
    this.total = answer.filtered_count;
    // The rows of before were there until now, so that nothing flickers while somebody types.
    this.pages = new Map([[0, answer.items]]);
    this.onchange();
  }

  /** @param {number} page @param {AbortSignal} [signal] */
  fetch(page, signal) {
    return get(this.parts(), { ...this.query(), page: page + 1, page_size: SIZE }, signal);
  }

  /** @param {number} page @param {AbortSignal} [signal] */
  async load(page, signal) {
    const { round } = this;
    this.asked.add(page);
    try {
      const answer = await this.fetch(page, signal);
      if (round !== this.round) return;
      this.total = answer.filtered_count;
      this.pages.delete(page);
      this.pages.set(page, answer.items);
      for (const old of this.pages.keys()) {
        if (this.pages.size > KEPT) this.pages.delete(old);
      }
    } catch (error) {
      // The list has become shorter meanwhile.
      if (!(error instanceof Failure && error.status === 400 && page > 0)) throw error;
      this.pages.delete(page);
      this.total = Math.min(this.total, page * SIZE);
    } finally {
      if (round === this.round) this.asked.delete(page);
    }
  }
}
