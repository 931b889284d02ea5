// The upload queue, with progress and cancellation. Each file goes to the folder that was open when the file was added.

import { html, useEffect, useState } from './preact.js';
import { bytes, call, counted, decoded, encoded, explained, number, ApiError } from './node.js';

const RUNNING_MAX = 3;
/** A folder may have thousands of files: uploads that need attention or are in progress are shown first. */
const ROWS_MAX = 50, STATES = ['failed', 'running', 'blocked', 'waiting', 'done', 'cancelled'];
const REDRAW_MS = 100;

/** All uploads since the page was loaded. An item is waiting, running, blocked (the name is taken), done, failed or cancelled. */
class Uploads extends EventTarget {
  items = [];

  /** `folder` is percent-encoded, and ends in a slash or is empty. The `name` of a file is its path relative to `folder`. */
  add(folder, files) {
    for (const { file, name } of files) this.items.push({ file, name, folder, path: folder + encoded(name), state: 'waiting', sent: 0 });
    this.#startNext();
  }

  /** Adds files for the upload link at the path `link`, which neither replaces a file nor tells whether one exists. */
  addToLink(link, files) {
    for (const file of files) this.items.push({ file, name: file.name, folder: '', link, path: encodeURIComponent(file.name), state: 'waiting', sent: 0 });
    this.#startNext();
  }

  /** Adds dropped files and folders recursively, including empty folders. */
  async addDropped(folder, entries) {
    const read = async entry => ({ file: await new Promise((...ends) => entry.file(...ends)), name: entry.fullPath.slice(1) });
    this.add(folder, await Promise.all(entries.filter(entry => entry.isFile).map(read)));
    for (const entry of entries.filter(entry => entry.isDirectory)) {
      await call('MKCOL', `/dav/${folder}${encoded(entry.fullPath.slice(1))}/`).catch(error => { if (error.status !== 405) throw error; });
      const reader = entry.createReader();
      // A reader returns entries in batches; an empty batch marks the end.
      for (let some; (some = await new Promise((...ends) => reader.readEntries(...ends))).length;) await this.addDropped(folder, some);
    }
  }

  inState(...states) { return this.items.filter(item => states.includes(item.state)); }

  areRunning() { return this.items.some(item => ['waiting', 'running'].includes(item.state)); }

  cancel(items) {
    for (const item of items) Object.assign(item, { state: 'cancelled' }).request?.abort();
    this.#startNext();
  }

  /** Retries blocked uploads, overwriting the existing files. */
  replace(items) {
    for (const item of items) Object.assign(item, { state: 'waiting', replaces: true });
    this.#startNext();
  }

  forgetEnded() {
    this.items = this.inState('waiting', 'running', 'blocked');
    this.#tell();
  }

  #tell() { this.dispatchEvent(new Event('change')); }

  #change(item, changes) {
    Object.assign(item, changes);
    this.#startNext();
  }

  #startNext() {
    const running = this.inState('running').length;
    const next = this.inState('waiting').slice(0, Math.max(0, RUNNING_MAX - running));
    for (const item of next) {
      item.state = 'running';
      this.#upload(item);
    }
    this.#tell();
  }

  async #upload(item) {
    try {
      const isTaken = !item.replaces && !item.link && await exists(item.path);
      if (item.state !== 'running') return;
      if (isTaken) return this.#change(item, { state: 'blocked' });
      await this.#send(item);
      this.#change(item, { state: 'done', sent: item.file.size });
      this.dispatchEvent(new CustomEvent('stored', { detail: item.folder }));
    } catch (error) {
      if (item.state === 'cancelled') return;
      const wasTaken = error.status === 412;
      this.#change(item, wasTaken ? { state: 'blocked' } : { state: 'failed', problem: explained(error) });
    }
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
      request.open('PUT', (item.link ?? '/upload/') + item.path);
      if (!item.replaces) request.setRequestHeader('If-None-Match', '*');
      request.send(item.file);
    });
  }
}

async function exists(path) {
  try {
    await call('HEAD', `/download/${path}`);
    return true;
  } catch (error) {
    if (error.status === 404) return false;
    if (error.status === 409) throw new ApiError(409, { message: 'a folder or a link has this name' });
    throw error;
  }
}

export const uploads = new Uploads();

function Row({ item }) {
  const share = item.file.size ? item.sent / item.file.size : 1;
  const states = {
    waiting: 'waiting',
    // Once everything is sent, the cluster still has to store the last chunks.
    running: share < 1 ? `${Math.floor(share * 100)}%` : 'storing',
    blocked: 'already exists',
    done: 'stored',
    failed: item.problem,
    cancelled: 'cancelled',
  };
  return html`<li class=${item.state}><span class="name" title=${`/${decoded(item.path)}`}>${item.name}</span>
    <span class="state">${bytes(item.file.size)}, ${states[item.state]}</span>
    ${item.state === 'running' && html`<progress value=${share} aria-label=${item.name}></progress>`}
    ${item.state === 'blocked' && html`<button onClick=${() => uploads.replace([item])}>Replace</button>`}
    ${['waiting', 'running', 'blocked'].includes(item.state) && html`
      <button aria-label=${`Cancel ${item.name}`} onClick=${() => uploads.cancel([item])}>${item.state === 'blocked' ? 'Skip' : 'Cancel'}</button>`}
  </li>`;
}

/** The upload panel at the bottom of the page. It is hidden when there are no uploads. */
export function UploadList() {
  const [, redraw] = useState(0);
  useEffect(() => {
    let timer;
    const changed = () => { timer ??= setTimeout(() => { timer = null; redraw(count => count + 1); }, REDRAW_MS); };
    uploads.addEventListener('change', changed);
    return () => uploads.removeEventListener('change', changed);
  }, []);
  if (!uploads.items.length) return null;
  const open = uploads.inState('waiting', 'running'), blocked = uploads.inState('blocked'), hidden = uploads.items.length - ROWS_MAX;
  const shown = hidden > 0 ? STATES.flatMap(state => uploads.inState(state)).slice(0, ROWS_MAX) : uploads.items;
  return html`<aside class="uploads" aria-label="Uploads">
    <div class="row"><b role="status">${open.length ? `${counted(open.length, 'upload')} remaining` : `${number(uploads.inState('done').length)} of ${counted(uploads.items.length, 'file')} stored`}</b>
      ${blocked.length > 1 && html`<button onClick=${() => uploads.replace(blocked)}>Replace ${number(blocked.length)}</button><button onClick=${() => uploads.cancel(blocked)}>Skip ${number(blocked.length)}</button>`}
      ${open.length > 1 && html`<button onClick=${() => uploads.cancel(uploads.inState('waiting', 'running'))}>Cancel all</button>`}
      <button class="plain" onClick=${() => uploads.forgetEnded()}>Clear</button></div>
    <ul>${shown.map(item => html`<${Row} item=${item} />`)}${hidden > 0 && html`<li class="soft">and ${number(hidden)} more</li>`}</ul></aside>`;
}
