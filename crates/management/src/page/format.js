/** Numbers, sizes and times as the viewer writes them, in the viewer's time zone. */

const languages = [...navigator.languages];
const whole = new Intl.NumberFormat(languages, { maximumFractionDigits: 0 });
const oneDigit = new Intl.NumberFormat(languages, { maximumFractionDigits: 1 });
const twoDigits = new Intl.NumberFormat(languages, { maximumSignificantDigits: 2 });
/** Made for the first list that is sorted here. @type {Intl.Collator | undefined} */
let names;

/** Made when the first time is written: each takes a moment. @param {Intl.DateTimeFormatOptions} options @returns {(ms: number) => string} */
function times(options) {
  /** @type {Intl.DateTimeFormat | undefined} */
  let made;
  return (ms) => (made ??= new Intl.DateTimeFormat(languages, options)).format(ms);
}
const moment = times({ dateStyle: 'medium', timeStyle: 'medium' });
const clock = times({ timeStyle: 'medium' });
const minutes = times({ timeStyle: 'short' });
const days = times({ day: 'numeric', month: 'short' });

const NOTHING = '–';

/** The API reports a figure that it cannot determine as `null`, and omits one that does not apply. @param {any} value */
const missing = (value) => (value === null ? 'unknown' : NOTHING);

/** @param {any} value @returns {value is number} */
const isNumber = (value) => typeof value === 'number' && Number.isFinite(value);

/** @param {any} value */
export const count = (value) => (isNumber(value) ? whole.format(value) : missing(value));

/** Per second. @param {any} value */
export function rate(value) {
  if (!isNumber(value)) return missing(value);
  const text = value !== 0 && Math.abs(value) < 1 ? twoDigits : Math.abs(value) < 100 ? oneDigit : whole;
  return `${text.format(value)}/s`;
}

/** @param {any} value */
export function bytes(value) {
  if (!isNumber(value)) return missing(value);
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
  const step = Math.min(units.length - 1, Math.max(0, Math.floor(Math.log2(Math.abs(value) || 1) / 10)));
  const scaled = value / 1024 ** step;
  return `${(step === 0 || scaled >= 100 ? whole : oneDigit).format(scaled)} ${units[step]}`;
}

/** Bytes per second. @param {any} value */
export const byteRate = (value) => (isNumber(value) ? `${bytes(value)}/s` : missing(value));

/** @param {any} ms since 1970 */
export const time = (ms) => (isNumber(ms) ? moment(ms) : NOTHING);

/** The time of a day, for a chart of so many seconds. @param {number} ms @param {number} span */
export const tick = (ms, span) => (span <= 900 ? clock : span <= 172_800 ? minutes : days)(ms);

/** @param {any} seconds */
export function duration(seconds) {
  if (!isNumber(seconds)) return NOTHING;
  const left = Math.max(0, Math.floor(seconds));
  const parts = [
    [Math.floor(left / 86_400), 'd'],
    [Math.floor(left / 3600) % 24, 'h'],
    [Math.floor(left / 60) % 60, 'min'],
    [left % 60, 's'],
  ];
  const first = parts.findIndex(([number]) => number);
  if (first < 0) return '0 s';
  return parts
    .slice(first, first + 2)
    .filter(([number]) => number)
    .map(([number, unit]) => `${whole.format(Number(number))} ${unit}`)
    .join(' ');
}

/** How long ago. @param {any} ms since 1970 */
export const ago = (ms) => (isNumber(ms) ? `${duration((Date.now() - ms) / 1000)} ago` : NOTHING);

/** The order of names for people. @param {string} one @param {string} other */
export const byName = (one, other) => (names ??= new Intl.Collator(languages, { numeric: true })).compare(one, other);

/** A value of JSON, on one line. @param {any} value */
export const plain = (value) => (typeof value === 'string' ? value : JSON.stringify(value));

/** A number with its noun. @param {number | null} number @param {string} word */
export const many = (number, word) => `${number === null ? 'an unknown number of' : count(number)} ${word}${number === 1 ? '' : 's'}`;

/** The version and commit of a node. Version 0.1.0 reports its version only as an application. @param {any} node */
export const nodeVersion = ({ warrenmq_version: version, warrenmq_commit: commit, applications }) =>
  version ? `${version} (${commit})` : (applications?.[0]?.version ?? '–');
