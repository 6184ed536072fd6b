// Payloads are indented without changing a value.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { indent } from '../../crates/management/src/page/json.js';

test('json_is_indented_like_stringify', () => {
  const value = { a: [1, [], {}, [{ b: null }]], 'c": [': 'x\\", {', d: true };
  assert.equal(indent(JSON.stringify(value)), JSON.stringify(value, null, 2));
});

test('numbers_escapes_and_duplicate_keys_are_kept', () => {
  const text = '{"id":1541815603606036482,"id":1.10,"2":1e400,"1":"\\u00e9"}';
  assert.equal(indent(text).replace(/\s/g, ''), text);
});

test('other_text_is_unchanged_and_nesting_does_not_multiply_the_size', () => {
  for (const text of ['{"a": 1', '[INFO] a,b', ' 12 ']) assert.equal(indent(text), text);
  const nested = `${'['.repeat(2000)}${']'.repeat(2000)}`;
  assert.ok(indent(nested).length < 40 * nested.length);
});
