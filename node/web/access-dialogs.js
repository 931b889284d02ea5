// @ts-check
// The sections and dialogs of the access page. Each dialog calls `onDone` with a sentence about its result.

import { html, useState } from './preact.js';
import { FormDialog } from './widgets.js';
import { Secret } from './share.js';
import { Checkbox, Field, put } from './snapshot-dialogs.js';
import { ApiError, bytes, call, capitalized, decoded, encoded, explained, get, parseSize, permitted, post, time } from './node.js';

/**
 * @typedef {import('./snapshot-dialogs.js').Callbacks} Callbacks
 * @typedef {{ path: string, has_quota: boolean, bytes: number?, inodes: number?, used_bytes: number, used_inodes: number, counting: boolean }} Quota
 * @typedef {{ value: string, warning: string?, advice: unknown }} Issued
 */

const SCOPES = { read: 'Read files', write: 'Read and change files', admin: 'Administer' };

export const textIn = (/** @type {FormData} */ form, /** @type {string} */ name) => String(form.get(name) ?? '').trim();
export const numberIn = (/** @type {FormData} */ form, /** @type {string} */ name) => textIn(form, name) ? Number(form.get(name)) : null;

const selectAll = (/** @type {{ target: HTMLInputElement }} */ event) => event.target.select();

/** @param {{ title: string, list: object[] | ApiError, empty: string, head: unknown, row: (item: object) => unknown, children: unknown }} props */
export function Section({ title, list, empty, head, row, children }) {
  return html`<section><h2>${title}</h2>${list instanceof ApiError ? html`<p class="bad">${explained(list)}</p>` : html`
    <div class="row">${children}</div>
    ${list.length ? html`<table><tr>${head}<th aria-label="Actions"></th></tr>${list.map(row)}</table>` : html`<p class="soft">${empty}</p>`}`}</section>`;
}

/**
 * Changes only the limits that are edited, because the size in its field is rounded, and others may change the quota meanwhile.
 * @param {{ quota?: Quota, quotas: Quota[] } & Callbacks} props
 */
export function SetQuota({ quota, quotas, onDone, onClose }) {
  const [edits, setEdits] = useState({ path: quota?.path ?? decoded(permitted.home) });
  const edit = (/** @type {{ target: HTMLInputElement }} */ { target }) => setEdits({ ...edits, [target.name]: target.value });
  const names = (quota ? edits.path : edits.path.trim()).split('/').filter(Boolean), path = names.join('/'), isOwn = (/** @type {Quota} */ one) => one.path === path;
  const shown = quotas.find(isOwn);
  const save = async (/** @type {FormData} */ form) => {
    // The browser would resolve dots, and send the request elsewhere.
    if (names.includes('.') || names.includes('..')) throw new ApiError(400, { message: 'enter a path without . or ..' });
    const url = `/quota/${encoded(path)}`, present = (await get(`/quotas/${encoded(path)}`)).find(isOwn);
    const limits = {
      bytes: 'bytes' in edits ? parseSize(textIn(form, 'bytes')) : present?.bytes ?? null,
      inodes: 'inodes' in edits ? numberIn(form, 'inodes') : present?.inodes ?? null,
    };
    const removes = present?.has_quota && limits.bytes === null && limits.inodes === null;
    await (removes ? call('DELETE', url) : put(url, limits));
    onDone(`The quota of /${path} was ${removes ? 'removed' : 'set'}.`);
  };
  return html`<${FormDialog} title=${quota ? `Quota of /${quota.path}` : 'Set a quota'} verb="Save" action=${save} onClose=${onClose}>
    ${!quota && html`<${Field} label="Directory" name="path" value=${edits.path} onInput=${edit} required autofocus />`}
    <${Field} label="Size, such as 100 GiB" name="bytes" value=${edits.bytes ?? (shown?.bytes == null ? '' : bytes(shown.bytes))} onInput=${edit} onChange=${edit} placeholder="Unlimited" />
    <${Field} label="Files and directories" name="inodes" type="number" min="0" value=${edits.inodes ?? shown?.inodes ?? ''} onInput=${edit} onChange=${edit} placeholder="Unlimited" />
    ${shown?.has_quota && html`<p class="soft">Empty both fields to remove the quota.</p>`}</${FormDialog}>`;
}

