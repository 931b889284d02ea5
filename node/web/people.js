// @ts-check
// The users and groups on the access page, with their dialogs.

import { html, useState } from './preact.js';
import { FormDialog } from './widgets.js';
import { Issue, Section, numberIn, textIn } from './access-dialogs.js';
import { Checkbox, Field } from './snapshot-dialogs.js';
import { OpenFolder } from './privacy.js';
import { call, capitalized, counted, parseSize, post, time } from './node.js';

/**
 * @typedef {import('./snapshot-dialogs.js').Callbacks} Callbacks
 * @typedef {import('./snapshots.js').Show} Show
 * @typedef {import('./node.js').ApiError} ApiError
 * @typedef {{ name: string, uid: number, gid: number, groups: string[], home: string, password: string, last_use: string? }} User
 * @typedef {{ name: string, gid: number, directory: string?, members: string[] }} Group
 * @typedef {{ name: string, scope: string, user: string?, ended: boolean }} Token
 */

/** @type {Record<string, string>} */
const PASSWORD_STATES = { pending: 'has not chosen a password yet', none: 'no password' };

/** @type {<T>(list: T[] | ApiError) => T[]} */
const orNone = list => Array.isArray(list) ? list : [];

/** @param {{ name: string, url: string, expires: string, warning: string? }} link */
const passwordLink = ({ name, url, expires, warning }) => ({
  value: url, warning, advice: `Send it only to ${name}, who chooses a password with it. It works once, until ${time(expires)}.`,
});

/** @param {{ groups: Group[], own?: string[] }} props */
const GroupChoice = ({ groups, own = [] }) => groups.map(({ name }) => html`
  <${Checkbox} key=${name} label=${`Member of ${name}`} name="groups" value=${name} defaultChecked=${own.includes(name)} />`);

/** @param {{ groups: Group[] } & Callbacks} props */
function AddUser({ groups, ...callbacks }) {
  const create = async (/** @type {FormData} */ form) => passwordLink(await post('/users', {
    name: textIn(form, 'name'), groups: form.getAll('groups'), quota_bytes: parseSize(textIn(form, 'quota')),
    uid: numberIn(form, 'uid'), gid: numberIn(form, 'gid'), home: textIn(form, 'home') || null,
  }));
  return html`<${Issue} title="Add a user" label="Link" create=${create} ...${callbacks}>
    <${Field} label="Name, in lower case" name="name" autocapitalize="none" required autofocus />
    <${Field} label="Size of the home" name="quota" placeholder="Unlimited" /><${GroupChoice} groups=${groups} />
    <details><summary>After a migration</summary>
      <${Field} label="User ID" name="uid" type="number" min="1" placeholder="Automatic" />
      <${Field} label="Primary group ID" name="gid" type="number" min="1" placeholder="The user ID" />
      <${Field} label="Home" name="home" placeholder="home/NAME" /></details></${Issue}>`;
}

/** @param {{ user: User } & Callbacks} props */
function ResetPassword({ user: { name }, ...callbacks }) {
  const create = async () => passwordLink(await post(`/users/${name}/password`));
  return html`<${Issue} title=${`New password for ${name}`} label="Link" create=${create} ...${callbacks}>
    <input type="hidden" name="name" value=${name} /><p>The present password stops working, and ${name} is logged out everywhere.</p></${Issue}>`;
}

/** @param {{ user: User } & Callbacks} props */
function InviteLaptop({ user: { name }, ...callbacks }) {
  const create = async (/** @type {FormData} */ form) => {
    const { invitation, warning, expires } = await post('/invitations', { mount: { name: textIn(form, 'name'), scope: 'write', user: name } });
    return { value: invitation, warning, advice: html`On that machine, run <code>sudo quorumfs join DIRECTORY</code>, and paste it. It works once, until ${time(expires)}.` };
  };
  return html`<${Issue} title=${`Invite a machine of ${name}`} label="Invitation" create=${create} ...${callbacks}>
    <p>The machine mounts the home and the team folders of ${name}.</p><${Field} label="Name of the machine" name="name" required autofocus /></${Issue}>`;
}

/** @param {{ user: User, groups: Group[] } & Callbacks} props */
function EditGroups({ user, groups, onDone, onClose }) {
  const save = async (/** @type {FormData} */ form) => {
    for (const { name } of groups) {
      const isWanted = form.getAll('groups').includes(name);
      if (isWanted !== user.groups.includes(name)) await call(isWanted ? 'PUT' : 'DELETE', `/groups/${name}/members/${user.name}`);
    }
    onDone(`The groups of ${user.name} were changed. A Samba server needs the same change.`);
  };
  return html`<${FormDialog} title=${`Groups of ${user.name}`} verb="Save" action=${save} onClose=${onClose}>
    <${GroupChoice} groups=${groups} own=${user.groups} />
    <p class="soft">Leaving a group ends the mounts of its folder. After joining one, a laptop needs another invitation.</p></${FormDialog}>`;
}

