// What the URL of the file browser asks for, and how that is loaded.

import { useEffect, useRef, useState } from './preact.js';
import { uploads } from './uploads.js';
import { call, decoded, encoded, explained, get } from './node.js';

export const PAGE_LENGTH = 500;
/** The node sorts no more than 100,000 entries. */
export const PAGES_MAX = 200;
/** Most entries that a search shows, and most seconds that it takes. */
const FOUND_MAX = 500, SEARCH_S_MAX = 20;
/** Uploads that end within this time cause one listing. */
const STORED_MS = 500;

/**
 * What the URL asks for. `folder` is percent-encoded, because names need not be UTF-8, and ends in a slash, or is empty.
 */
export function asked() {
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

/** For a percent-encoded path that leads into a snapshot: the name of that, and the path in the present. */
export function inSnapshot(url) {
  const names = url.split('/').filter(Boolean), at = names.lastIndexOf('.snapshots');
  if (at < 0 || at + 1 === names.length) return null;
  const [, snapshot] = names.splice(at, 2);
  return { snapshot: decoded(snapshot), depth: at, url: names.join('/'), above: names.slice(0, at).map(name => `${name}/`).join('') };
}

/** Whether an entry is of a snapshot: their numbers begin here. A real folder may be called `.snapshots` too. */
export const isPast = entry => entry.inode >= 2 ** 40;

/** The present URL with other parameters; empty ones are left out. */
export function changedUrl(changes) {
  const query = new URLSearchParams(location.search);
  for (const [name, value] of Object.entries(changes)) value ? query.set(name, value) : query.delete(name);
  return `${location.pathname}${query.size ? `?${query}` : ''}`;
}

/** Adds to the entries of a listing what the page calls them by. */
export const withNames = entries => entries.map(entry => (
  { ...entry, url: entry.path_encoded || encoded(entry.path), name: entry.path.split('/').pop(), isFolder: entry.kind === 'directory' }));

/** Returns the entries of a page, and the number of all. */
async function list({ folder, sort, page }, signal) {
  const offset = (page - 1) * PAGE_LENGTH;
  const answer = await call('GET', `/files?dir=${folder}&${new URLSearchParams({ sort: sort.replace('name', 'natural'), offset, limit: PAGE_LENGTH })}`, { signal });
  return { entries: await answer.json(), total: Number(answer.headers.get('X-Total-Count')) };
}

/** Looks for names below a folder, until there are enough or it took too long. */
async function search({ folder, find }, signal) {
  const end = Date.now() + SEARCH_S_MAX * 1000, entries = [], pattern = find.replace(/[[\]{}!\\]/g, '\\$&');
  // With `*` or `?` it is a pattern for the whole name, else a part of it.
  const glob = /[*?]/.test(find) ? pattern : `*${pattern}*`;
  let next = `/files?prefix=${folder}&${new URLSearchParams({ glob, ignore_case: true, kind: 'all', limit: FOUND_MAX })}`;
  while (next && entries.length < FOUND_MAX && Date.now() < end) {
    const answer = await call('GET', next, { signal });
    entries.push(...await answer.json());
    next = answer.headers.get('Link')?.match(/<(.*)>/)[1];
  }
  const { compare } = new Intl.Collator('en', { numeric: true });
  entries.sort((one, other) => compare(one.path, other.path));
  return { entries, total: entries.length, isPartial: Boolean(next) };
}

/** Returns what is known of `url`, the present one, and a function that loads it again. */
export function useListing(url) {
  const [known, setKnown] = useState({}), running = useRef();
  const load = async () => {
    running.current?.abort();
    const { signal } = running.current = new AbortController(), question = asked();
    let result;
    try {
      result = question.find ? await search(question, signal) : await list(question, signal);
      result.entries = withNames(result.entries);
    } catch (error) { result = { problem: explained(error), hint: error.hint }; }
    if (!signal.aborted) setKnown({ url: question.url, ...result });
  };
  useEffect(() => { load(); }, [url]);
  useEffect(() => {
    let timer;
    const stored = event => {
      if (!event.detail.startsWith(asked().folder)) return;
      clearTimeout(timer);
      timer = setTimeout(load, STORED_MS);
    };
    uploads.addEventListener('stored', stored);
    return () => { uploads.removeEventListener('stored', stored); clearTimeout(timer); running.current?.abort(); };
  }, []);
  return [known.url === url ? known : {}, load];
}

/** How much is below a folder (`total`) and below its sub-folders (`of`). It is asked after each listing, which does not wait for it. */
export function useUsage(folder, entries) {
  const [known, setKnown] = useState({});
  useEffect(() => {
    if (!entries || entries.some(isPast)) return;
    const asking = new AbortController(), path = decoded(folder);
    get(`/usage/${folder}`, { signal: asking.signal }).then(
      ({ total, largest }) => setKnown({ folder, total, byPath: new Map(largest.map(one => [path + one.name, one])) }),
      () => { /* The listing does without sizes. */ });
    return () => asking.abort();
  }, [entries]);
  const { total, byPath } = known.folder === folder ? known : {};
  return { total, of: entry => byPath?.get(entry.path) };
}
