// @ts-check
// The dialogs of the snapshot page. Each calls `onDone` with a sentence about its result.

import { html, useEffect, useState } from './preact.js';
import { Dialog, FormDialog } from './widgets.js';
import { ApiError, bytes, call, counted, encoded, explained, get, post, time } from './node.js';

/**
 * @typedef {{ name: string, time: string, kind: string, locked_until: string?, protection: string?, unique_bytes: number?, shared_bytes: number? }} Snapshot
 * @typedef {{ minutes: number, hours: number, days: number, time_zone: string? }} Schedule
 * @typedef {{ lock_days: number, cap_percent: number?, mounts_may_delete: boolean }} Settings
 * @typedef {{ snapshots: Snapshot[], schedule: Schedule, settings: Settings }} Catalog
 * @typedef {{ onDone: (note: string) => void, onClose: () => void }} Callbacks
 */

const DAY_MS = 86_400_000;
/** The node asks for confirmation of a lock that is longer than this. */
const LONG_LOCK_DAYS = 366;

const urlOf = (/** @type {Snapshot} */ snapshot) => `/snapshots/${encodeURIComponent(snapshot.name)}`;
export const put = (/** @type {string} */ url, /** @type {object} */ body) => call('PUT', url, { body: JSON.stringify(body) });

/**
 * Returns the path that was entered. Dots are rejected here, because the browser would resolve them and send another path.
 * @param {FormData} form
 */
function pathIn(form) {
  const names = String(form.get('path')).trim().split('/').filter(Boolean);
  if (!names.length || names.some(name => name === '.' || name === '..')) {
    throw new ApiError(400, { message: 'enter a path below the root, without . or ..' });
  }
  return names.join('/');
}

/** @param {{ label: string }} props */
export const Field = ({ label, ...input }) => html`<label class="field"><span>${label}</span><input ...${input} /></label>`;
/** @param {{ label: string }} props */
export const Checkbox = ({ label, ...input }) => html`<label class="choice check"><input type="checkbox" aria-label=${label} ...${input} /><span>${label}</span></label>`;

/** @param {Callbacks} props */
export function Create({ onDone, onClose }) {
  const create = async (/** @type {FormData} */ form) => {
    const created = await post('/snapshots', { name: String(form.get('name')).trim() || null });
    onDone(`The snapshot ${created.name} was created.`);
  };
  return html`<${FormDialog} title="New snapshot" verb="Create" action=${create} onClose=${onClose}>
    <p>It contains the entire filesystem, and is kept until you delete it.</p>
    <${Field} label="Name" name="name" placeholder="The current time" autofocus /></${FormDialog}>`;
}

/** @param {{ snapshot: Snapshot } & Callbacks} props */
export function Delete({ snapshot, onDone, onClose }) {
  const remove = async () => {
    await call('DELETE', urlOf(snapshot));
    onDone(`The snapshot ${snapshot.name} was deleted.`);
  };
  return html`<${FormDialog} title=${`Delete ${snapshot.name}?`} verb="Delete snapshot" danger action=${remove} onClose=${onClose}>
    <p>This cannot be undone.${snapshot.unique_bytes !== null && ` It frees about ${bytes(snapshot.unique_bytes)}.`}</p></${FormDialog}>`;
}

/** @param {{ snapshot: Snapshot } & Callbacks} props */
export function Lock({ snapshot, onDone, onClose }) {
  const [days, setDays] = useState(''), daysMin = Math.max(1, Math.ceil((Date.parse(snapshot.locked_until ?? '') - Date.now()) / DAY_MS) || 0);
  const lock = async (/** @type {FormData} */ form) => {
    const response = await put(`${urlOf(snapshot)}/lock`, { days: Number(days), allow_long: form.has('long') });
    onDone(`The snapshot ${snapshot.name} is locked until ${time((await response.json()).locked_until)}.`);
  };
  return html`<${FormDialog} title=${`Lock ${snapshot.name}?`} verb="Lock snapshot" danger action=${lock} onClose=${onClose}>
    <p>Nobody can delete a locked snapshot or shorten its lock, not even an administrator when the disks are full.</p>
    ${snapshot.locked_until && html`<p>It is already locked until ${time(snapshot.locked_until)}.</p>`}
    <${Field} label="Days from now" name="days" type="number" min=${daysMin} max="3660" required autofocus
      onInput=${(/** @type {{ target: HTMLInputElement }} */ event) => setDays(event.target.value)} />
    ${days > 0 && days < daysMin && html`<p class="bad">A lock cannot be shortened. Enter at least ${counted(daysMin, 'day')}.</p>`}
    ${days >= daysMin && html`<p>It will be locked until <b>${time(Date.now() + days * DAY_MS)}</b>.</p>`}
    ${days > LONG_LOCK_DAYS && html`<${Checkbox} label="Lock it for more than a year" name="long" required />`}</${FormDialog}>`;
}

