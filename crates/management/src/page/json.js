/** JSON handling that never changes a value. JavaScript numbers round integers above 2^53. */

/** A string, a punctuation character, or a number or literal. */
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^\s"[\]{},:]+/g;
/** Deeper levels are not indented further, so that the output stays proportional to the input. */
const MAX_INDENT = 16;

/** Older browsers lack this function. */
const { rawJSON } = /** @type {any} */ (JSON);

/** Parses JSON. Large integers become objects that `JSON.stringify` writes with their original digits. @param {string} text */
export function parseExact(text) {
  if (!rawJSON || !/\d{16}/.test(text)) return JSON.parse(text);
  /** @type {(key: string, value: any, context?: any) => any} */
  const keep = (_, value, context) => (Number.isInteger(value) && !Number.isSafeInteger(value) ? rawJSON(context.source) : value);
  return JSON.parse(text, keep);
}

/** Indents a JSON object or array, changing only whitespace. Other text is returned unchanged. @param {string} text */
export function indent(text) {
  if (!/^\s*[[{]/.test(text)) return text;
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let [result, depth, previous] = ['', 0, ''];
  for (const [token] of text.matchAll(TOKEN)) {
    const [follows, closes] = [previous === '[' || previous === '{', token === ']' || token === '}'];
    depth += Number(follows) - Number(closes);
    // An empty object or array stays on one line.
    if (previous === ',' || follows !== closes) result += `\n${'  '.repeat(Math.min(depth, MAX_INDENT))}`;
    result += token === ':' ? ': ' : token;
    previous = token;
  }
  return result;
}
