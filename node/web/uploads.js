// The upload queue, with progress and cancellation. Each file goes to the folder that was open when the file was added.
//
// Files are stored through WebDAV, which finds a name in either Unicode form, and does not recreate a folder that has been renamed.

import { html, useEffect, useState } from './preact.js';
import { bytes, call, counted, decoded, encoded, explained, number, ApiError } from './node.js';

const RUNNING_MAX = 3;
/** A folder may have thousands of files: uploads that need attention or are in progress are shown first. */
const ROWS_MAX = 50, STATES = ['failed', 'running', 'blocked', 'stranded', 'waiting', 'done', 'cancelled'];
const REDRAW_MS = 100;
/** While the node is away, the queue asks at this interval whether it is back. */
const PROBE_MS = 1000;
/** An upload that breaks this often, although the node was ready each time, has failed. */
const ATTEMPTS_MAX = 5;

const isOutage = error => !(error instanceof ApiError) || [408, 502, 503, 504].includes(error.status);
/** Returns the paths of the folders that lead to `path`, outermost first. Each ends in a slash. */
const foldersOf = path => [...path.matchAll(/\//g)].map(({ index }) => path.slice(0, index + 1));
/** Chromium reports the year 1601 for the time 0. */
const secondsOf = file => file.lastModified <= Date.UTC(1601, 0) ? 0 : Math.floor(file.lastModified / 1000);

/**
 * All uploads since the page was loaded. An item is waiting, running, blocked (the name is taken), stranded (its folder is gone), done,
 * failed or cancelled. Paths are percent-encoded.
 */
class Uploads extends EventTarget {
  items = [];
  isPaused = false;

  /**
   * `folder` ends in a slash or is empty. The `name` of a file is its path relative to `folder`. `made` has a promise for each folder
   * that this batch creates, so that none is created twice.
   */
  add(folder, files, made = new Map()) {
    for (const { file, name } of files) this.items.push({ file, name, made, path: folder + encoded(name), state: 'waiting', sent: 0, attempts: 0 });
    for (const known of foldersOf(folder)) made.set(known, null);
    this.#startNext();
  }

  /** Adds files for the upload link at the path `link`, which neither replaces a file nor tells whether one exists. */
  addToLink(link, files) {
    for (const file of files) this.items.push({ file, name: file.name, link, path: encodeURIComponent(file.name), state: 'waiting', sent: 0, attempts: 0 });
    this.#startNext();
  }

  /** Adds dropped files and folders recursively, including empty folders. */
  async addDropped(folder, entries, made = new Map()) {
    const read = async entry => ({ file: await new Promise((...ends) => entry.file(...ends)), name: entry.fullPath.slice(1) });
    this.add(folder, await Promise.all(entries.filter(entry => entry.isFile).map(read)), made);
    for (const entry of entries.filter(entry => entry.isDirectory)) {
      // The files in it report a failure.
      await provide(`${folder}${encoded(entry.fullPath.slice(1))}/`, made).catch(error => { if (error.status === 403) throw error; });
      const reader = entry.createReader();
      // A reader returns entries in batches; an empty batch marks the end.
      for (let some; (some = await new Promise((...ends) => reader.readEntries(...ends))).length;) await this.addDropped(folder, some, made);
    }
  }

  inState(...states) { return this.items.filter(item => states.includes(item.state)); }

  areRunning() { return this.items.some(item => ['waiting', 'running'].includes(item.state)); }

  cancel(items) {
    for (const item of items) Object.assign(item, { state: 'cancelled' }).request?.abort();
    this.#startNext();
  }

  /** Queues `items` again, with these `changes`. */
  retry(items, changes) {
    for (const item of items) Object.assign(item, { state: 'waiting', attempts: 0 }, changes);
    this.#startNext();
  }

  /** Sends what remains for the folder `from` to the folder `to`. */
  redirect(from, to) {
    const made = new Map(foldersOf(to).map(known => [known, null]));
    const moved = this.items.filter(item => item.state !== 'done' && !item.link && item.path.startsWith(from));
    for (const item of moved) Object.assign(item, { path: to + item.path.slice(from.length), made });
    this.retry(moved.filter(item => item.state === 'stranded'));
  }

  forgetEnded() {
    this.items = this.inState('waiting', 'running', 'blocked', 'stranded');
    this.#tell();
  }

  #tell() { this.dispatchEvent(new Event('change')); }

  #startNext() {
    const room = this.isPaused ? 0 : Math.max(0, RUNNING_MAX - this.inState('running').length);
    for (const item of this.inState('waiting').slice(0, room)) {
      Object.assign(item, { state: 'running', sent: 0 });
      this.#upload(item).then(changes => {
        if (item.state === 'running') Object.assign(item, changes);
        this.#startNext();
      });
    }
    this.#tell();
  }

  /** Makes one attempt, and returns the changes to `item`. */
  async #upload(item) {
    const { path } = item;
    try {
      const existing = item.link ? null : await prepare(item);
      if (item.state !== 'running') return {};
      // The response to the last attempt may have been lost.
      const isStored = item.wasSent && existing?.size === item.file.size && existing.seconds === secondsOf(item.file);
      if (existing && !item.replaces && !isStored) return { state: 'blocked' };
      if (!isStored || item.replaces) await this.#send(item);
      this.dispatchEvent(new CustomEvent('stored', { detail: item.path }));
      return { state: 'done', sent: item.file.size };
    } catch (error) {
      if (item.state !== 'running' || path !== item.path) return { state: 'waiting' };
      // A browser may report an early rejection as a broken connection.
      const gone = !item.link && (error.code === 'no_directory' || !error.status) && await firstMissing(foldersOf(path));
      if (gone) return path === item.path ? { state: 'stranded', gone } : { state: 'waiting' };
      if (error.status === 412 && !item.wasSent) return { state: 'blocked' };
      // A link does not tell whether the file has arrived, and would store it twice.
      if (item.link && item.sent === item.file.size && !error.status) return { state: 'failed', problem: 'it is unknown whether the file has arrived' };
      if ((!isOutage(error) && error.status !== 412) || ++item.attempts === ATTEMPTS_MAX) return { state: 'failed', problem: explained(error) };
      this.#pause();
      return { state: 'waiting', wasSent: item.wasSent || item.sent === item.file.size };
    }
  }

  /** Starts no upload until the node is ready. */
  async #pause() {
    if (this.isPaused) return;
    this.isPaused = true;
    do await new Promise(go => setTimeout(go, PROBE_MS));
    while (this.areRunning() && !await call('GET', '/readyz').catch(() => false));
    this.isPaused = false;
    this.#startNext();
  }

  /** Uses XMLHttpRequest, because fetch does not report upload progress. */
  #send(item) {
    return new Promise((resolve, reject) => {
      const request = item.request = new XMLHttpRequest();
      request.upload.onprogress = event => { item.sent = event.loaded; this.#tell(); };
      request.onload = () => {
        if (request.status < 300) return resolve();
        let body = {};
        try { body = JSON.parse(request.responseText); } catch { /* The status code is reported instead. */ }
        reject(new ApiError(request.status, body));
      };
      request.onerror = request.onabort = () => reject(new TypeError());
      request.open('PUT', (item.link ?? '/dav/') + item.path);
      request.setRequestHeader('X-OC-Mtime', secondsOf(item.file));
      // The browser would take the type from the name, and that of a saved web page begins with multipart/.
      request.setRequestHeader('Content-Type', 'application/octet-stream');
      if (!item.replaces) request.setRequestHeader('If-None-Match', '*');
      request.send(item.file);
    });
  }
}