/** @param {{ snapshot: Snapshot } & Callbacks} props */
export function Space({ snapshot, onClose }) {
  const [{ directories, problem }, setReport] = useState({});
  useEffect(() => { get(`${urlOf(snapshot)}/space`).then(setReport, error => setReport({ problem: explained(error) })); }, [snapshot.name]);
  const row = (/** @type {{ path: string?, unique_bytes: number, shared_bytes: number }} */ directory) => html`<tr>
    <td class="name">${directory.path === null ? html`<i>Elsewhere</i>` : `/${directory.path}`}</td>
    <td class="number">${bytes(directory.unique_bytes)}</td><td class="number">${bytes(directory.shared_bytes)}</td></tr>`;
  return html`<${Dialog} title=${`Space retained by ${snapshot.name}`} onClose=${onClose} wide>
    ${problem ? html`<p class="bad" role="alert">${problem}</p>` : !directories ? html`<p class="soft">Counting…</p>`
      : !directories.length ? html`<p class="soft">This snapshot retains no deleted or overwritten data.</p>`
      : html`<table><tr><th>Directory</th><th class="number">Unique</th><th class="number">Shared</th></tr>${directories.map(row)}</table>`}
    <div class="row end"><button onClick=${onClose}>Close</button></div></${Dialog}>`;
}

/**
 * Saves those of the `values` that differ from the `shown` ones, because others may have changed the rest meanwhile.
 * @param {'schedule' | 'settings'} kind
 * @param {Record<string, unknown>} shown
 * @param {Record<string, unknown>} values
 */
async function saveEdits(kind, shown, values) {
  const present = (await get('/snapshots'))[kind];
  await put(`/snapshot-${kind}`, Object.fromEntries(Object.entries(values).map(([name, value]) => [name, value === shown[name] ? present[name] : value])));
}

/** @param {{ schedule: Schedule } & Callbacks} props */
export function EditSchedule({ schedule, onDone, onClose }) {
  const save = async (/** @type {FormData} */ form) => {
    const [minutes, hours, days] = ['minutes', 'hours', 'days'].map(name => Number(form.get(name)));
    await saveEdits('schedule', schedule, { minutes, hours, days, time_zone: form.get('time_zone') || null });
    onDone('The schedule was saved.');
  };
  const count = (/** @type {string} */ label, /** @type {keyof Schedule} */ name) =>
    html`<${Field} label=${label} name=${name} type="number" min="0" max="2048" required defaultValue=${String(schedule[name])} />`;
  return html`<${FormDialog} title="Schedule" verb="Save" action=${save} onClose=${onClose}>
    <p>Lowering a number deletes the snapshots that are no longer covered. Three zeros turn automatic snapshots off.</p>
    ${count('Per-minute snapshots', 'minutes')}${count('Hourly snapshots', 'hours')}${count('Daily snapshots', 'days')}
    <${Field} label="Time zone" name="time_zone" placeholder="The leader's" defaultValue=${schedule.time_zone ?? ''} /></${FormDialog}>`;
}