/**
 * A form that creates a secret, and then shows it.
 * @param {{ title: string, label: string, create: (form: FormData) => Promise<Issued>, children: unknown } & Callbacks} props
 */
export function Issue({ title, label, create, children, onDone, onClose }) {
  const [issued, setIssued] = useState(null);
  const action = async (/** @type {FormData} */ form) => {
    setIssued(await create(form));
    onDone(`The ${label.toLowerCase()} ${textIn(form, 'name')} was created.`);
    return true;
  };
  if (!issued) return html`<${FormDialog} title=${title} verb="Create" action=${action} onClose=${onClose}>${children}</${FormDialog}>`;
  return html`<${Secret} title=${title} label=${label} value=${issued.value} onClose=${onClose}>
    <p>Copy it now, and keep it secret. It is not shown again.</p><div>${issued.advice}</div>
    ${issued.warning && html`<p class="bad">${capitalized(issued.warning)}.</p>`}</${Secret}>`;
}

/** @param {{ initial: string, hasAdmin?: boolean }} props */
const ScopeChoice = ({ initial, hasAdmin }) => Object.entries(SCOPES).filter(([scope]) => hasAdmin || scope !== 'admin').map(([scope, label]) => html`
  <label class="choice" key=${scope}><input type="radio" name="scope" value=${scope} aria-label=${label} defaultChecked=${scope === initial} required /><span>${label}</span></label>`);

/** @param {{ mount: boolean, scope: string }} props */
const TokenFields = ({ mount, scope: initial }) => html`
  <${Field} label="Name" name="name" required autofocus />
  <${Field} label="Directory" name="directory" placeholder=${mount ? 'All files' : '/ for all files'} />
  <${Field} label="Days of access" name="days" type="number" min="1" placeholder="Unlimited" />
  <${Field} label="Owner of new files" name="owner" placeholder="UID:GID (optional)" />
  ${!mount && html`<p class="soft">With an owner, the token has the permissions of that user. With neither owner nor directory, it reaches only the top-level directories that it creates.</p>`}
  <${ScopeChoice} initial=${initial} hasAdmin=${!mount} />`;

const tokenIn = (/** @type {FormData} */ form, /** @type {boolean} */ mount) => ({
  name: textIn(form, 'name'), scope: form.get('scope'), directory: form.get('directory'), days: numberIn(form, 'days'), mount, owner: textIn(form, 'owner') || null,
});

/** @param {Callbacks} callbacks */
export function NewToken(callbacks) {
  const [mount, setMount] = useState(false);
  const create = async (/** @type {FormData} */ form) => {
    const { token, login_url: link, warning } = await post('/tokens', tokenIn(form, mount));
    return { value: token, warning, advice: mount ? html`Paste it into <code>quorumfs join DIRECTORY</code>.`
      : link && html`To let a colleague log in, send this link instead: <input aria-label="Login link" readonly value=${link} onFocus=${selectAll} />` };
  };
  return html`<${Issue} title="New token" label="Token" create=${create} ...${callbacks}>
    ${permitted.isOpen && html`<p class="bad">This node runs with --open, so everybody reaches all files without a token. Tokens restrict nobody here.</p>`}
    <${TokenFields} mount=${mount} scope="read" />
    <${Checkbox} label="For mounting, instead of HTTP and S3" checked=${mount} onChange=${() => setMount(!mount)} /></${Issue}>`;
}