/** Creates the folders of `path` that `made` lacks. */
async function provide(path, made) {
  for (const folder of foldersOf(path)) {
    if (!made.has(folder)) {
      made.set(folder, call('MKCOL', `/dav/${folder}`).catch(error => {
        if (error.status === 405) return;
        made.delete(folder);
        throw error;
      }));
    }
    await made.get(folder);
  }
}

/** Returns the headers of the response to HEAD, or null if `url` does not exist. */
const head = url => call('HEAD', url).then(response => response.headers, error => error.status === 404 ? null : Promise.reject(error));

/** Creates the folders of `item`. Returns the size and the time of the file that has its name, if any. */
async function prepare({ path, made }) {
  await provide(path, made);
  const found = await head(`/download/${path}`).catch(error => {
    throw error.status === 409 ? new ApiError(409, { message: 'a folder or a link has this name' }) : error;
  }) ?? (/%[89a-f]/i.test(path) ? await head(`/dav/${path}`) : null);
  return found && { size: Number(found.get('Content-Length')), seconds: Date.parse(found.get('Last-Modified')) / 1000 };
}

async function firstMissing(folders) {
  for (const folder of folders) {
    if (await call('PROPFIND', `/dav/${folder}`, { headers: { Depth: '0' } }).then(() => false, error => error.status === 404)) return folder;
  }
  return null;
}

