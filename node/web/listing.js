// Parses the URL of the file browser and loads the listing that it describes.

import { useEffect, useRef, useState } from './preact.js';
import { uploads } from './uploads.js';
import { call, decoded, encoded, explained, get, isAboveFolders, learnWhatIsPermitted, permitted } from './node.js';

export const PAGE_LENGTH = 500;
/** The node accepts offsets up to 100,000 in a sorted listing. */
export const PAGES_MAX = 200;
/** Maximum number of results and maximum duration of a search. */
const FOUND_MAX = 500, SEARCH_S_MAX = 20;
/** Uploads that finish within this interval share one reload of the listing. */
const STORED_MS = 500;
/** A visible folder is listed again after this pause, or after this multiple of the time that it took, whichever is longer. */
const REFRESH_MS = 3000, REFRESH_FACTOR = 20;

/**
 * Parses the current URL. `folder` is empty or ends in a slash. It is percent-encoded, because names need not be UTF-8.
 */
export function currentView() {
  const names = location.pathname.split('/').slice(2).filter(Boolean).map(name => {
    try { return encodeURIComponent(decodeURIComponent(name)); } catch { return name.replace(/[&+]/g, encodeURIComponent); }
  });
  const query = new URLSearchParams(location.search);
  return {
    url: location.pathname + location.search, folder: names.map(name => `${name}/`).join(''), names,
    sort: query.get('sort') || 'name', page: Number(query.get('page')) || 1, find: query.get('find') || '',
    isGrid: query.get('view') === 'grid',
  };
}

/** Splits a percent-encoded path inside a snapshot into the snapshot's name and the live path. Returns null for other paths. */
export function inSnapshot(url) {
  const names = url.split('/').filter(Boolean), at = names.lastIndexOf('.snapshots');
  if (at < 0 || at + 1 === names.length) return null;
  const [, snapshot] = names.splice(at, 2);
  return { snapshot: decoded(snapshot), depth: at, url: names.join('/'), above: names.slice(0, at).map(name => `${name}/`).join('') };
}

/** Whether an entry is in a snapshot. The inode number decides, because a real folder may also be called `.snapshots`. */
export const isPast = entry => entry.inode >= 2 ** 40;

/** Returns the current URL with the given parameters changed. Empty values remove a parameter. */
export function changedUrl(changes) {
  const query = new URLSearchParams(location.search);
  for (const [name, value] of Object.entries(changes)) value ? query.set(name, value) : query.delete(name);
  return `${location.pathname}${query.size ? `?${query}` : ''}`;
}

/** Adds `url`, `name` and `isFolder` to the entries of a listing. */
export const withNames = entries => entries.map(entry => (
  { ...entry, url: entry.path_encoded || encoded(entry.path), name: entry.title ?? entry.path.split('/').pop(), isFolder: entry.kind === 'directory' }));

/** Returns the home and the team folders of the user, wherever they are, under the names that the user knows. */
async function listOwnFolders(signal) {
  const find = async ({ url, name, isReadOnly }) => {
    const entries = await get(`/files?prefix=${url.slice(0, -1)}&recursive=false`, { signal }).catch(error => error.status === 404 ? [] : Promise.reject(error));
    return entries.filter(entry => `${encoded(entry.path)}/` === url).map(entry => ({ ...entry, title: name, isReadOnly }));
  };
  // The folders may have moved, and the memberships changed, since the page was loaded.
  await learnWhatIsPermitted();
  const entries = (await Promise.all(permitted.folders.map(find))).flat();
  return { entries, total: entries.length };
}

/** Returns the entries of one page and the total number of entries. */
async function list({ folder, sort, page }, signal) {
  if (!folder && permitted.user) return listOwnFolders(signal);
  const offset = (page - 1) * PAGE_LENGTH;
  const response = await call('GET', `/files?dir=${folder}&${new URLSearchParams({ sort: sort.replace('name', 'natural'), offset, limit: PAGE_LENGTH })}`, { signal });
  return { entries: await response.json(), total: Number(response.headers.get('X-Total-Count')) };
}

/** Searches a folder recursively until the result limit or the time limit is reached. */
async function search({ folder, find }, signal) {
  const end = Date.now() + SEARCH_S_MAX * 1000, entries = [], pattern = find.replace(/[[\]{}!\\]/g, '\\$&');
  // Text with `*` or `?` must match the whole name. Other text matches any part of the name.
  const glob = /[*?]/.test(find) ? pattern : `*${pattern}*`;
  let next = `/files?prefix=${folder}&${new URLSearchParams({ glob, ignore_case: true, kind: 'all', limit: FOUND_MAX })}`;
  while (next && entries.length < FOUND_MAX && Date.now() < end) {
    const response = await call('GET', next, { signal });
    entries.push(...await response.json());
    next = response.headers.get('Link')?.match(/<(.*)>/)[1];
  }
  const { compare } = new Intl.Collator('en', { numeric: true });
  entries.sort((one, other) => compare(one.path, other.path));
  return { entries, total: entries.length, isPartial: Boolean(next) };
}

/** Keeps the entries through an outage, and keeps their identity if they are unchanged, so that their sizes are not counted again. */
function updated(before, next) {
  const keeps = before.url === next.url && (next.problem ? !(next.status < 500) : JSON.stringify(before.entries) === JSON.stringify(next.entries));
  return keeps ? { total: before.total, ...next, entries: before.entries } : next;
}

/** Returns the listing for the current `url`, and a function that reloads it. */
export function useListing(url) {
  const [known, setKnown] = useState({}), running = useRef();
  const load = async () => {
    running.current?.abort();
    const { signal } = running.current = new AbortController(), view = currentView(), began = performance.now();
    let result;
    try {
      result = view.find ? await search(view, signal) : await list(view, signal);
      result.entries = withNames(result.entries);
    } catch (error) { result = { problem: explained(error), hint: error.hint, status: error.status }; }
    if (signal.aborted) return;
    setKnown(before => updated(before, { url: view.url, ...result }));
    if (view.find || result.status === 401) return;
    const refresh = () => signal.aborted || (document.hidden ? document.addEventListener('visibilitychange', refresh, { once: true, signal }) : load());
    setTimeout(refresh, Math.max(REFRESH_MS, result.problem ? 0 : REFRESH_FACTOR * (performance.now() - began)));
  };
  useEffect(() => { load(); }, [url]);
  useEffect(() => {
    let timer;
    const stored = event => {
      if (!event.detail.startsWith(currentView().folder)) return;
      clearTimeout(timer);
      timer = setTimeout(load, STORED_MS);
    };
    uploads.addEventListener('stored', stored);
    return () => { uploads.removeEventListener('stored', stored); clearTimeout(timer); running.current?.abort(); };
  }, []);
  return [known.url === url ? known : {}, load];
}

/** Returns the usage of a folder (`total`) and of its subfolders (`of`). It loads after each listing, so as not to delay it. */
export function useUsage(folder, entries) {
  const [known, setKnown] = useState({});
  useEffect(() => {
    if (!entries || entries.some(isPast) || isAboveFolders(folder)) return;
    const asking = new AbortController(), path = decoded(folder);
    get(`/usage/${folder}`, { signal: asking.signal }).then(
      ({ total, largest }) => setKnown({ folder, total, byPath: new Map(largest.map(one => [path + one.name, one])) }),
      () => { /* The listing is shown without folder sizes. */ });
    return () => asking.abort();
  }, [entries]);
  const { total, byPath } = known.folder === folder ? known : {};
  return { total, of: entry => byPath?.get(entry.path) };
}
