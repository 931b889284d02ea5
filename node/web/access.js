// @ts-check
// The access page: directories with their quota and usage, users, machines, tokens and invitations. It requests only what the
// browser's token permits.

import { html, useEffect, useState } from './preact.js';
import { Link } from './widgets.js';
import { FenceMachine, InviteClient, InviteNode, NewOwnToken, NewToken, Revoke, Section, SetQuota } from './access-dialogs.js';
import { ChoosePassword } from './login.js';
import { Groups, Users } from './people.js';
import { AdminButton, useReports } from './snapshots.js';
import { ApiError, bytes, capitalized, counted, encoded, get, number, permitted, time } from './node.js';

/**
 * @typedef {import('./access-dialogs.js').Quota} Quota
 * @typedef {import('./snapshots.js').Show} Show
 * @typedef {{ id: string, name: string, scope: string, directory: string, created: string, expires: string?, mount: boolean,
 *   owner: string?, limited: boolean, ready: boolean, missing: boolean, invited: boolean, user: string?, last_use: string?,
 *   upload_bytes_left: number?, ended: boolean, out_of_reach: boolean }} Token
 * @typedef {{ id: string, name: string, kind: string, state: string, token: Token?, expires: string }} Invitation
 * @typedef {{ id: string?, names: string[], roles: string[], credentials: { kind: string, name: string }[], last_contact: string?,
 *   fenced: string? }} Machine
 */

const managesTokens = () => permitted.mayAdminister && !permitted.home;

/** Each list may be an error instead, so that the others still show. */
async function fetchLists() {
  const list = (/** @type {string} */ url) => get(url).catch(error => error instanceof ApiError ? error : Promise.reject(error));
  const urls = [`/quotas/${permitted.home.slice(0, -1)}`, ...managesTokens() ? ['/tokens', '/invitations', '/machines', '/users', '/groups'] : permitted.user ? ['/tokens'] : []];
  const [quotas, tokens, invitations, machines, users, groups] = await Promise.all(urls.map(list));
  return { quotas, tokens, invitations, machines, users, groups };
}

/** @param {Token} token */
function rights({ scope, limited, directory, user, owner, upload_bytes_left: left }) {
  const reach = limited ? 'its own directories' : user && !directory ? 'all folders' : `/${directory}`;
  return `${left === null ? scope : `uploads of ${bytes(left)} more into`} ${reach}${user ?? owner ? ` as ${user ?? owner}` : ''}`;
}

/** @param {{ label: string, used: number, limit: number?, format: (count: number) => string }} props */
function Usage({ label, used, limit, format }) {
  if (limit === null) return format(used);
  const percent = used >= limit ? 100 : Math.floor(100 * used / limit);
  return html`${format(used)} of ${format(limit)}
    <div class=${percent < 100 ? 'bar' : 'bar full'} role="meter" aria-label=${label} aria-valuenow=${percent}><i style=${`width: ${percent}%`}></i></div>`;
}

/** @param {{ quotas: Quota[] | ApiError, tokens: Token[], show: Show }} props */
function Directories({ quotas, tokens, show }) {
  const row = (/** @type {Quota} */ quota) => {
    const { path } = quota, holders = tokens.filter(token => token.directory === path && !token.missing).length;
    return html`<tr key=${path}>
      <td class="name"><${Link} href=${`/browse/${path && `${encoded(path)}/`}`}>/${path}</${Link}>${' '}
        ${quota.counting && html`<span class="tag">counting</span>`}<br /><small>${holders > 0 && counted(holders, 'token')}</small></td>
      <td class="number"><${Usage} label="Size" used=${quota.used_bytes} limit=${quota.bytes} format=${bytes} />
        ${quota.inodes !== null && html`<small class="narrow">${number(quota.used_inodes)} of ${counted(quota.inodes, 'file')}</small>`}</td>
      <td class="number when"><${Usage} label="Files" used=${quota.used_inodes} limit=${quota.inodes} format=${number} /></td>
      <td><${AdminButton} class="plain" aria-label=${`Quota of /${path}`} onClick=${() => show(SetQuota, { quota, quotas })}>Quota</${AdminButton}></td></tr>`;
  };
  return html`<${Section} title="Directories" list=${quotas} row=${row} empty="No directory has a quota or a mount token."
    head=${html`<th>Directory</th><th class="number">Size</th><th class="number when">Files</th>`}>
    <${AdminButton} onClick=${() => show(SetQuota, { quotas })}>Set a quota</${AdminButton}></${Section}>`;
}

