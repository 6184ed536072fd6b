/** Downloads browsed messages with their complete payloads. */

import { ask } from './api.js';
import { count, many } from './format.js';
import { parseExact } from './json.js';
import { downloadPayload } from './message.js';
import { complain, say } from './notices.js';
import { button, download } from './parts.js';

/** @typedef {import('./screen.js').Screen} Screen */

/** Messages per request: the API's limit. The API also limits the size of a page. */
const PAGE_MESSAGES = 1000;
/** A value of `payload_bytes` that truncates nothing. */
const COMPLETE = Number.MAX_SAFE_INTEGER;

/** Requests a page of the queue's messages. @param {Screen} screen @param {Record<string, any>} query @param {AbortSignal} [signal] */
const fetchPage = ({ parts: [vhost, name] }, query, signal) =>
  ask('GET', ['queues', vhost, name, 'messages'], { query, signal, parse: parseExact });

/** Requests one message. @param {Screen} screen @param {number} sequence @param {number} [payloadLimit] in bytes */
export async function fetchMessage(screen, sequence, payloadLimit = COMPLETE) {
  const { messages } = await fetchPage(screen, { from: sequence, count: 1, payload_bytes: payloadLimit });
  if (messages[0]?.sequence !== sequence) throw new Error('The message is no longer in the queue.');
  return messages[0];
}

/**
 * @typedef {object} Selection
 * @property {Record<string, any>} filter
 * @property {Set<string>} chosen sequence numbers; empty for all messages that match the filter
 * @property {number} [from] the first sequence number, if none are chosen
 */

/**
 * Saves one message as its payload, and several as JSON Lines. A failed request saves nothing.
 * @param {Screen} screen
 * @param {Selection} selection
 * @param {{saved: number, cancel: AbortController}} progress
 * @returns {Promise<string>} a description of the result
 */
async function save(screen, { filter, chosen, from: first = 0 }, progress) {
  const sequences = [...chosen].map(Number).sort((one, other) => one - other);
  const selected = new Set(sequences);
  // The browser can move blobs to disk, unlike strings.
  const parts = [];
  /** @type {number | null} */
  let from = sequences[0] ?? first;
  let end = (sequences.at(-1) ?? Infinity) + 1;
  /** @type {any} */
  let last;
  let compressed = 0;
  while (from !== null && from < end) {
    const query = { ...filter, from, count: Math.min(PAGE_MESSAGES, end - from), payload_bytes: COMPLETE };
    const page = await fetchPage(screen, query, progress.cancel.signal);
    // Messages that arrive after the first request are excluded, so that the download ends.
    end = Math.min(end, page.end);
    const messages = page.messages.filter((/** @type {any} */ { sequence }) => (selected.size ? selected.has(sequence) : sequence < end));
    parts.push(new Blob(messages.map((/** @type {any} */ message) => `${JSON.stringify(message)}\n`)));
    last = messages.at(-1) ?? last;
    compressed += page.compressed ?? 0;
    progress.saved += messages.length;
    screen.draw();
    const { next } = page;
    from = next !== null && selected.size ? (sequences.find((sequence) => sequence >= next) ?? null) : next;
  }
  const { saved } = progress;
  if (saved === 1) downloadPayload(last);
  else if (saved > 1) download(`${screen.parts[1]?.replace(/[^\w.-]/g, '_')}.jsonl`, new Blob(parts, { type: 'application/x-ndjson' }));
  if (saved < selected.size)
    return `Downloaded ${count(saved)} of ${count(selected.size)} messages. The others are no longer in the queue.`;
  const skipped = compressed > 0 && !selected.size ? `. Skipped ${many(compressed, 'message')} in compressed batches.` : '';
  return `Downloaded ${many(saved, 'message')}${skipped}`;
}

/** A button that starts a download, or cancels the running one. @param {Screen} screen @param {Selection} selection */
export function downloadButton(screen, selection) {
  const { state } = screen;
  if (state.download) return button(`Cancel download (${count(state.download.saved)})`, () => state.download.cancel.abort());
  return button('Download', async () => {
    const progress = (state.download = { saved: 0, cancel: new AbortController() });
    screen.draw();
    try {
      say(await save(screen, selection, progress));
    } catch (error) {
      if (!progress.cancel.signal.aborted) complain(error);
    }
    state.download = undefined;
    screen.draw();
  });
}