export const uploads = new Uploads();

function Row({ item }) {
  const share = item.file.size ? item.sent / item.file.size : 1;
  const states = {
    waiting: 'waiting',
    // Once everything is sent, the cluster still has to store the last chunks.
    running: share < 1 ? `${Math.floor(share * 100)}%` : 'storing',
    blocked: 'already exists',
    stranded: 'its folder is gone',
    done: 'stored',
    failed: item.problem,
    cancelled: 'cancelled',
  };
  const [, above, name] = /^(.*\/)?(.*)$/s.exec(item.name), isAsking = ['blocked', 'stranded'].includes(item.state);
  return html`<li class=${item.state}><span class="name" title=${`/${decoded(item.path)}`}>${name} <small>${above && `in ${above}`}</small></span>
    <span class="state">${bytes(item.file.size)}, ${states[item.state]}</span>
    ${item.state === 'running' && html`<progress value=${share} aria-label=${item.name}></progress>`}
    ${item.state === 'blocked' && html`<button onClick=${() => uploads.retry([item], { replaces: true })}>Replace</button>`}
    ${(isAsking || ['waiting', 'running'].includes(item.state)) && html`
      <button aria-label=${`Cancel ${item.name}`} onClick=${() => uploads.cancel([item])}>${isAsking ? 'Skip' : 'Cancel'}</button>`}
  </li>`;
}

/** Asks where the uploads go whose folder has been renamed or deleted. `folder` is the open one, if files can be added to it. */
function Stranded({ folder }) {
  const stranded = uploads.inState('stranded'), gone = stranded[0]?.gone;
  return gone && html`<p role="alert">The folder /${decoded(gone)} was renamed or deleted. Open the folder that should get its remaining files.${' '}
    <button disabled=${folder === undefined} onClick=${() => uploads.redirect(gone, folder)}>Upload them here</button>${' '}
    <button onClick=${() => uploads.cancel(uploads.inState('waiting', 'stranded').filter(item => item.path.startsWith(gone)))}>Skip them</button></p>`;
}

/** The upload panel at the bottom of the page. It is hidden when there are no uploads. */
export function UploadList({ folder }) {
  const [, redraw] = useState(0);
  useEffect(() => {
    let timer;
    const changed = () => { timer ??= setTimeout(() => { timer = null; redraw(count => count + 1); }, REDRAW_MS); };
    uploads.addEventListener('change', changed);
    return () => uploads.removeEventListener('change', changed);
  }, []);
  if (!uploads.items.length) return null;
  const open = uploads.inState('waiting', 'running'), blocked = uploads.inState('blocked'), failed = uploads.inState('failed'), hidden = uploads.items.length - ROWS_MAX;
  const shown = hidden > 0 ? STATES.flatMap(state => uploads.inState(state)).slice(0, ROWS_MAX) : uploads.items;
  return html`<aside class="uploads" aria-label="Uploads">
    <div class="row"><b role="status">${open.length ? `${counted(open.length, 'upload')} remaining` : `${number(uploads.inState('done').length)} of ${counted(uploads.items.length, 'file')} stored`}</b>
      ${blocked.length > 1 && html`<button onClick=${() => uploads.retry(blocked, { replaces: true })}>Replace ${number(blocked.length)}</button><button onClick=${() => uploads.cancel(blocked)}>Skip ${number(blocked.length)}</button>`}
      ${failed.length > 0 && html`<button onClick=${() => uploads.retry(failed)}>Retry ${number(failed.length)}</button>`}
      ${open.length > 1 && html`<button onClick=${() => uploads.cancel(uploads.inState('waiting', 'running'))}>Cancel all</button>`}
      <button class="plain" onClick=${() => uploads.forgetEnded()}>Clear</button></div>
    ${uploads.isPaused && open.length > 0 && html`<p role="status">The node is not available. The uploads continue when it is back; keep this page open.</p>`}
    <${Stranded} folder=${folder} />
    <ul>${shown.map(item => html`<${Row} item=${item} />`)}${hidden > 0 && html`<li class="soft">and ${number(hidden)} more</li>`}</ul></aside>`;
}
