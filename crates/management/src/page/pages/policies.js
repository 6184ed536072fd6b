/** Policies of users and of operators: rules for queues and exchanges by their names. */

import { ask, get } from '../api.js';
import { POLICY_KEYS } from '../arguments.js';
import { askFor, isSure } from '../dialog.js';
import { h } from '../dom.js';
import { attempt, button, facts, panel, shown } from '../parts.js';
import { to } from '../router.js';
import { table } from '../table.js';

/** @typedef {import('../screen.js').Screen} Screen */
/** @typedef {'policies' | 'operator-policies'} Kind */

/** The name of the page of one policy, by where the API has it. */
const PAGE = { policies: 'policies', 'operator-policies': 'operator_policies' };

/** @type {[string, string][]} */
const APPLY_TO = [
  ['all', 'exchanges and queues'],
  ['queues', 'all queues'],
  ['classic_queues', 'classic queues'],
  ['quorum_queues', 'quorum queues'],
  ['streams', 'streams'],
  ['exchanges', 'exchanges'],
];

/** Adds a policy, or changes one. @param {Screen} screen @param {Kind} kind @param {any} [policy] */
export async function edit(screen, kind, policy) {
  const vhosts = screen.vhosts();
  const isDone = await askFor({
    title: policy ? `Edit ${policy.name}` : kind === 'policies' ? 'Add a policy' : 'Add an operator policy',
    fields: [
      ...(policy
        ? []
        : /** @type {import('../form.js').Field[]} */ ([
            { name: 'name', label: 'Name', isRequired: true },
            { name: 'vhost', label: 'Virtual host', type: 'select', options: vhosts, value: screen.vhost || vhosts[0] },
          ])),
      {
        name: 'pattern',
        label: 'Pattern',
        isRequired: true,
        value: policy?.pattern,
        placeholder: '^orders\\.',
        help: 'A regular expression that matches queue and exchange names',
      },
      { name: 'apply-to', label: 'Apply to', type: 'select', options: APPLY_TO, value: policy?.['apply-to'] ?? 'all' },
      {
        name: 'priority',
        label: 'Priority',
        type: 'number',
        value: String(policy?.priority ?? 0),
        help: 'The matching policy with the highest priority applies',
      },
      { name: 'definition', label: 'Definition', type: 'arguments', value: policy?.definition, known: POLICY_KEYS },
    ],
    action: policy ? 'Update policy' : 'Add policy',
    submit: ({ name = policy?.name, vhost = policy?.vhost, priority = 0, ...body }) =>
      ask('PUT', [kind, vhost, name], { body: { ...body, priority } }),
  });
  if (isDone) await screen.reload();
}

/** @param {Screen} screen @param {Kind} kind @param {any} policy @returns {Promise<boolean>} whether it is gone */
export async function remove(screen, kind, { vhost, name }) {
  if (
    !(await isSure({
      title: `Delete ${name}?`,
      text: 'Its queues and exchanges will immediately fall back to the next matching policy, if any.',
      action: 'Delete policy',
    }))
  )
    return false;
  const isGone = await attempt(() => ask('DELETE', [kind, vhost, name]), `${name} deleted`);
  await screen.reload();
  return isGone;
}

/** @param {Screen} screen @param {Kind} kind @param {string} title @param {any[]} policies @param {boolean} mayChange */
function policyPanel(screen, kind, title, policies, mayChange) {
  /** @type {import('../table.js').Column[]} */
  const columns = [
    { label: 'Name', sort: 'name', cell: ({ vhost, name }) => h('a', { href: to([PAGE[kind], vhost, name]) }, name) },
    { label: 'Virtual host', sort: 'vhost', width: 8, from: 56, cell: ({ vhost }) => vhost },
    { label: 'Pattern', sort: 'pattern', width: 12, cell: ({ pattern }) => h('code', { title: pattern }, pattern) },
    { label: 'Apply to', sort: 'apply-to', width: 8, from: 64, cell: (policy) => policy['apply-to'] },
    {
      label: 'Definition',
      width: 22,
      from: 44,
      cell: ({ definition }) =>
        h(
          'span',
          { title: JSON.stringify(definition, null, 1) },
          Object.entries(definition)
            .map(([name, value]) => `${name}: ${typeof value === 'string' ? value : JSON.stringify(value)}`)
            .join(', '),
        ),
    },
    { label: 'Priority', sort: 'priority', width: 5.5, isNumber: true, cell: ({ priority }) => String(priority) },
  ];
  if (mayChange) {
    columns.push({
      label: 'Actions',
      width: 12,
      cell: (policy) => [
        button('Edit …', () => edit(screen, kind, policy), { class: 'quiet' }),
        button('Delete …', () => remove(screen, kind, policy), { class: 'quiet' }),
      ],
    });
  }
  return panel(
    title,
    table({ label: title, columns, rows: policies, key: ({ vhost, name }) => `${vhost}\n${name}`, empty: 'None' }),
    mayChange &&
      h(
        'p',
        { class: 'actions' },
        button(kind === 'policies' ? 'Add policy …' : 'Add operator policy …', () => edit(screen, kind)),
      ),
  );
}

/** @param {Screen} screen */
async function load({ vhostPart, signal }) {
  const [policies, operators] = await Promise.all([
    get(['policies', vhostPart], {}, signal),
    get(['operator-policies', vhostPart], {}, signal),
  ]);
  return { policies, operators };
}

/** @type {import('../screen.js').Page} */
export const page = {
  title: () => 'Policies',
  load,
  view: ({ policies, operators }, screen) => [
    h('h1', { tabindex: -1 }, 'Policies'),
    policyPanel(screen, 'policies', 'User policies', policies, screen.has('policymaker')),
    policyPanel(screen, 'operator-policies', 'Operator policies', operators, screen.isAdministrator),
    h('p', null, h('small', null, 'If a user policy and an operator policy set the same limit, the stricter one applies.')),
  ],
};

/** The page of one policy. @param {Kind} kind @returns {import('../screen.js').Page} */
export const onePolicy = (kind) => ({
  title: ({ parts }) => parts[1] ?? 'Policy',
  load: ({ parts, signal }) => get([kind, ...parts], {}, signal),
  view: (policy, screen) => [
    h(
      'div',
      { class: 'head' },
      h('h1', { tabindex: -1 }, policy.name),
      h(
        'div',
        { class: 'actions' },
        button('Edit …', () => edit(screen, kind, policy)),
        button('Delete …', async () => (await remove(screen, kind, policy)) && (location.hash = to(['policies'])), { class: 'danger' }),
      ),
    ),
    panel(
      kind === 'policies' ? 'Policy' : 'Operator policy',
      facts([
        ['Virtual host', policy.vhost],
        ['Pattern', h('code', null, policy.pattern)],
        ['Apply to', policy['apply-to']],
        ['Priority', String(policy.priority)],
        ['Definition', shown(policy.definition)],
      ]),
    ),
  ],
});
