// @ts-check
// The grid view of a folder, and the viewer that steps through its pictures.

import { html, useLayoutEffect, useState } from './preact.js';
import { Icon, typeOf } from './icons.js';
import { Preview } from './preview.js';
import { Link } from './widgets.js';

/** @import { Entry } from './icons.js' */

/** Nodes do not scale pictures, so a tile downloads the original. Larger pictures get an icon instead. */
const THUMBNAIL_BYTES_MAX = 20 << 20;

/** @param {Entry} entry */
const isPicture = entry => typeOf(entry) === 'picture';

/** @param {{ entry: Entry, isChosen: boolean, onChoice: () => void, onOpen: () => void }} props */
export function Tile({ entry, isChosen, onChoice, onOpen }) {
  const [hasFailed, setHasFailed] = useState(false);
  const thumbnail = isPicture(entry) && entry.size <= THUMBNAIL_BYTES_MAX && !hasFailed
    ? html`<img loading="lazy" decoding="async" alt="" src=${`/download/${entry.url}`} onError=${() => setHasFailed(true)} />`
    : html`<${Icon} entry=${entry} />`;
  const face = html`${thumbnail}<span>${entry.name}</span>`;
  return html`<li title=${entry.name}>
    ${entry.kind === 'directory' ? html`<${Link} class="button" href=${`/browse/${entry.url}/?view=grid`}>${face}</${Link}>`
      : html`<button disabled=${entry.kind !== 'file'} onClick=${onOpen}>${face}</button>`}
    <input type="checkbox" aria-label=${`Select ${entry.name}`} checked=${isChosen} onChange=${onChoice} /></li>`;
}

/**
 * Previews a file. From a picture, buttons and the arrow keys lead to the other pictures in `listing`.
 * @param {{ entries: Entry[], listing?: Entry[], onClose: () => void }} props
 */
export function Gallery({ entries: [opened], listing = [], onClose }) {
  const [entry, setEntry] = useState(opened);
  const pictures = listing.filter(isPicture), at = pictures.findIndex(picture => picture.url === entry.url);
  const canStep = at >= 0 && pictures.length > 1;
  /** @param {number} by */
  const step = by => setEntry(pictures[at + by] ?? entry);
  useLayoutEffect(() => {
    /** @param {KeyboardEvent} event */
    const onKey = event => {
      const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
      if (by && canStep && !event.altKey && !event.metaKey) step(by);
    };
    addEventListener('keydown', onKey);
    return () => removeEventListener('keydown', onKey);
  }, [entry, listing]);
  return html`<${Preview} entries=${[entry]} onClose=${onClose}>${canStep && html`<div class="row pages">
    <button disabled=${at === 0} onClick=${() => step(-1)}>Previous</button>
    <span role="status">Picture ${at + 1} of ${pictures.length}</span>
    <button disabled=${at === pictures.length - 1} onClick=${() => step(1)}>Next</button></div>`}</${Preview}>`;
}