/** @param {Token} token */
function stateOf(token) {
  if (token.expires && new Date(token.expires) < new Date()) return 'expired';
  if (token.ended) return 'ended';
  if (token.out_of_reach) return 'out of reach';
  if (token.missing) return 'directory is gone';
  if (token.invited) return 'not joined yet';
  return !token.ready && 'not ready yet';
}

/** @param {{ tokens: Token[] | ApiError, show: Show }} props */
function Tokens({ tokens, show }) {
  const row = (/** @type {Token} */ token) => {
    const effect = token.mount ? 'Its mounts stop working within seconds, and lose the changes that they have not committed.'
      : token.ended ? 'The link has ended already, and disappears from this list.'
      : token.scope === 'link' ? 'The link stops working.' : 'Its logins, S3 keys and share links stop working.';
    const revoke = () => show(Revoke, { kind: 'token', item: token, effect });
    return html`<tr key=${token.id}>
      <td class="name">${token.name} ${stateOf(token) && html`<span class="tag">${stateOf(token)}</span>`}<br />
        <small>${token.mount ? 'Mount' : token.scope === 'link' ? 'Share' : 'API'}, ${rights(token)}</small></td>
      <td class="number when"><code>${token.id}</code></td><td class="number when">${time(token.created)}</td>
      <td class="number when">${token.last_use ? time(token.last_use) : 'never'}</td>
      <td class="number">${token.expires ? time(token.expires) : 'never'}</td>
      <td><button class="plain" aria-label=${`Revoke the token ${token.name}`} onClick=${revoke}>Revoke</button></td></tr>`;
  };
  // The section of the users shows their passwords.
  const list = Array.isArray(tokens) ? tokens.filter(token => token.scope !== 'password') : tokens;
  return html`<${Section} title="Tokens and links" list=${list} row=${row} empty="There are no tokens."
    head=${html`<th>Token</th><th class="number when">ID</th><th class="number when">Created</th><th class="number when">Last use</th><th class="number">Expires</th>`}>
    ${(!permitted.user || permitted.hasPassword) && html`<button onClick=${() => show(permitted.user ? NewOwnToken : NewToken)}>New token</button>`}</${Section}>`;
}

/** @param {{ invitations: Invitation[] | ApiError, show: Show }} props */
function Invitations({ invitations, show }) {
  const row = (/** @type {Invitation} */ item) => {
    const revoke = () => show(Revoke, { kind: 'invitation', item, effect: 'No machine can join with it any more.' });
    return html`<tr key=${item.id}>
      <td class="name">${item.name} <span class=${item.state === 'open' ? 'tag lead' : 'tag'}>${item.state}</span><br />
        <small>${capitalized(item.kind)}${item.token && `, ${rights(item.token)}`}</small></td>
      <td class="number">${item.state !== 'used' && time(item.expires)}</td>
      <td>${item.state !== 'used' && html`<button class="plain" aria-label=${`Revoke the invitation ${item.name}`} onClick=${revoke}>Revoke</button>`}</td></tr>`;
  };
  // Behind a proxy, the scheme says nothing about the nodes, so the buttons stay and the node decides.
  const empty = location.protocol === 'https:' ? 'There are no invitations.' : 'Invitations need a cluster with TLS. Without it, create a token for mounting.';
  return html`<${Section} title="Invitations" list=${invitations} row=${row} empty=${empty} head=${html`<th>Invitation</th><th class="number">Expires</th>`}>
    <button onClick=${() => show(InviteClient)}>Invite a client</button><button onClick=${() => show(InviteNode)}>Invite a node</button></${Section}>`;
}

