// @ts-check
// The users and groups on the access page, with their dialogs.

import { html, useState } from './preact.js';
import { FormDialog } from './widgets.js';
import { Issue, Section, numberIn, textIn } from './access-dialogs.js';
import { Checkbox, Field, put } from './snapshot-dialogs.js';
import { OpenFolder } from './privacy.js';
import { ApiError, call, capitalized, counted, parseSize, post, time } from './node.js';

/**
 * @typedef {import('./snapshot-dialogs.js').Callbacks} Callbacks
 * @typedef {import('./snapshots.js').Show} Show
 * @typedef {{ user: string, group: string, read_only: boolean, only: string?, missing: boolean }} Membership
 * @typedef {{ name: string, uid: number, gid: number, memberships: Membership[], home: string, home_missing: boolean, password: string, last_use: string? }} User
 * @typedef {{ name: string, gid: number, directory: string?, missing: boolean, members: string[], limited_members: Membership[] }} Group
 * @typedef {{ name: string, scope: string, user: string?, owner: string?, role: { kind: string }, ended: boolean }} Token
 */

/** @type {Record<string, string>} */
const PASSWORD_STATES = { pending: 'has not chosen a password yet', none: 'no password' };

/** @type {<T>(list: T[] | ApiError) => T[]} */
const orNone = list => Array.isArray(list) ? list : [];

/** @param {{ name: string, url: string, expires: string, warning: string? }} link */
const passwordLink = ({ name, url, expires, warning }) => ({
  value: url, warning, advice: `Send it only to ${name}, who chooses a password with it. It works once, until ${time(expires)}.`,
});

const Gone = () => html`<span class="tag">folder is gone</span>`;

/** Returns `name` with the limits of a membership. */
function withLimits(/** @type {string} */ name, /** @type {Membership} */ { read_only: reads, only, missing }) {
  const limits = [reads && 'reads', only && `only /${only}${missing ? ', which is gone' : ''}`].filter(Boolean);
  return limits.length ? `${name} (${limits.join(' ')})` : name;
}

/** @param {{ groups: Group[] }} props */
const GroupChoice = ({ groups }) => groups.map(({ name }) => html`<${Checkbox} key=${name} label=${`Member of ${name}`} name="groups" value=${name} />`);

/** @param {{ group: Group, own?: Membership }} props */
function MembershipChoice({ group: { name, directory }, own }) {
  const [isMember, setIsMember] = useState(Boolean(own));
  return html`<${Checkbox} label=${`Member of ${name}`} name="groups" value=${name} checked=${isMember} onChange=${() => setIsMember(!isMember)} />
    ${isMember && directory && html`<details class="limits" open=${Boolean(own?.read_only || own?.only)}><summary>Limits in /${directory}</summary>
      <${Checkbox} label=${`May only read ${name}`} name=${`read ${name}`} defaultChecked=${own?.read_only} />
      <${Field} label="Reaches only this subfolder" name=${`only ${name}`} defaultValue=${own?.only ?? ''} placeholder=${`${directory}/NAME`} /></details>`}`;
}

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
  const membershipIn = (/** @type {string} */ name) => user.memberships.find(({ group }) => group === name);
  const save = async (/** @type {FormData} */ form) => {
    for (const { name } of groups) {
      const url = `/groups/${name}/members/${user.name}`, own = membershipIn(name);
      const limits = { read_only: form.has(`read ${name}`), only: textIn(form, `only ${name}`) || null };
      if (!form.getAll('groups').includes(name)) {
        if (own) await call('DELETE', url);
      } else if (own?.read_only !== limits.read_only || own.only !== limits.only) {
        await call('PUT', `${url}/limits`, { body: JSON.stringify(limits) });
      }
    }
    onDone(`The groups of ${user.name} were changed. A Samba server needs the same change.`);
  };
  return html`<${FormDialog} title=${`Groups of ${user.name}`} verb="Save" action=${save} onClose=${onClose}>
    ${groups.map(group => html`<${MembershipChoice} key=${group.name} group=${group} own=${membershipIn(group.name)} />`)}
    <p class="soft">Leaving a group, or a new limit, ends the mounts of its folder. To mount a folder, a laptop needs another invitation.</p></${FormDialog}>`;
}

/** @param {{ user: User } & Callbacks} props */
function EditUser({ user, onDone, onClose }) {
  const save = async (/** @type {FormData} */ form) => {
    const name = textIn(form, 'name'), home = textIn(form, 'home');
    await put(`/users/${user.name}`, { name, home: home && (home !== user.home || user.home_missing) ? home : null });
    onDone(`${name} was changed. A Samba server needs the same change.`);
  };
  return html`<${FormDialog} title=${`Edit ${user.name}`} verb="Save" action=${save} onClose=${onClose}>
    <${Field} label="Name, in lower case" name="name" autocapitalize="none" defaultValue=${user.name} required autofocus />
    <${Field} label="Home" name="home" defaultValue=${user.home_missing ? '' : user.home} placeholder=${user.home} />
    <p class="soft">Another home ends the mounts and links of the old one, whose files stay where they are.</p></${FormDialog}>`;
}

/**
 * Each option needs its `value`, because Preact otherwise gives it an empty one.
 * @param {{ label: string, name: string, users: User[] }} props
 */
const UserChoice = ({ label, name, users }) => html`<label class="field"><span>${label}</span><select name=${name}><option value="">Nobody</option>
  ${users.map(user => html`<option value=${user.name}>${user.name}</option>`)}</select></label>`;

