// Fetches the server's reports. docs/reference/http.md has their parameters.

/**
 * A report that a view shows.
 * @typedef {object} Source
 * @property {() => string} url It is fetched at once when it changes. Empty: not yet known.
 * @property {(report: any) => void} show
 * @property {(message: string) => void} [denied] If set, the view also works without this report.
 */
/** @typedef {{title: string, nodes: Node[], sources: Source[]}} View */

const TIMEOUT_MS = 15000;

export class HttpError extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/**
 * Never rejects. It returns the report, or an Error with a message for the user.
 * @param {string} url @param {string} token @param {AbortSignal} signal
 * @returns {Promise<any>}
 */
export async function fetchReport(url, token, signal) {
  if (/[^!-~]/.test(token)) return new HttpError(401, 'A token has only letters, digits and punctuation');
  const request = new AbortController();
  const timer = setTimeout(() => request.abort(), TIMEOUT_MS);
  signal.onabort = () => request.abort();
  try {
    const headers = new Headers(token ? { Authorization: `Bearer ${token}` } : {});
    const response = await fetch(url, { signal: request.signal, headers });
    if (response.ok) return await response.json();
    const isJson = response.headers.get('Content-Type') === 'application/json';
    const reason = isJson ? (await response.json()).error.message : (await response.text()).trim();
    const message = reason || `the server answers with status ${response.status}`;
    return new HttpError(response.status, `Cannot load this page: ${message}`);
  } catch {
    const reason = request.signal.aborted ? `: no answer within ${TIMEOUT_MS / 1000} s` : '';
    return new Error(`Cannot reach the server${reason}`);
  } finally {
    clearTimeout(timer);
  }
}
