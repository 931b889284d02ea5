// HTTP requests to the node that serves this page, and formatting of the values that it returns.

/** An error response, with the node's message and hint. */
export class ApiError extends Error {
  constructor(status, body) {
    super(body.message || `The node responded with status ${status}.`);
    Object.assign(this, { status, code: body.code, hint: body.hint });
  }
}

let onLoginNeeded = () => {};
/** Sets the callback that runs when the node requires a token. */
export const whenLoginIsNeeded = action => { onLoginNeeded = action; };

/** Sends a request. Throws a ApiError, or a TypeError if the node is unreachable. */
export async function call(method, url, options = {}) {
  const response = await fetch(url, { method, cache: 'no-store', ...options });
  if (response.ok) return response;
  const error = new ApiError(response.status, await response.json().catch(() => ({})));
  // Elsewhere, a refused password is that of a proxy, which the browser adds to every request.
  if (error.status === 401 && !(error.code === 'password_refused' && url.startsWith('/login'))) onLoginNeeded();
  throw error;
}

export const get = async (url, options) => (await call('GET', url, options)).json();
export const post = async (url, body) => (await call('POST', url, { body: JSON.stringify(body ?? {}) })).json();

export const capitalized = text => text.charAt(0).toUpperCase() + text.slice(1);

/** Returns the message to display for an error. */
export const explained = error => error instanceof ApiError ? capitalized(error.message) : 'This node is not responding.';

/** Percent-encodes a path, keeping its slashes. */
export const encoded = path => path.split('/').map(encodeURIComponent).join('/');

/** Decodes part of a URL for display. Text that is not valid UTF-8 stays encoded. */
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
/** Reverses `bytes`. Empty text gives null. */
export function parseSize(text) {
  if (!text) return null;
  const [, count, prefix, binary] = /^(\d+(?:\.\d+)?) *(?:([KMGTP])(I)?B?|B)$/.exec(text.toUpperCase()) ?? [];
  const size = Math.round(Number(count) * (binary ? 1024 : 1000) ** ' KMGTP'.indexOf(prefix ?? ' '));
  if (!Number.isFinite(size)) throw new ApiError(400, { message: 'enter a size with its unit, such as 500 MB or 100 GiB' });
  return size;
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

/**
 * The permissions of this browser's token. `home` is the folder it is restricted to (percent-encoded, ending in a slash), or empty.
 * `folders` are those of its `user`, each with a `url` of the same form.
 */
export const permitted = {
  home: '', mayWrite: true, mayAdminister: true, seesCluster: true, hasToken: false, isOpen: false,
  user: '', hasPassword: false, folders: /** @type {{ url: string, name: string, isTeam: boolean, isReadOnly: boolean }[]} */ ([]), userNames: {}, groupNames: {},
};
export async function learnWhatIsPermitted() {
  // Without a token this request fails, but a login may not be needed: the node may be open or accept a client certificate.
  const response = await fetch('/login', { cache: 'no-store' }).catch(() => null), token = response?.ok && await response.json();
  permitted.isOpen = response?.status === 404;
  const folder = path => path && `${encoded(path)}/`;
  if (token) Object.assign(permitted, {
    home: folder(token.directory), mayWrite: token.scope !== 'read', mayAdminister: token.scope === 'admin', seesCluster: !token.directory && !token.user, hasToken: true,
    user: token.user, hasPassword: token.has_password, userNames: token.user_names, groupNames: token.group_names,
    folders: token.named_folders.map(({ path, name, team: isTeam, read_only: isReadOnly }) => ({ url: folder(path), name, isTeam, isReadOnly })),
  });
}

/** Whether the percent-encoded `folder` only leads to the user's folders, so that nothing can be stored or changed in it. */
export const isAboveFolders = folder => Boolean(permitted.user) && !permitted.folders.some(own => folder.startsWith(own.url));

/** Whether this browser may change what is at the percent-encoded `url`, as far as its token and its user's membership decide. */
export function mayWriteAt(url) {
  const [innermost] = permitted.folders.filter(own => `${url}/`.startsWith(own.url)).sort((one, other) => other.url.length - one.url.length);
  return permitted.mayWrite && !innermost?.isReadOnly;
}
