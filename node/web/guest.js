// @ts-check
// The page of a share link: its password, the files of a folder, or a place to upload. The fragment has the path below the folder.

import { html, useEffect, useRef, useState } from './preact.js';
import { Icon } from './icons.js';
import { Field } from './snapshot-dialogs.js';
import { UploadList, uploads } from './uploads.js';
import { bytes, decoded, explained, get, time } from './node.js';

/**
 * @typedef {{ name: string, size: number?, mtime: string }} Entry
 * @typedef {{ kind: string, name: string, upload_bytes_left: number?, entries: Entry[], is_partial: boolean }} Page
 */

const { compare } = new Intl.Collator('en', { numeric: true });

/** @param {{ problem: string, onPassword: (password: string) => void }} props */
function Unlock({ problem, onPassword }) {
  const submit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    onPassword(String(new FormData(/** @type {HTMLFormElement} */ (event.target)).get('password')));
  };
  return html`<section><form onSubmit=${submit}><p role="alert">${problem}.</p>
    <${Field} label="Password" name="password" type="password" required autofocus />
    <div class="row end"><button class="primary">Open</button></div></form></section>`;
}

/** @param {{ page: Page, below: string }} props */
function Folder({ page, below }) {
  const isFile = (/** @type {Entry} */ entry) => Number(entry.size !== null);
  const entries = [...page.entries].sort((one, other) => isFile(one) - isFile(other) || compare(decoded(one.name), decoded(other.name)));
  const row = (/** @type {Entry} */ entry) => {
    const name = decoded(entry.name), path = below + entry.name;
    return html`<tr key=${path}><td class="name"><div><${Icon} entry=${{ name, kind: isFile(entry) ? 'file' : 'directory' }} />
      ${isFile(entry) ? html`<a href=${`?file=${path}`} download=${name}>${name}</a>` : html`<a class="folder" href=${`#${path}/`}>${name}</a>`}</div></td>
      <td class="number">${entry.size !== null && bytes(entry.size)}</td><td class="number when">${time(entry.mtime)}</td></tr>`;
  };
  return html`<h2 class="crumbs">${page.name}</h2>
    <div class="row">${below && html`<a class="button" href=${`#${below.replace(/[^/]+\/$/, '')}`}>Up</a>`}
      <a class="button primary" href=${`?zip=${below}`} download="">Download all as ZIP</a></div>
    ${entries.length ? html`<table><tr><th>Name</th><th class="number">Size</th><th class="number when">Modified</th></tr>${entries.map(row)}</table>`
      : html`<p class="soft">This folder is empty.</p>`}
    ${page.is_partial && html`<p class="soft">The folder has more entries than this page shows. The ZIP archive has them all.</p>`}`;
}

/** @param {{ page: Page }} props */
function Inbox({ page }) {
  const chooser = useRef();
  const send = (/** @type {FileList | null | undefined} */ files) => uploads.addToLink(location.pathname.replace(/\/?$/, '/'), [...files ?? []]);
  const choose = (/** @type {{ target: HTMLInputElement }} */ { target }) => { send(target.files); target.value = ''; };
  const drop = (/** @type {DragEvent} */ event) => { event.preventDefault(); send(event.dataTransfer?.files); };
  return html`<section class="inbox" onDragOver=${(/** @type {DragEvent} */ event) => event.preventDefault()} onDrop=${drop}>
    <h2 class="crumbs">Send files</h2>
    <p>Choose files, or drop them here. Other people with this link cannot see them. The link accepts another ${bytes(page.upload_bytes_left)}.</p>
    <button class="primary" onClick=${() => chooser.current.click()}>Choose files</button>
    <input type="file" multiple hidden ref=${chooser} onChange=${choose} /></section>`;
}

export function Guest() {
  const [state, setState] = useState({});
  const load = async (/** @type {string | undefined} */ password) => {
    const below = location.hash.slice(1), credential = String.fromCharCode(...new TextEncoder().encode(`:${password}`));
    const headers = password ? { Authorization: `Basic ${btoa(credential)}` } : {};
    const next = await get(`?list=${below}`, { headers }).then(page => ({ page }), error => ({ problem: explained(error), isLocked: [401, 429].includes(error.status) }));
    if (below === location.hash.slice(1)) setState({ below, ...next });
  };
  useEffect(() => {
    const reload = () => load(undefined);
    addEventListener('hashchange', reload);
    uploads.addEventListener('stored', reload);
    reload();
  }, []);
  const { page, below, problem, isLocked } = state;
  return html`<header><h1>Shared with you</h1></header><main class="files">
    ${isLocked ? html`<${Unlock} problem=${problem} onPassword=${load} />`
      : problem ? html`<p class="bad" role="alert">${problem} <a href=${location.pathname}>Start again</a></p>`
      : !page ? html`<p class="soft">Loading…</p>`
      : page.kind === 'upload' ? html`<${Inbox} page=${page} />`
      : page.kind === 'directory' ? html`<${Folder} page=${page} below=${below} />`
      : html`<h2 class="crumbs">${page.name}</h2><a class="button primary" href=${`?file=${below}`} download=${page.name}>Download</a>`}</main>
    <${UploadList} />`;
}
