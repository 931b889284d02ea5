// The node behind this page: calls, and the text of what they return.

/** A refusal, with the message and the hint of the node. */
export class Refusal extends Error {
  constructor(status, body) {
    super(body.message || `The node answers with status ${status}.`);
    Object.assign(this, { status, code: body.code, hint: body.hint });
  }
}

let onLoginNeeded = () => {};
/** Sets what happens when the node wants a token. */
export const whenLoginIsNeeded = action => { onLoginNeeded = action; };

/** Sends a request. Throws a Refusal, or a TypeError if the node does not answer. */
export async function call(method, url, options = {}) {
  const answer = await fetch(url, { method, cache: 'no-store', ...options });
  if (answer.ok) return answer;
  if (answer.status === 401) onLoginNeeded();
  throw new Refusal(answer.status, await answer.json().catch(() => ({})));
}

export const get = async (url, options) => (await call('GET', url, options)).json();
export const post = async (url, body) => (await call('POST', url, { body: JSON.stringify(body ?? {}) })).json();

export const capitalized = text => text.charAt(0).toUpperCase() + text.slice(1);

/** What to tell a person about a failure. */
export const explained = error => error instanceof Refusal ? capitalized(error.message) : 'This node does not answer.';

/** A path for a URL: each name is encoded, the slashes are not. */
export const encoded = path => path.split('/').map(encodeURIComponent).join('/');

/** A part of a URL for people; bytes that are not UTF-8 stay encoded. */
export function decoded(name) {
  try { return decodeURIComponent(name); } catch { return name; }
}

const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
export function bytes(count) {
  if (count == null) return '–';
  let unit = 0;
  for (; count >= 1024 && unit < UNITS.length - 1; unit++) count /= 1024;
  return `${unit ? count.toFixed(1) : Math.round(count)} ${UNITS[unit]}`;
}
export const number = count => count == null ? '–' : Math.round(count).toLocaleString('en');
export const counted = (count, one, many = `${one}s`) => `${number(count)} ${count === 1 ? one : many}`;

export function micros(us) {
  if (us == null) return '–';
  if (us < 1000) return `${Math.round(us)} µs`;
  return us < 1e6 ? `${(us / 1000).toFixed(us < 10000 ? 1 : 0)} ms` : `${(us / 1e6).toFixed(1)} s`;
}
export function duration(seconds) {
  if (seconds == null) return '–';
  const steps = [[90, 1, 's'], [5400, 60, 'min'], [172800, 3600, 'h'], [Infinity, 86400, 'days']];
  const [, divisor, unit] = steps.find(([limit]) => seconds < limit);
  return `${Math.round(seconds / divisor)} ${unit}`;
}
/** A time of day, with the date if it was not today. */
export function time(moment) {
  const date = new Date(moment), isToday = date.toDateString() === new Date().toDateString();
  return isToday ? date.toLocaleTimeString() : date.toLocaleString(undefined, { dateStyle: 'medium', timeStyle: 'short' });
}

/** What the token of this browser permits. `home` is its only folder, percent-encoded and with a slash at its end, or empty. */
export const permitted = { home: '', mayWrite: true, hasToken: false };
export async function learnWhatIsPermitted() {
  // Without a token the answer is a refusal, which says nothing: the node may be open, or know a certificate.
  const token = await fetch('/login', { cache: 'no-store' }).then(answer => answer.ok && answer.json(), () => null);
  if (token) Object.assign(permitted, { home: token.directory && `${encoded(token.directory)}/`, mayWrite: token.scope !== 'read', hasToken: true });
}
