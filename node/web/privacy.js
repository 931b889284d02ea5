// @ts-check
// The dialogs that make an entry of a team's folder private, and that open entries to the team.

import { html, useState } from './preact.js';
import { FormDialog } from './widgets.js';
import { Checkbox } from './snapshot-dialogs.js';
import { call, counted, permitted, post } from './node.js';

/**
 * @typedef {{ name: string, url: string, uid: number, mode: string, isFolder: boolean }} Entry
 * @typedef {{ changed: number, private: number }} Opened
 */

/** Whether the entry is in one of the user's team folders. */
const isInTeamFolder = (/** @type {Entry} */ { url }) => permitted.folders.some(folder => folder.isTeam && url.startsWith(folder.url));

/** Whether the user may decide who can open the entry. */
export const isOwnInTeamFolder = (/** @type {Entry} */ entry) =>
  isInTeamFolder(entry) && /** @type {Record<number, string>} */ (permitted.userNames)[entry.uid] === permitted.user;

/** Whether nobody but its owner can use an entry of a team's folder. */
export const isPrivate = (/** @type {Entry} */ entry) => isInTeamFolder(entry) && entry.mode.endsWith('00');

const leftPrivate = (/** @type {Opened} */ opened) => opened.private ? ` ${counted(opened.private, 'item in it stays', 'items in it stay')} private.` : '';

/** @param {{ entries: Entry[], onChanged: (note: string) => void, onClose: () => void }} props */
export function Privacy({ entries: [entry], onChanged, onClose }) {
  const [isForOwner, setIsForOwner] = useState(isPrivate(entry));
  const save = async (/** @type {FormData} */ form) => {
    const body = JSON.stringify({ private: isForOwner, open_private_contents: form.has('contents') });
    const opened = await (await call('PUT', `/privacy/${entry.url}`, { body, keepalive: true })).json();
    onChanged(isForOwner ? `${entry.name} is private.` : `${entry.name} is open to the team.${leftPrivate(opened)}`);
  };
  const choice = (/** @type {string} */ label, /** @type {boolean} */ value) => html`
    <label class="choice check"><input type="radio" name="who" aria-label=${label} checked=${isForOwner === value}
      onChange=${() => setIsForOwner(value)} /><span>${label}</span></label>`;
  return html`<${FormDialog} title=${`Who can use ${entry.name}?`} verb="Save" action=${save} onClose=${onClose}>
    ${choice('The team', false)}${choice('Only me', true)}
    ${entry.isFolder && !isForOwner && html`<${Checkbox} label="Also open my private items in it" name="contents" />`}
    ${isForOwner && html`<p class="soft">The team still sees its name${entry.isFolder ? '' : ', and can delete it'}. Your own links to it keep working.</p>`}</${FormDialog}>`;
}

/** @param {{ group: { name: string, directory: string? } } & import('./snapshot-dialogs.js').Callbacks} props */
export function OpenFolder({ group: { name, directory }, onDone, onClose }) {
  const open = async (/** @type {FormData} */ form) => {
    const opened = await post(`/groups/${name}/open?private=${form.has('private')}`);
    onDone(`/${directory} is open to ${name}: ${counted(opened.changed, 'item was', 'items were')} changed.${leftPrivate(opened)}`);
  };
  return html`<${FormDialog} title=${`Open /${directory} to ${name}?`} verb="Open" action=${open} onClose=${onClose}>
    <p>The members will be able to change everything in the folder that is not private, such as files from an earlier server.</p>
    <${Checkbox} label="Also open private items" name="private" /></${FormDialog}>`;
}
