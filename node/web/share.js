// @ts-check
// The dialog that creates a share link, and the warning before a change ends one.

import { html, useEffect, useRef, useState } from './preact.js';
import { Dialog, FormDialog } from './widgets.js';
import { Checkbox, Field } from './snapshot-dialogs.js';
import { isPast } from './listing.js';
import { ApiError, counted, decoded, get, mayWriteAt, parseSize, permitted, post, time } from './node.js';

/** @typedef {{ url: string, expires: string, id: string }} NewShare */
/** @typedef {{ name: string, url: string, isFolder: boolean, inode: number }} Entry */
/** @typedef {{ name: string, links: number, links_below: number }} LinkedEntry */
/** @typedef {'rename' | 'move' | 'delete' | 'restore'} Change */

const DAY_S = 86_400;
const DEFAULT_S = 7 * DAY_S;
const DURATIONS = { '1 hour': 3600, '1 day': DAY_S, '7 days': DEFAULT_S, '30 days': 30 * DAY_S, '1 year': 365 * DAY_S };

/**
 * A dialog that shows a new secret for copying.
 * @param {{ title: string, label: string, value: string, children: unknown, onClose: () => void }} props
 */
export function Secret({ title, label, value, children, onClose }) {
  const field = useRef(), [note, setNote] = useState('');
  useEffect(() => { field.current.select(); }, []);
  const copy = async () => {
    field.current.select();
    try {
      await navigator.clipboard.writeText(value);
      setNote('Copied.');
    } catch {
      // Browsers offer the clipboard only with HTTPS or on localhost.
      setNote('Press Ctrl+C to copy it.');
    }
  };
  return html`<${Dialog} title=${title} onClose=${onClose}>
    <input ref=${field} aria-label=${label} readonly value=${value} />
    ${children}
    <div class="row end"><span role="status" class="soft">${note}</span>
      <button onClick=${onClose}>Close</button><button class="primary" onClick=${copy}>Copy ${label.toLowerCase()}</button></div></${Dialog}>`;
}

/** @param {{ title: string, share: NewShare, onClose: () => void }} props */
function Created({ title, share, onClose }) {
  return html`<${Secret} title=${title} label="Link" value=${share.url} onClose=${onClose}>
    <p>The link works until ${time(share.expires)}.</p>
    <p class="soft">${permitted.user ? 'You' : 'An administrator'} can end it earlier under Access, where it has the ID <code>${share.id}</code>.</p></${Secret}>`;
}

/**
 * Says what a link will deliver, and when it ends.
 * @param {Entry} entry
 * @param {boolean} isInbox
 */
function promise(entry, isInbox) {
  const what = entry.isFolder ? 'everything in this folder' : 'this file';
  if (isPast(entry)) return `Anybody with the link can download ${what} as it is in this snapshot, without logging in.`;
  const end = `The link ends permanently when the ${entry.isFolder ? 'folder' : 'file'} is renamed, moved or deleted.`;
  if (isInbox) return `Anybody with the link can add files to this folder without logging in, but cannot see or replace any. ${end}`;
  return `Anybody with the link can download ${what}, including later changes${entry.isFolder ? '' : ' and a file that replaces it'}, without logging in. ${end}`;
}

/** @param {{ entries: Entry[], onClose: () => void }} props */
export function Share({ entries: [entry], onClose }) {
  const [share, setShare] = useState(null), [isInbox, setIsInbox] = useState(false), title = `Share ${entry.name}`;
  if (share) return html`<${Created} title=${title} share=${share} onClose=${onClose} />`;
  const create = async (/** @type {FormData} */ form) => {
    setShare(await post(`/shares/${entry.url}`, {
      seconds: Number(form.get('seconds')), password: form.get('password') || null, upload_bytes: isInbox ? parseSize(String(form.get('size')).trim() || '0 B') : null,
    }));
    return true;
  };
  return html`<${FormDialog} title=${title} verb="Create link" action=${create} onClose=${onClose}>
    <p>${promise(entry, isInbox)}</p>
    ${entry.isFolder && mayWriteAt(entry.url) && !isPast(entry) && html`<${Checkbox} label="For uploads only" checked=${isInbox} onChange=${() => setIsInbox(!isInbox)} />`}
    ${isInbox && html`<${Field} label="Total size" name="size" defaultValue="10 GiB" required />`}
    <${Field} label="Password" name="password" minlength="8" autocomplete="off" placeholder="None" />
    <p>The link expires after:</p>
    ${Object.entries(DURATIONS).map(([label, seconds]) => html`<label class="choice">
      <input type="radio" name="seconds" value=${seconds} defaultChecked=${seconds === DEFAULT_S} autofocus=${seconds === DEFAULT_S} /><span>${label}</span></label>`)}</${FormDialog}>`;
}

/**
 * Returns the links of `entries` and of what they contain, or null if the node does not tell.
 * @param {{ url: string }[]} entries
 */
async function countLinks(entries) {
  const count = { own: 0, below: 0 }, paths = new Set(entries.map(entry => decoded(entry.url)));
  try {
    for (const folder of new Set(entries.map(entry => entry.url.replace(/[^/]+$/, '')))) {
      for (const linked of /** @type {LinkedEntry[]} */ (await get(`/links/${folder}`))) {
        if (!paths.has(decoded(folder + linked.name))) continue;
        count.own += linked.links;
        count.below += linked.links_below;
      }
    }
  } catch { return null; }
  return count;
}

/**
 * @param {{ own: number, below: number }?} count
 * @param {Change} change
 */
function warnings(count, change) {
  if (!count) return change === 'restore' ? [] : ['This ends any share links to what you have selected.'];
  const ending = { rename: count.own, move: count.own, delete: count.own + count.below, restore: 0 }[change];
  const inside = `${counted(count.below, 'share link')} to what is inside`;
  return [
    ending > 0 && `This ends ${counted(ending, 'share link')} permanently.`,
    count.below > 0 && change === 'move' && `A move to another home, team or quota can end ${inside}.`,
    count.below > 0 && change === 'restore' && `Of ${inside}, those end whose files the restore removes.`,
  ].filter(Boolean);
}

/**
 * Returns the warning about the share links that a change of `entries` ends, and a function to await before that change.
 * It fails if the user has confirmed before the warning appeared.
 * @param {{ url: string }[]} entries
 * @param {Change} change
 */
export function useLinkWarning(entries, change) {
  const [shown, setShown] = useState([]);
  const [found] = useState(() => countLinks(entries).then(count => warnings(count, change)));
  useEffect(() => { found.then(setShown); }, []);
  const requireWarned = async () => {
    if ((await found).length > shown.length) throw new ApiError(409, { message: 'Nothing was changed yet. Confirm again to go ahead.' });
  };
  return [shown.map((/** @type {string} */ text) => html`<p class="bad" role="alert">${text}</p>`), requireWarned];
}
