/** Does the same with many chosen rows of a list. */

import { isSure } from './dialog.js';
import { h } from './dom.js';
import { many } from './format.js';
import { complain, say } from './notices.js';
import { button } from './parts.js';

/** How many requests are on their way at a time. */
const AT_ONCE = 6;

/**
 * @typedef {object} Bulk
 * @property {string} verb `Purge`
 * @property {string} did `purged`
 * @property {string} text what would be lost
 * @property {(parts: string[]) => Promise<any>} each parts: the lines of a row's key
 */

/** @param {Bulk} bulk @param {Set<string>} chosen @param {string} what @param {() => void} after */
async function run({ verb, did, text, each }, chosen, what, after) {
  const keys = [...chosen];
  const whose = many(keys.length, what);
  if (!(await isSure({ title: `${verb} ${whose}?`, text, action: `${verb} ${whose}` }))) return;
  /** @type {unknown[]} */
  const problems = [];
  const next = async () => {
    for (let key = keys.pop(); key !== undefined; key = keys.pop()) {
      try {
        await each(key.split('\n'));
        chosen.delete(key);
      } catch (error) {
        problems.push(error);
      }
    }
  };
  const all = keys.length;
  await Promise.all(Array.from({ length: AT_ONCE }, next));
  if (problems.length < all) say(`${many(all - problems.length, what)} ${did}`);
  if (problems.length)
    complain(`${many(problems.length, what)} not ${did}: ${problems[0] instanceof Error ? problems[0].message : problems[0]}`);
  after();
}

/** What can be done with the chosen rows. @param {Bulk[]} bulks @param {Set<string>} chosen @param {string} what one of them @param {() => void} after */
export const bulkActions = (bulks, chosen, what, after) =>
  h(
    'div',
    { class: 'actions', role: 'group', 'aria-label': 'Selected rows', hidden: chosen.size === 0 },
    h('span', { role: 'status' }, `${many(chosen.size, what)} selected`),
    bulks.map((bulk) => button(`${bulk.verb} …`, () => run(bulk, chosen, what, after), { key: bulk.verb })),
    button('Clear', () => (chosen.clear(), after()), { class: 'quiet', 'aria-label': 'Clear selection' }),
  );