/** @param {{ settings: Settings } & Callbacks} props */
export function EditSettings({ settings, onDone, onClose }) {
  const save = async (/** @type {FormData} */ form) => {
    await saveEdits('settings', settings, {
      lock_days: Number(form.get('lock_days')),
      cap_percent: Number(form.get('cap_percent')) || null,
      mounts_may_delete: form.has('mounts_may_delete'),
    });
    onDone('The settings were saved.');
  };
  return html`<${FormDialog} title="Settings" verb="Save" action=${save} onClose=${onClose}>
    <${Field} label="Days to lock daily snapshots" name="lock_days" type="number" min="0" max="366" placeholder="No locks" defaultValue=${settings.lock_days || ''} />
    <small>Locks cannot be undone, even when the disks are full.</small>
    <${Field} label="Cap, in % of the capacity" name="cap_percent" type="number" min="1" max="100" placeholder="No cap" defaultValue=${settings.cap_percent ?? ''} />
    <small>Above the cap, unprotected automatic snapshots are deleted early.</small>
    <${Checkbox} label="Root on a mount may delete automatic snapshots" name="mounts_may_delete" defaultChecked=${settings.mounts_may_delete} /></${FormDialog}>`;
}

/** @param {Callbacks} props */
export function Exclude({ onDone, onClose }) {
  const exclude = async (/** @type {FormData} */ form) => {
    await call('PUT', `/snapshot-exclusions/${encoded(pathIn(form))}`);
    onDone(`/${pathIn(form)} is excluded from new snapshots.`);
  };
  return html`<${FormDialog} title="Exclude a directory" verb="Exclude" action=${exclude} onClose=${onClose}>
    <p>New snapshots, and backups made from them, will not contain its files. Existing snapshots keep them.</p>
    <${Field} label="Directory" name="path" placeholder="projects/cache" required autofocus /></${FormDialog}>`;
}

/** @param {{ path: string } & Callbacks} props */
export function Include({ path, onDone, onClose }) {
  const include = async () => {
    await call('DELETE', `/snapshot-exclusions/${encoded(path)}`);
    onDone(`/${path} is no longer excluded.`);
  };
  return html`<${FormDialog} title=${`Include /${path}?`} verb="Include again" action=${include} onClose=${onClose}>
    <p>New snapshots will contain its files.</p></${FormDialog}>`;
}

/**
 * Shows the result of a dry run before it purges.
 * @param {Callbacks} props
 */
export function Purge({ onDone, onClose }) {
  const [plan, setPlan] = useState(null);
  const preview = async (/** @type {FormData} */ form) => {
    const url = `/snapshot-purge/${encoded(pathIn(form))}`;
    setPlan({ url, ...await post(url, { dry_run: true }) });
    return true;
  };
  if (!plan) {
    return html`<${FormDialog} key="path" title="Purge a path" verb="Preview" action=${preview} onClose=${onClose}>
      <p>Purging removes a file or directory from all snapshots and from the log of changes, for example a leaked secret.</p>
      <${Field} label="Path" name="path" placeholder="projects/key.pem" required autofocus /></${FormDialog}>`;
  }
  const purge = async (/** @type {FormData} */ form) => {
    const done = await post(plan.url, { skip_locked: form.has('skip_locked') });
    const kept = done.locked.length ? ` It remains in ${counted(done.locked.length, 'locked snapshot')}.` : '';
    onDone(`/${done.path} was purged from ${counted(done.snapshots.length, 'snapshot')}.${kept}`);
  };
  const list = (/** @type {string[]} */ names) => html`<ul>${names.map(name => html`<li>${name}</li>`)}</ul>`;
  return html`<${FormDialog} key="plan" title=${`Purge /${plan.path}?`} verb="Purge" danger action=${purge} onClose=${onClose}>
    <p>It will be removed from ${counted(plan.snapshots.length, 'snapshot')}. This cannot be undone.</p>
    ${plan.in_journal && html`<p>It will also be removed from the log of changes.</p>`}
    ${plan.live && html`<p>The path still exists, so new snapshots will contain it again unless you delete or exclude it.</p>`}
    ${plan.other_names.length > 0 && html`<p>The same files have other names, which must be purged separately:</p>${list(plan.other_names)}`}
    ${!plan.other_names_complete && html`<p>The files may have other names that are not listed.</p>`}
    ${plan.locked.length > 0 && html`<p>These locked snapshots cannot be changed:</p>${list(plan.locked)}
      <${Checkbox} label="Leave it in the locked snapshots" name="skip_locked" required />`}</${FormDialog}>`;
}
