/** Who may log in. */

import { ask } from '../api.js';
import { askFor } from '../dialog.js';
import { listPage } from '../list.js';
import { button, shown, tag, yes } from '../parts.js';
import { h } from '../dom.js';
import { to } from '../router.js';

/** What the tags allow on this page and in the API. */
const TAGS =
  'administrator: full access. monitoring: view everything. policymaker: manage policies. management: the same access as over AMQP. A user without these tags cannot use this UI.';

/** @type {import('../form.js').Field} */
export const TAG_FIELD = { name: 'tags', label: 'Tags, separated by commas', placeholder: 'management', help: TAGS };

/** Changes a user: what it had, but for what is given. @param {string} name @param {{password?: string, isWithout?: boolean, tags: string, hash?: any}} change */
export function putUser(name, { password, isWithout, tags, hash }) {
  if (password) return ask('PUT', ['users', name], { body: { password, tags } });
  if (isWithout || !hash?.password_hash) return ask('PUT', ['users', name], { body: { password_hash: '', tags } });
  // A change of tags alone would take the password away.
  return ask('PUT', ['users', name], { body: { password_hash: hash.password_hash, hashing_algorithm: hash.hashing_algorithm, tags } });
}

async function add() {
  let address = '';
  const isMade = await askFor({
    title: 'Add a user',
    intro: 'A new user has no permissions. You can set them on the next page.',
    fields: [
      { name: 'name', label: 'Name', isRequired: true },
      { name: 'password', label: 'Password', type: 'password', help: 'Leave empty to disable password authentication' },
      { name: 'again', label: 'Confirm password', type: 'password' },
      TAG_FIELD,
    ],
    action: 'Add user',
    submit: async ({ name, password, again, tags }) => {
      if (password !== again) throw new Error('The passwords do not match.');
      await putUser(name, { password, tags });
      address = to(['users', name]);
    },
  });
  if (isMade) location.hash = address;
}

export const page = listPage({
  title: 'Users',
  label: 'users',
  parts: () => ['users'],
  fields: 'name,tags,password_hash,limits',
  key: ({ name }) => name,
  columns: [
    { label: 'Name', sort: 'name', cell: ({ name }) => h('a', { href: to(['users', name]), title: name }, name) },
    { label: 'Tags', width: 20, cell: ({ tags }) => tags.map((/** @type {string} */ word) => tag(word)) },
    { label: 'Password', width: 7, from: 36, cell: ({ password_hash: hash }) => yes(hash) },
    {
      label: 'Limits',
      width: 14,
      from: 50,
      cell: ({ limits }) => (Object.keys(limits ?? {}).length ? shown(JSON.stringify(limits)) : '–'),
    },
  ],
  actions: () => button('Add user …', add),
  bulk: [
    {
      verb: 'Delete',
      did: 'deleted',
      text: 'Their connections will be closed and their permissions deleted.',
      each: ([name]) => ask('DELETE', ['users', name]),
    },
  ],
});