/** @param {Callbacks} callbacks */
export function NewOwnToken(callbacks) {
  const create = async (/** @type {FormData} */ form) => {
    const { token, s3, warning } = await post('/tokens', { ...tokenIn(form, false), s3: form.has('s3') });
    const shown = (/** @type {string} */ label, /** @type {string} */ value) => html`<${Field} label=${label} readonly value=${value} onFocus=${selectAll} />`;
    return { value: token, warning, advice: s3 && [shown('S3 endpoint', s3.endpoint ?? 'off on this node'), shown('Access key', s3.access_key_id), shown('Secret key', s3.secret_access_key)] };
  };
  return html`<${Issue} title="New token" label="Token" create=${create} ...${callbacks}>
    <p>A token lets a program act as you, without your password.</p>
    <${Field} label="Name" name="name" required autofocus /><${Field} label="Directory" name="directory" placeholder="All your folders" />
    <${Field} label="Days of access" name="days" type="number" min="1" placeholder="Unlimited" />
    <${ScopeChoice} initial="write" /><${Checkbox} label="With keys for S3" name="s3" /></${Issue}>`;
}

/**
 * @param {object} request
 * @param {string} command
 */
async function invite(request, command) {
  const { invitation, warning, expires } = await post('/invitations', request);
  return { value: invitation, warning, advice: html`On that machine, run <code>${command}</code> as root, and paste it. It works once, until ${time(expires)}.` };
}

/** @param {Callbacks} callbacks */
export function InviteClient(callbacks) {
  const create = (/** @type {FormData} */ form) => invite({ mount: tokenIn(form, true) }, 'quorumfs join DIRECTORY');
  return html`<${Issue} title="Invite a client" label="Invitation" create=${create} ...${callbacks}><${TokenFields} mount scope="write" /></${Issue}>`;
}

/** @param {Callbacks} callbacks */
export function InviteNode(callbacks) {
  const create = async (/** @type {FormData} */ form) => {
    const host = textIn(form, 'name').toLowerCase(), port = (await get('/status')).node.grpc_address.split(':').pop();
    const address = /^[^[]*:.*:/.test(host) ? `[${host}]:${port}` : /:\d+$/.test(host) ? host : `${host}:${port}`;
    return invite({ node: { grpc_address: address, witness: form.has('witness') } }, 'quorumfs join');
  };
  return html`<${Issue} title="Invite a node" label="Invitation" create=${create} ...${callbacks}>
    <p>A node can read all files and administer the cluster.</p>
    <${Field} label="Host name or IP address" name="name" required autofocus />
    <${Checkbox} label="A witness, which votes but stores no file data" name="witness" /></${Issue}>`;
}

/** @param {{ kind: 'token' | 'invitation', item: { id: string, name: string }, effect: string } & Callbacks} props */
export function Revoke({ kind, item, effect, onDone, onClose }) {
  const revoke = async () => {
    await call('DELETE', `/${kind}s/${item.id}`);
    onDone(`The ${kind} ${item.name} was revoked.`);
  };
  return html`<${FormDialog} title=${`Revoke ${item.name}?`} verb=${`Revoke ${kind}`} danger action=${revoke} onClose=${onClose}>
    <p>${effect} This cannot be undone.</p></${FormDialog}>`;
}

/** @param {{ machine: { id: string, names: string[], fenced: string? }, onDone: (note: string) => void, onClose: () => void }} props */
export function FenceMachine({ machine: { id, names: [name], fenced }, onDone, onClose }) {
  const change = async () => {
    const { gaps } = await (await call(fenced ? 'DELETE' : 'POST', `/machines/${id}/fence`)).json();
    onDone(gaps.length ? `The fence is incomplete: ${gaps.join('; ')}.` : `${name} is ${fenced ? 'no longer ' : ''}fenced.`);
  };
  const verb = fenced ? 'Unfence' : 'Fence';
  return html`<${FormDialog} title=${`${verb} ${name}?`} verb=${`${verb} machine`} danger action=${change} onClose=${onClose}>
    <p>${fenced ? 'It can then mount again. First make sure that it does not start services that have moved.'
      : 'Its mounts and volumes lose their locks and uncommitted changes, and it can mount nothing, even after a reboot. You can then start its services on another machine.'}</p></${FormDialog}>`;
}