/** @param {{ user: User, users: User[], tokens: Token[] } & Callbacks} props */
function RemoveUser({ user: { name, uid, home, home_missing: isGone }, users, tokens, onDone, onClose }) {
  const others = users.filter(other => other.name !== name);
  const owned = tokens.filter(token => !token.user && token.role.kind === 'general' && token.owner?.startsWith(`${uid}:`));
  const links = tokens.filter(token => token.scope === 'link' && token.user === name);
  const remove = async (/** @type {FormData} */ form) => {
    const heir = form.get('heir'), filesTo = form.get('files_to'), query = [heir && `links_to=${heir}`, filesTo && `files_to=${filesTo}`].filter(Boolean).join('&');
    const { handed_over: handed, files_moved_to: moved } = await (await call('DELETE', `/users/${name}${query && `?${query}`}`)).json();
    onDone(`${name} was removed.${moved ? ` The home is now /${moved}.` : ''}${heir ? ` ${heir} has taken over ${counted(handed.length, 'link')}.` : ''} If you use Samba, run "smbpasswd -x ${name}" on its server.`);
  };
  return html`<${FormDialog} title=${`Remove ${name}?`} verb="Remove user" danger action=${remove} onClose=${onClose}>
    <p>The password, tokens, S3 keys, share links and mounts of ${name} stop working. The files stay.</p>
    ${!isGone && html`<${UserChoice} label=${`Move /${home} into the home of`} name="files_to" users=${others} />`}
    ${owned.length > 0 && html`<p>These tokens act with the same ID, and end too: ${owned.map(token => token.name).join(', ')}.</p>`}
    ${links.length > 0 && html`<ul>${links.map(link => html`<li>Link to ${link.name}${link.ended && ' (ended)'}</li>`)}</ul>
      <${UserChoice} label="Hand the links in common team folders to" name="heir" users=${others} />`}</${FormDialog}>`;
}

/** @param {{ users: User[] | ApiError, groups: Group[] | ApiError, tokens: Token[] | ApiError, show: Show }} props */
export function Users({ users, groups, tokens, show }) {
  const known = { users: orNone(users), groups: orNone(groups), tokens: orNone(tokens) };
  const row = (/** @type {User} */ user) => {
    const action = (/** @type {string} */ label, /** @type {Function} */ dialog) => html`
      <button class="plain" aria-label=${`${label}: ${user.name}`} onClick=${() => show(dialog, { user, ...known })}>${label}</button>`;
    return html`<tr key=${user.name}>
      <td class="name">${user.name} ${PASSWORD_STATES[user.password] && html`<span class="tag">${PASSWORD_STATES[user.password]}</span>`}
        ${user.home_missing && html`<${Gone} />`}<br />
        <small>${[`/${user.home}`, ...user.memberships.map(own => withLimits(own.group, own))].join(', ')}</small></td>
      <td class="number when">${user.uid}:${user.gid}</td><td class="number when">${user.last_use ? time(user.last_use) : 'never'}</td>
      <td class="actions">${known.groups.length > 0 && action('Groups', EditGroups)}${action('Invite', InviteLaptop)}
        ${action('Password', ResetPassword)}${action('Edit', EditUser)}${action('Remove', RemoveUser)}</td></tr>`;
  };
  return html`<${Section} title="Users" list=${users} row=${row} empty="There are no users."
    head=${html`<th>User</th><th class="number when">ID</th><th class="number when">Last use</th>`}>
    <button onClick=${() => show(AddUser, { groups: known.groups })}>Add a user</button></${Section}>`;
}

/** @param {{ groups: Group[] } & Callbacks} props */
function AddGroup({ groups, onDone, onClose }) {
  const [name, setName] = useState('');
  const add = async (/** @type {FormData} */ form) => {
    // The node would replace the folder of that team.
    if (groups.some(group => group.name === name.trim())) throw new ApiError(409, { message: 'there is already a group with this name' });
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
function EditGroup({ group, onDone, onClose }) {
  const save = async (/** @type {FormData} */ form) => {
    const name = textIn(form, 'name'), directory = textIn(form, 'directory');
    const body = JSON.stringify({ name, directory: directory && (directory !== group.directory || group.missing) ? directory : null });
    const { warning } = await (await call('PUT', `/groups/${group.name}`, { body })).json();
    onDone(`The group ${name} was changed.${warning ? ` ${capitalized(warning)}.` : ''}`);
  };
  return html`<${FormDialog} title=${`Edit ${group.name}`} verb="Save" action=${save} onClose=${onClose}>
    <${Field} label="Name, in lower case" name="name" autocapitalize="none" defaultValue=${group.name} required autofocus />
    <${Field} label="Team folder" name="directory" defaultValue=${group.missing ? '' : group.directory ?? ''} placeholder=${group.directory ?? ''} />
    <p class="soft">Another folder ends the mounts and links of the old one, whose files stay where they are.</p></${FormDialog}>`;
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
    <td class="name">${group.name} ${group.missing && html`<${Gone} />`}<br />
      <small>${[group.directory && `/${group.directory}`, ...group.members, ...group.limited_members.map(one => withLimits(one.user, one))].filter(Boolean).join(', ')}</small></td>
    <td class="number when">${group.gid}</td>
    <td class="actions">${group.directory && !group.missing && html`<button class="plain" aria-label=${`Open to the team: ${group.name}`} onClick=${() => show(OpenFolder, { group })}>Open to the team</button>`}
      <button class="plain" aria-label=${`Edit: ${group.name}`} onClick=${() => show(EditGroup, { group })}>Edit</button>
      <button class="plain" aria-label=${`Remove: ${group.name}`} onClick=${() => show(RemoveGroup, { group })}>Remove</button></td></tr>`;
  return html`<${Section} title="Groups" list=${groups} row=${row} empty="There are no groups." head=${html`<th>Group</th><th class="number when">ID</th>`}>
    <button onClick=${() => show(AddGroup, { groups: orNone(groups) })}>Add a group</button></${Section}>`;
}
