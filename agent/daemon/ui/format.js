// Formatting of numbers, sizes and times.

export const MIB = 2 ** 20;
const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

/** @param {number} number @param {string} thing */
export const count = (number, thing) => `${number} ${thing}${number === 1 ? "" : "s"}`;

/** Rounds to at most three digits, unless the integer part has more. @param {number} number */
export const decimal = (number) => String(Number(number.toFixed(number < 1 ? 2 : number < 100 ? 1 : 0)));

/** @param {number} number */
export function bytes(number) {
  const power = Math.min(Math.floor(Math.log2(Math.max(number, 1)) / 10), BYTE_UNITS.length - 1);
  return `${power ? decimal(number / 1024 ** power) : Math.round(number)} ${BYTE_UNITS[power]}`;
}

/** @param {number} mib */
export const size = (mib) => bytes(mib * MIB);

/** @param {number} bytesPerSecond */
export const rate = (bytesPerSecond) => `${bytes(bytesPerSecond)}/s`;

/** @param {number} part from 0 to 1 */
export const percent = (part) => `${decimal(100 * part)} %`;

/**
 * Formats a measurement, or returns a dash if there is none.
 * @param {number | null | undefined} value @param {(value: number) => string} format
 */
export const measured = (value, format) => (typeof value === "number" ? format(value) : "–");

/** Joins the words of a command, quoted as a shell would need them. @param {string[]} words */
export const shellCommand = (words) =>
  words.map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(" ");

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86400)} days`;
}

/** Formats a Unix time in milliseconds as local time, with the date unless it is today. @param {number} at */
export function localTime(at) {
  const date = new Date(at);
  const day = date.toDateString() === new Date().toDateString() ? "" : date.toDateString().slice(4, 11);
  return day + date.toTimeString().slice(0, 8);
}