/** @param {{ machines: Machine[] | ApiError, show: Show }} props */
function Machines({ machines, show }) {
  const row = (/** @type {Machine} */ machine) => {
    const verb = machine.fenced ? 'Unfence' : 'Fence';
    return html`<tr key=${machine.id ?? machine.names[0]}>
      <td class="name"><bdi>${machine.names.join(', ')}</bdi> ${machine.fenced && html`<span class="tag">fenced</span>`}<br />
        <small>${capitalized(machine.roles.join(', '))}<br />
          ${[...new Set(machine.credentials.map(({ kind, name }) => `${kind} ${name}`.trim()))].join(', ')}</small></td>
      <td class="number when">${machine.id ? html`<code>${machine.id}</code>` : 'unknown'}</td>
      <td class="number">${machine.last_contact && time(machine.last_contact)}</td>
      <td>${machine.id && html`<button class="plain" aria-label=${`${verb} ${machine.names[0]}`}
        onClick=${() => show(FenceMachine, { machine })}>${verb}</button>`}</td></tr>`;
  };
  // The list also has each token that no program of ours has used, because a stolen machine may have it.
  const isMachine = (/** @type {Machine} */ { id, roles, credentials }) => id
    || roles.some(role => !['client', 'administrator'].includes(role)) || credentials.some(({ kind }) => kind !== 'token');
  return html`<${Section} title="Machines" list=${Array.isArray(machines) ? machines.filter(isMachine) : machines} row=${row} empty="No machine is known."
    head=${html`<th>Machine</th><th class="number when">ID</th><th class="number">Last contact</th>`} />`;
}

/** @param {{ show: Show }} props */
const Account = ({ show }) => html`<section><h2>Your account</h2>
  <p>You are logged in as <b>${permitted.user}</b>. To use your folders as a drive, connect to <code>${location.origin}/dav/</code> with that name and your password.</p>
  <div class="row"><button onClick=${() => show(ChoosePassword)}>Change password</button></div></section>`;

export function Access() {
  const [change, setChange] = useState({}), [opened, setOpened] = useState(null);
  const { quotas, tokens, invitations, machines, users, groups, problem } = useReports(fetchLists, change);
  useEffect(() => { document.title = 'Access – QuorumFS'; }, []);
  const banner = html`<section class=${problem ? 'banner bad' : 'banner'} role="status">${problem || 'Loading…'}</section>`;
  if (!quotas) return html`<main>${banner}</main>`;
  /** @type {Show} */
  const show = (dialog, props) => setOpened({ dialog, props });
  return html`<main class="access">
    ${problem && banner}
    <p class="note" role="status">${change.note}</p>
    ${permitted.user && html`<${Account} show=${show} />`}
    ${managesTokens() && html`<${Users} users=${users} groups=${groups} tokens=${tokens} show=${show} /><${Groups} groups=${groups} show=${show} />`}
    <${Directories} quotas=${quotas} tokens=${Array.isArray(tokens) ? tokens : []} show=${show} />
    ${managesTokens() ? html`<${Tokens} tokens=${tokens} show=${show} /><${Invitations} invitations=${invitations} show=${show} />
      <${Machines} machines=${machines} show=${show} />`
      : permitted.user ? html`<${Tokens} tokens=${tokens} show=${show} />`
      : html`<p class="soft">Only an administrator of the whole cluster can see tokens, invitations and machines.</p>`}
    ${opened && html`<${opened.dialog} ...${opened.props} onDone=${(/** @type {string} */ note) => setChange({ note })} onClose=${() => setOpened(null)} />`}
  </main>`;
}