/** @param {{ user: User, users: User[], tokens: Token[] } & Callbacks} props */
function RemoveUser({ user: { name, home }, users, tokens, onDone, onClose }) {
  const links = tokens.filter(token => token.scope === 'link' && token.user === name);
  const remove = async (/** @type {FormData} */ form) => {
    const heir = form.get('heir'), filesTo = form.get('files_to'), query = [heir && `links_to=${heir}`, filesTo && `files_to=${filesTo}`].filter(Boolean).join('&');
    const { handed_over: handed, files_moved_to: moved } = await (await call('DELETE', `/users/${name}${query && `?${query}`}`)).json();
    onDone(`${name} was removed.${moved ? ` The home is now /${moved}.` : ''}${heir ? ` ${heir} has taken over ${counted(handed.length, 'link')}.` : ''} If you use Samba, run "smbpasswd -x ${name}" on its server.`);
  };
  return html`<${FormDialog} title=${`Remove ${name}?`} verb="Remove user" danger action=${remove} onClose=${onClose}>
    <p>The password, tokens, S3 keys, share links and mounts of ${name} stop working. The files stay.</p>
    <label class="field"><span>Move /${home} into the home of</span><select name="files_to"><option value="">Nobody</option>
      ${users.filter(other => other.name !== name).map(other => html`<option>${other.name}</option>`)}</select></label>
    ${links.length > 0 && html`<ul>${links.map(link => html`<li>Link to ${link.name}${link.ended && ' (ended)'}</li>`)}</ul>
      <label class="field"><span>Hand the links in common team folders to</span><select name="heir"><option value="">Nobody</option>
        ${users.filter(other => other.name !== name).map(other => html`<option>${other.name}</option>`)}</select></label>`}</${FormDialog}>`;
}

/** @param {{ users: User[] | ApiError, groups: Group[] | ApiError, tokens: Token[] | ApiError, show: Show }} props */
export function Users({ users, groups, tokens, show }) {
  const known = { users: orNone(users), groups: orNone(groups), tokens: orNone(tokens) };
  const row = (/** @type {User} */ user) => {
    const action = (/** @type {string} */ label, /** @type {Function} */ dialog) => html`
      <button class="plain" aria-label=${`${label}: ${user.name}`} onClick=${() => show(dialog, { user, ...known })}>${label}</button>`;
    return html`<tr key=${user.name}>
      <td class="name">${user.name} ${PASSWORD_STATES[user.password] && html`<span class="tag">${PASSWORD_STATES[user.password]}</span>`}<br />
        <small>${[`/${user.home}`, ...user.groups].join(', ')}</small></td>
      <td class="number when">${user.uid}:${user.gid}</td><td class="number when">${user.last_use ? time(user.last_use) : 'never'}</td>
      <td class="actions">${known.groups.length > 0 && action('Groups', EditGroups)}${action('Invite', InviteLaptop)}
        ${action('Password', ResetPassword)}${action('Remove', RemoveUser)}</td></tr>`;
  };
  return html`<${Section} title="Users" list=${users} row=${row} empty="There are no users."
    head=${html`<th>User</th><th class="number when">ID</th><th class="number when">Last use</th>`}>
    <button onClick=${() => show(AddUser, { groups: known.groups })}>Add a user</button></${Section}>`;
}

/** @param {Callbacks} callbacks */
function AddGroup({ onDone, onClose }) {
  const [name, setName] = useState('');
  const add = async (/** @type {FormData} */ form) => {
    const { warning } = await post('/groups', {
      name: name.trim(), directory: textIn(form, 'directory') || name.trim(), quota_bytes: parseSize(textIn(form, 'quota')), gid: numberIn(form, 'gid'),
    });
    onDone(`The group ${name} was added.${warning ? ` ${capitalized(warning)}.` : ''}`);
  };
  return html`<${FormDialog} title="Add a group" verb="Add" action=${add} onClose=${onClose}>
    <${Field} label="Name, in lower case" name="name" autocapitalize="none" required autofocus
      onInput=${(/** @type {{ target: HTMLInputElement }} */ event) => setName(event.target.value)} />
    <${Field} label="Team folder" name="directory" placeholder=${name} />
    <${Field} label="Size of the folder" name="quota" placeholder="Unlimited" />
    <${Field} label="Group ID" name="gid" type="number" min="1" placeholder="Automatic" /></${FormDialog}>`;
}

/** @param {{ group: Group } & Callbacks} props */
function RemoveGroup({ group: { name, directory }, onDone, onClose }) {
  const remove = async () => {
    await call('DELETE', `/groups/${name}`);
    onDone(`The group ${name} was removed.`);
  };
  return html`<${FormDialog} title=${`Remove ${name}?`} verb="Remove group" danger action=${remove} onClose=${onClose}>
    <p>All members leave the group${directory && `, and lose /${directory} with its mounts and links`}. The files stay.</p></${FormDialog}>`;
}

/** @param {{ groups: Group[] | ApiError, show: Show }} props */
export function Groups({ groups, show }) {
  const row = (/** @type {Group} */ group) => html`<tr key=${group.name}>
    <td class="name">${group.name}<br /><small>${[group.directory && `/${group.directory}`, ...group.members].filter(Boolean).join(', ')}</small></td>
    <td class="number when">${group.gid}</td>
    <td class="actions">${group.directory && html`<button class="plain" aria-label=${`Open to the team: ${group.name}`} onClick=${() => show(OpenFolder, { group })}>Open to the team</button>`}
      <button class="plain" aria-label=${`Remove: ${group.name}`} onClick=${() => show(RemoveGroup, { group })}>Remove</button></td></tr>`;
  return html`<${Section} title="Groups" list=${groups} row=${row} empty="There are no groups." head=${html`<th>Group</th><th class="number when">ID</th>`}>
    <button onClick=${() => show(AddGroup)}>Add a group</button></${Section}>`;
}
