// The dialogs that change files. The node deletes, moves or copies each entry recursively in one request, which continues even
// if the page is closed.

import { html, useEffect, useRef, useState } from './preact.js';
import { FormDialog } from './widgets.js';
import { currentView, inSnapshot, isPast, withNames } from './listing.js';
import { useLinkWarning } from './share.js';
import { uploads } from './uploads.js';
import { bytes, call, counted, decoded, explained, get, isAboveFolders, mayWriteAt, number, permitted, ApiError } from './node.js';

/** Maximum number of concurrent requests. It is below the browser's connection limit, so that progress can still be polled. */
const RUNNING_MAX = 4;
const PROGRESS_MS = 1000;
const NAMES_SHOWN = 5, FOLDERS_SHOWN = 1000;

const titled = entries => entries.length === 1 ? entries[0].name : counted(entries.length, 'entry', 'entries');
const were = (entries, done) => `${titled(entries)} ${entries.length === 1 ? 'was' : 'were'} ${done}.`;
const parentOf = url => url.replace(/[^/]+\/?$/, '');
const taken = name => new ApiError(409, { message: `There is already something named ${name}.` });

const NameField = ({ label, value }) => html`<input name="name" aria-label=${label} placeholder=${label} defaultValue=${value} required autofocus pattern="(?!\\.\\.?$|\\s+$)[^\\/]+" title="A name without a slash, and not only of spaces" />`;

/** Moves or copies an entry to the percent-encoded path `to`. Fails if the destination exists. */
async function transfer(method, entry, to) {
  try {
    await call(method, `/dav/${entry.url}`, { headers: { Destination: `${location.origin}/dav/${to}`, Overwrite: 'F' }, keepalive: true });
  } catch (error) { throw error.status === 412 ? taken(decoded(to.split('/').pop())) : error; }
  if (method === 'MOVE' && entry.isFolder) uploads.redirect(`${entry.url}/`, `${to}/`);
}

/** Returns a function that applies an action to each entry, and a progress bar. One failure does not stop the other entries. */
function useEach(entries, onChanged) {
  const done = useRef(new Set()).current, [, setCount] = useState(0);
  const each = async (action, note) => {
    const left = entries.filter(entry => !done.has(entry));
    const warn = event => { if (left.length) event.preventDefault(); };
    let failure;
    const work = async () => {
      while (left.length) {
        const entry = left.shift();
        await action(entry).then(() => setCount(done.add(entry).size), error => { failure ??= error; });
      }
    };
    addEventListener('beforeunload', warn);
    await Promise.all(Array.from({ length: RUNNING_MAX }, work));
    removeEventListener('beforeunload', warn);
    onChanged(failure ? '' : note);
    if (failure) throw failure;
  };
  return [each, done.size > 0 && html`<p role="status"><progress value=${done.size} max=${entries.length}></progress> ${number(done.size)} of ${number(entries.length)} done</p>`];
}

/** Returns the name that was entered, without the spaces that a paste or a phone adds. */
function nameIn(form) {
  const name = form.get('name').trim();
  if (['', '.', '..'].includes(name)) throw new ApiError(400, { message: 'enter a name other than . or ..' });
  return name;
}

export function NewFolder({ onChanged, onClose }) {
  const make = async form => {
    const name = nameIn(form);
    try {
      await call('MKCOL', `/dav/${currentView().folder}${encodeURIComponent(name)}/`);
    } catch (error) { throw error.status === 405 ? taken(name) : error; }
    onChanged(`${name} was created.`);
  };
  return html`<${FormDialog} title="New folder" verb="Create" action=${make} onClose=${onClose}><${NameField} label="Name" /></${FormDialog}>`;
}

export function Rename({ entries: [entry], onChanged, onClose }) {
  const [warning, requireWarned] = useLinkWarning([entry], 'rename');
  const rename = async form => {
    const name = nameIn(form);
    if (name === entry.name || form.get('name') === entry.name) return;
    await requireWarned();
    await transfer('MOVE', entry, parentOf(entry.url) + encodeURIComponent(name));
    onChanged(`${entry.name} was renamed to ${name}.`);
  };
  return html`<${FormDialog} title=${`Rename ${entry.name}`} verb="Rename" action=${rename} onClose=${onClose}>
    <${NameField} label="New name" value=${entry.name} />${warning}</${FormDialog}>`;
}

/** Describes what `entry` contains at this moment. */
async function presentSize(entry) {
  if (entry.kind === 'file') return bytes(Number((await call('HEAD', `/download/${entry.url}`)).headers.get('Content-Length')));
  if (!entry.isFolder) return entry.kind.replace('_', ' ');
  // Unlike the count, a listing makes mounts commit what they have just written.
  await call('GET', `/files?prefix=${entry.url}/`);
  const { total } = await get(`/usage/${entry.url}`, { headers: { 'Cache-Control': 'max-age=0' } });
  return `${counted(total.files, 'file')}, ${bytes(total.bytes)}`;
}

