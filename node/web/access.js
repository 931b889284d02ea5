// @ts-check
// The access page: directories with their quota and usage, machines, tokens and invitations. It requests only what the browser's token
// permits.

import { html, useEffect, useState } from './preact.js';
import { Link } from './widgets.js';
import { FenceMachine, InviteClient, InviteNode, NewToken, Revoke, SetQuota } from './access-dialogs.js';
import { AdminButton, useReports } from './snapshots.js';
import { ApiError, bytes, capitalized, counted, encoded, explained, get, number, permitted, time } from './node.js';

/**
 * @typedef {import('./access-dialogs.js').Quota} Quota
 * @typedef {import('./snapshots.js').Show} Show
 * @typedef {{ id: string, name: string, scope: string, directory: string, created: string, expires: string?, mount: boolean,
 *   owner: string?, limited: boolean, ready: boolean, missing: boolean, invited: boolean }} Token
 * @typedef {{ id: string, name: string, kind: string, state: string, token: Token?, expires: string }} Invitation
 * @typedef {{ id: string?, names: string[], roles: string[], credentials: { kind: string, name: string }[], last_contact: string?,
 *   fenced: string? }} Machine
 */

const managesTokens = () => permitted.mayAdminister && !permitted.home;

/** Each list may be an error instead, so that the others still show. */
async function fetchLists() {
  const list = (/** @type {string} */ url) => get(url).catch(error => error instanceof ApiError ? error : Promise.reject(error));
  const urls = [`/quotas/${permitted.home.slice(0, -1)}`, ...managesTokens() ? ['/tokens', '/invitations', '/machines'] : []];
  const [quotas, tokens, invitations, machines] = await Promise.all(urls.map(list));
  return { quotas, tokens, invitations, machines };
}

const rights = (/** @type {Token} */ token) => `${token.scope} ${token.limited ? 'its own directories' : `/${token.directory}`}${token.owner ? ` as ${token.owner}` : ''}`;

/** @param {{ title: string, list: object[] | ApiError, empty: string, head: unknown, row: (item: object) => unknown, children: unknown }} props */
function Section({ title, list, empty, head, row, children }) {
  return html`<section><h2>${title}</h2>${list instanceof ApiError ? html`<p class="bad">${explained(list)}</p>` : html`
    <div class="row">${children}</div>
    ${list.length ? html`<table><tr>${head}<th aria-label="Actions"></th></tr>${list.map(row)}</table>` : html`<p class="soft">${empty}</p>`}`}</section>`;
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
      <td class="number"><${Usage} label="Size" used=${quota.used_bytes} limit=${quota.bytes} format=${bytes} /></td>
      <td class="number when"><${Usage} label="Files" used=${quota.used_inodes} limit=${quota.inodes} format=${number} /></td>
      <td><${AdminButton} class="plain" aria-label=${`Quota of /${path}`} onClick=${() => show(SetQuota, { quota })}>Quota</${AdminButton}></td></tr>`;
  };
  return html`<${Section} title="Directories" list=${quotas} row=${row} empty="No directory has a quota or a mount token."
    head=${html`<th>Directory</th><th class="number">Size</th><th class="number when">Files</th>`}>
    <${AdminButton} onClick=${() => show(SetQuota)}>Set a quota</${AdminButton}></${Section}>`;
}

/** @param {Token} token */
function stateOf(token) {
  if (token.expires && new Date(token.expires) < new Date()) return 'expired';
  if (token.missing) return 'directory is gone';
  if (token.invited) return 'not joined yet';
  return !token.ready && 'not ready yet';
}

/** @param {{ tokens: Token[] | ApiError, show: Show }} props */
function Tokens({ tokens, show }) {
  const row = (/** @type {Token} */ token) => {
    const effect = token.mount ? 'Its mounts stop working within seconds, and lose the changes that they have not committed.'
      : token.scope === 'link' ? 'The link stops working.' : 'Its logins, S3 keys and share links stop working.';
    const revoke = () => show(Revoke, { kind: 'token', item: token, effect });
    return html`<tr key=${token.id}>
      <td class="name">${token.name} ${stateOf(token) && html`<span class="tag">${stateOf(token)}</span>`}<br />
        <small>${token.mount ? 'Mount' : token.scope === 'link' ? 'Share' : 'API'}, ${rights(token)}</small></td>
      <td class="number when"><code>${token.id}</code></td><td class="number when">${time(token.created)}</td>
      <td class="number">${token.expires ? time(token.expires) : 'never'}</td>
      <td><button class="plain" aria-label=${`Revoke the token ${token.name}`} onClick=${revoke}>Revoke</button></td></tr>`;
  };
  return html`<${Section} title="Tokens" list=${tokens} row=${row} empty="There are no tokens."
    head=${html`<th>Token</th><th class="number when">ID</th><th class="number when">Created</th><th class="number">Expires</th>`}>
    <button onClick=${() => show(NewToken)}>New token</button></${Section}>`;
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
  return html`<${Section} title="Machines" list=${machines} row=${row} empty="No machine is known."
    head=${html`<th>Machine</th><th class="number when">ID</th><th class="number">Last contact</th>`} />`;
}

export function Access() {
  const [change, setChange] = useState({}), [opened, setOpened] = useState(null);
  const { quotas, tokens, invitations, machines, problem } = useReports(fetchLists, change);
  useEffect(() => { document.title = 'Access – QuorumFS'; }, []);
  const banner = html`<section class=${problem ? 'banner bad' : 'banner'} role="status">${problem || 'Loading…'}</section>`;
  if (!quotas) return html`<main>${banner}</main>`;
  /** @type {Show} */
  const show = (dialog, props) => setOpened({ dialog, props });
  return html`<main class="access">
    ${problem && banner}
    <p class="note" role="status">${change.note}</p>
    <${Directories} quotas=${quotas} tokens=${Array.isArray(tokens) ? tokens : []} show=${show} />
    ${managesTokens() ? html`<${Tokens} tokens=${tokens} show=${show} /><${Invitations} invitations=${invitations} show=${show} />
      <${Machines} machines=${machines} show=${show} />`
      : html`<p class="soft">Only an administrator of the whole cluster can see tokens, invitations and machines.</p>`}
    ${opened && html`<${opened.dialog} ...${opened.props} onDone=${(/** @type {string} */ note) => setChange({ note })} onClose=${() => setOpened(null)} />`}
  </main>`;
}
