// Numbers, times and names as text.

/** @param {number} number */
export const count = (number) => number.toLocaleString('en');

const SHORT = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 3 });
/** @param {number} number */
export const short = (number) => SHORT.format(number);

/** @param {number} number @param {string} noun */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;

/** @param {number} bytes */
export function size(bytes) {
  const step = Math.min(5, Math.floor(Math.log2(bytes || 1) / 10));
  return step ? `${(bytes / 1024 ** step).toFixed(1)} ${' KMGTP'[step]}iB` : `${bytes} B`;
}

/** @param {number} ms */
export function duration(ms) {
  const [unit, name] = ms < 120e3 ? [1e3, 's'] : ms < 7200e3 ? [60e3, 'min'] : [3600e3, 'h'];
  return `${Math.round(ms / unit)} ${name}`;
}

/** @param {number} ms */
export const latency = (ms) => (ms < 1000 ? `${short(ms)} ms` : `${short(ms / 1000)} s`);

/** @param {number} ms since 1970 */
export const dateTime = (ms) => new Date(ms).toLocaleString('sv');

/**
 * Shows control characters, which could hide or reorder the text around them.
 * @param {string} text
 */
export const visible = (text) => text.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, (one) => `\\u{${one.codePointAt(0)?.toString(16)}}`);
