// File previews: pictures, video, audio, PDF and text.

import { html, useEffect, useState } from './preact.js';
import { typeOf } from './icons.js';
import { Dialog } from './widgets.js';
import { bytes, call, explained, time } from './node.js';

/** Maximum number of bytes shown of a text file. */
const TEXT_BYTES_MAX = 64 << 10;

/** The viewer for each file type; other types are shown as text. Media players seek with range requests. */
const VIEWERS = {
  picture: ({ url, name, onError }) => html`<img src=${url} alt=${name} onError=${onError} />`,
  video: ({ url, onError }) => html`<video src=${url} controls playsinline preload="metadata" onError=${onError}></video>`,
  audio: ({ url, onError }) => html`<audio src=${url} controls preload="metadata" onError=${onError}></audio>`,
  pdf: ({ url, name }) => navigator.pdfViewerEnabled ? html`<iframe src=${url} title=${name}></iframe>` : html`<${NotShown} />`,
};

const NotShown = () => html`<p class="soft">This browser cannot show the file. Download it instead.</p>`;

function Text({ url, size }) {
  const [text, setText] = useState(null);
  useEffect(() => {
    call('GET', url, { headers: { Range: `bytes=0-${TEXT_BYTES_MAX - 1}` } })
      .then(response => response.text())
      .then(setText, error => setText({ problem: explained(error) }));
  }, []);
  if (text === null) return html`<p class="soft">Loading…</p>`;
  if (text.problem) return html`<p class="bad" role="alert">${text.problem}</p>`;
  if (text.includes('\0')) return html`<${NotShown} />`;
  return html`<pre tabindex="0">${text}</pre>${size > TEXT_BYTES_MAX && html`<p class="soft">Only the beginning is shown.</p>`}`;
}

export function Preview({ entries: [entry], onClose, children }) {
  const { name, size, mtime } = entry, url = `/download/${entry.url}`, [failedUrl, setFailedUrl] = useState(null);
  const Viewer = failedUrl === url ? NotShown : VIEWERS[typeOf(entry)] ?? Text;
  return html`<${Dialog} title=${name} onClose=${onClose} wide>
    <div class=${children ? 'stage' : ''}>${size ? html`<${Viewer} key=${url} url=${url} name=${name} size=${size} onError=${() => setFailedUrl(url)} />` : html`<p class="soft">This file is empty.</p>`}</div>
    ${children}
    <div class="row end"><span class="soft">${bytes(size)}, ${time(mtime)}</span>
      <button onClick=${onClose}>Close</button><a class="button primary" href=${url} download=${name}>Download</a></div></${Dialog}>`;
}
