/** One node: memory, disk, files, and what it was started with. */

import { get } from '../api.js';
import { chart, levels, rates, samples, span, spanChooser } from '../chart.js';
import { h } from '../dom.js';
import { byteRate, bytes, count, nodeVersion } from '../format.js';
import { facts, figures, panel } from '../parts.js';
import { nodeState, uptime } from './overview.js';

/** @typedef {import('../screen.js').Screen} Screen */

/** @param {any} node @param {Screen} screen */
function view(node, screen) {
  const head = h('div', { class: 'head' }, h('h1', { tabindex: -1 }, node.name), nodeState(node));
  if (!node.running)
    return [head, h('p', null, 'This node is unreachable. Its durable queues remain available while a majority of the nodes is running.')];
  const memory = Object.entries(node.memory ?? {}).filter(([, value]) => typeof value === 'number' && value > 0);
  return [
    head,
    figures([
      ['memory', bytes(node.mem_used)],
      ['disk free', bytes(node.disk_free)],
      ['sockets', count(node.sockets_used)],
      ['file descriptors', count(node.fd_used)],
      ['up', uptime(node)],
    ]),
    h(
      'div',
      { class: 'spans' },
      spanChooser(() => screen.reload()),
    ),
    h(
      'div',
      { class: 'charts' },
      chart({ title: 'Memory', span: span(), say: bytes, lines: [{ name: 'Used', points: levels(node.mem_used_details) }] }),
      chart({ title: 'Disk space', span: span(), say: bytes, lines: [{ name: 'Free', points: levels(node.disk_free_details) }] }),
      chart({
        title: 'Disk I/O',
        span: span(),
        say: byteRate,
        lines: [
          { name: 'Written', points: rates(node.io_write_bytes_details) },
          { name: 'Read', points: rates(node.io_read_bytes_details) },
        ],
      }),
      chart({ title: 'Sockets', span: span(), say: count, lines: [{ name: 'Used', points: levels(node.sockets_used_details) }] }),
    ),
    panel(
      'Limits',
      facts([
        ['Publishers are blocked', `above ${bytes(node.mem_limit)} of memory`],
        ['and', `below ${bytes(node.disk_free_limit)} of free disk space`],
        ['File descriptors', count(node.fd_total)],
        ['Processors', count(node.processors)],
      ]),
    ),
    panel(
      'Authentication',
      facts(
        node.logins.map((/** @type {any} */ one) => [
          one.protocol,
          `${count(one.auth_attempts_succeeded)} succeeded, ${count(one.auth_attempts_failed)} failed`,
        ]),
      ),
    ),
    panel('Memory', facts(memory.map(([name, value]) => [name.replaceAll('_', ' '), bytes(value)]))),
    panel(
      'Environment',
      facts([
        ['Data directory', node.db_dir],
        ['Configuration', node.config_files?.join(', ')],
        ['Logs', node.log_files?.join(', ')],
        ['Process', node.os_pid],
        ['Version', nodeVersion(node)],
        ['Applications', (node.applications ?? []).map((/** @type {any} */ one) => `${one.name} ${one.version}`).join(', ')],
        [
          'SASL mechanisms',
          (node.auth_mechanisms ?? [])
            .filter((/** @type {any} */ one) => one.enabled)
            .map((/** @type {any} */ one) => one.name)
            .join(', '),
        ],
      ]),
    ),
  ];
}

/** @param {Screen} screen */
async function load({ parts: [name], signal }) {
  const [node, logins] = await Promise.all([
    get(['nodes', name], { ...samples('node_stats'), memory: true }, signal),
    get(['auth', 'attempts', name], {}, signal).catch(() => []),
  ]);
  return { ...node, logins };
}

/** @type {import('../screen.js').Page} */
export const page = { title: ({ parts }) => parts[0] ?? 'Node', load, view };
