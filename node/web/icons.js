// @ts-check
// File types and their icons. The type of a regular file is guessed from its extension.

import { html } from './preact.js';

/** @typedef {{ name: string, url: string, kind: string, size: number }} Entry A directory entry; `url` is its percent-encoded path. */

const SHEET = 'M5 3h9l5 5v13H5zM14 3v5h5';

/** SVG paths on a 24 by 24 grid. */
const SHAPES = {
  directory: 'M3 5h7l2 3h9v11H3z',
  symlink: 'M5 20v-5a6 6 0 0 1 6-6h9M15 4l5 5-5 5',
  picture: 'M3 5h18v14H3zM3 17l6-6 5 5 3-3 4 4M16 9h.5',
  video: 'M3 5h18v14H3zM10 9l5 3-5 3z',
  audio: 'M4 10v4M8 7v10M12 4v16M16 8v8M20 11v2',
  pdf: `${SHEET}M8 13h8v4H8z`,
  document: `${SHEET}M8 13h8M8 17h6`,
  archive: 'M3 4h18v5H3zM5 9v11h14V9M10 13h4',
  code: 'M8 7l-5 5 5 5M16 7l5 5-5 5M13 5l-2 14',
  file: SHEET,
};

/** @type {[keyof typeof SHAPES, RegExp][]} */
const EXTENSIONS = [
  ['picture', /\.(avif|bmp|gif|ico|jpe?g|png|svg|webp)$/i],
  ['video', /\.(m4v|mkv|mov|mp4|ogv|webm)$/i],
  ['audio', /\.(aac|flac|m4a|mp3|oga|ogg|opus|wav)$/i],
  ['pdf', /\.pdf$/i],
  ['document', /\.(csv|docx?|log|md|od[pst]|pptx?|rtf|txt|xlsx?)$/i],
  ['archive', /\.(7z|bz2|deb|gz|iso|rar|rpm|tar|tgz|xz|zip|zst)$/i],
  ['code', /\.(c|cpp|css|go|h|html|java|js|json|py|rs|sh|sql|toml|ts|xml|ya?ml)$/i],
];

/** @param {Entry} entry */
export function typeOf({ kind, name }) {
  if (kind === 'directory' || kind === 'symlink') return kind;
  return EXTENSIONS.find(([, pattern]) => kind === 'file' && pattern.test(name))?.[0] ?? 'file';
}

/** @param {{ entry: Entry }} props */
export function Icon({ entry }) {
  const type = typeOf(entry);
  return html`<svg class="icon" viewBox="0 0 24 24" role="img" aria-label=${type}><path d=${SHAPES[type]} /></svg>`;
}