export function Delete({ entries, onChanged, onClose }) {
  const [sizes, setSizes] = useState(null), shown = entries.slice(0, NAMES_SHOWN);
  useEffect(() => { Promise.all(shown.map(entry => presentSize(entry).catch(() => 'size unknown'))).then(setSizes); }, []);
  const [each, progress] = useEach(entries, onChanged), hasFolders = entries.some(entry => entry.isFolder);
  const [warning, requireWarned] = useLinkWarning(entries, 'delete');
  const remove = entry => call('DELETE', `/${entry.isFolder ? 'dav' : 'upload'}/${entry.url}`, { keepalive: true });
  const what = entries.length > 1 ? `These items will be deleted${hasFolders ? ', including the contents of folders' : ''}.`
    : hasFolders ? 'The folder and everything in it will be deleted.' : 'The file will be deleted.';
  return html`<${FormDialog} title=${`Delete ${titled(entries)}?`} verb="Delete" danger action=${() => requireWarned().then(() => each(remove, were(entries, 'deleted')))} isWaiting=${!sizes} onClose=${onClose}>
    <p>${what} <b>Only items that are in a snapshot can be restored</b>, under “Deleted”.</p>
    <ul>${shown.map((entry, at) => html`<li>${entry.name} <span class="soft">(${sizes?.[at] ?? 'counting…'})</span></li>`)}
      ${entries.length > NAMES_SHOWN && html`<li>and ${number(entries.length - NAMES_SHOWN)} more</li>`}</ul>${warning}${progress}</${FormDialog}>`;
}

/** Returns `folder`, or the top if nothing can be put there. */
const usable = folder => !permitted.home && (isAboveFolders(folder) || !mayWriteAt(folder)) ? '' : folder;

/** A folder picker. The entries in `without` are not offered. A user's top has the folders of the start page. */
function FolderChoice({ folder, without, onChoice }) {
  const [known, setKnown] = useState({});
  useEffect(() => {
    const asking = new AbortController();
    get(`/files?dir=${folder}&kind=directory&sort=natural&limit=${FOLDERS_SHOWN}`, { signal: asking.signal })
      .then(found => setKnown({ folder, found: withNames(found) }), error => asking.signal.aborted || setKnown({ folder, problem: explained(error) }));
    return () => asking.abort();
  }, [folder]);
  const own = permitted.folders.filter(one => !one.isReadOnly).map(({ name, url }) => ({ name, url: url.slice(0, -1) }));
  const { found = [], problem } = !folder && permitted.user ? { found: own } : known.folder === folder ? known : {};
  return html`<p>Into <b>/${decoded(folder)}</b></p><div class="folders">
    ${folder !== permitted.home && html`<button type="button" class="plain" onClick=${() => onChoice(usable(parentOf(folder)))}>↑ Up</button>`}
    ${found.filter(({ url }) => !without.some(entry => entry.url === url)).map(({ name, url }) => html`
      <button type="button" class="plain folder" aria-label=${`Into ${name}`} onClick=${() => onChoice(`${url}/`)}>${name}</button>`)}
    ${problem && html`<p class="bad">${problem}</p>`}</div>`;
}

function Transfer({ verb, done, entries, onChanged, onClose }) {
  const [folder, setFolder] = useState(usable(isPast(entries[0]) ? inSnapshot(entries[0].url).above : currentView().folder));
  const [each, progress] = useEach(entries, onChanged), isCopy = verb === 'Copy';
  const [warning, requireWarned] = useLinkWarning(isCopy ? [] : entries, 'move');
  const send = async entry => {
    const name = entry.url.split('/').pop();
    if (folder + name !== entry.url) return transfer(verb.toUpperCase(), entry, folder + name);
    if (!isCopy) throw new ApiError(409, { message: `${entry.name} is already in this folder. Choose another folder.` });
    return transfer('COPY', entry, `${folder}Copy%20of%20${name}`);
  };
  return html`<${FormDialog} title=${`${verb} ${titled(entries)}`} verb=${`${verb} here`} action=${() => requireWarned().then(() => each(send, were(entries, done)))}
    isWaiting=${isAboveFolders(folder)} onClose=${onClose}>
    <${FolderChoice} folder=${folder} without=${entries} onChoice=${setFolder} />${warning}${progress}${isCopy && html`<${Copies} keepsPolling />`}</${FormDialog}>`;
}
export const Move = given => html`<${Transfer} verb="Move" done="moved" ...${given} />`;
export const Copy = given => html`<${Transfer} verb="Copy" done="copied" ...${given} />`;

/** Shows the copy operations running on the node, including those started from a page that has been closed. */
export function Copies({ keepsPolling, onEnd }) {
  const [copies, setCopies] = useState([]);
  useEffect(() => {
    let isOver = false;
    (async () => {
      for (let before = 0; !isOver; await new Promise(go => setTimeout(go, PROGRESS_MS))) {
        const now = await get(`/copies/${permitted.home}`).catch(() => []);
        if (isOver) return;
        setCopies(now);
        if (now.length < before) onEnd?.();
        before = now.length;
        isOver = !before && !keepsPolling;
      }
    })();
    return () => { isOver = true; };
  }, []);
  return copies.map(copy => html`<p role="status"><progress></progress> Copying ${copy.from} to ${copy.to}: ${counted(copy.entries, 'entry', 'entries')}, ${bytes(copy.bytes)} so far. Copying continues if you close this page.</p>`);
}
