// @ts-check
// The dialog that creates a share link.

import { html, useEffect, useRef, useState } from './preact.js';
import { Dialog, FormDialog } from './widgets.js';
import { Checkbox, Field } from './snapshot-dialogs.js';
import { isPast } from './listing.js';
import { parseSize, permitted, post, time } from './node.js';

/** @typedef {{ url: string, expires: string, id: string }} NewShare */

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

/** @param {{ entries: { name: string, url: string, isFolder: boolean, inode: number }[], onClose: () => void }} props */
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
    <p>${isInbox ? 'Anybody with the link can add files to this folder without logging in, but cannot see or replace any.'
      : `Anybody with the link can download ${entry.isFolder ? 'everything in this folder' : 'this file'}${isPast(entry) ? ' as it is in this snapshot' : ', including later changes'}, without logging in.`}</p>
    ${entry.isFolder && permitted.mayWrite && !isPast(entry) && html`<${Checkbox} label="For uploads only" checked=${isInbox} onChange=${() => setIsInbox(!isInbox)} />`}
    ${isInbox && html`<${Field} label="Total size" name="size" defaultValue="10 GiB" required />`}
    <${Field} label="Password" name="password" minlength="8" autocomplete="off" placeholder="None" />
    <p>The link expires after:</p>
    ${Object.entries(DURATIONS).map(([label, seconds]) => html`<label class="choice">
      <input type="radio" name="seconds" value=${seconds} defaultChecked=${seconds === DEFAULT_S} autofocus=${seconds === DEFAULT_S} /><span>${label}</span></label>`)}</${FormDialog}>`;
}
