// @ts-check
// The snapshot page: the snapshots with their space and locks, the schedule, the settings and the excluded directories.

import { html, useEffect, useState } from './preact.js';
import { Link } from './widgets.js';
import { Create, Delete, EditSchedule, EditSettings, Exclude, Include, Lock, Purge, Space } from './snapshot-dialogs.js';
import { bytes, capitalized, counted, explained, get, permitted, time } from './node.js';

/**
 * @typedef {import('./snapshot-dialogs.js').Snapshot} Snapshot
 * @typedef {import('./snapshot-dialogs.js').Catalog} Catalog
 * @typedef {(dialog: Function, props?: object) => void} Show
 */

const POLL_MS = 3000;

async function fetchSnapshots() {
  const catalog = await get('/snapshots');
  return { catalog, excluded: await get('/snapshot-exclusions') };
}

/**
 * Polls `fetchAll`, starting over whenever `change` is another value.
 * @param {() => Promise<object>} fetchAll
 * @param {unknown} change
 */
export function useReports(fetchAll, change) {
  const [reports, setReports] = useState({});
  useEffect(() => {
    let isCurrent = true;
    const poll = async () => {
      if (!isCurrent) return;
      const news = document.hidden ? {} : await fetchAll().then(all => ({ ...all, problem: null }), error => ({ problem: explained(error) }));
      if (isCurrent) setReports((/** @type {object} */ before) => ({ ...before, ...news }));
      setTimeout(poll, POLL_MS);
    };
    poll();
    return () => { isCurrent = false; };
  }, [change]);
  return reports;
}

/** @param {{ children: unknown }} props */
export const AdminButton = ({ children, ...rest }) => permitted.mayAdminister && html`<button ...${rest}>${children}</button>`;

/** @param {Catalog & { show: Show }} props */
function Policy({ schedule, settings, show }) {
  const { minutes, hours, days } = schedule;
  return html`
    <section><h2>Schedule</h2>
      ${minutes + hours + days === 0 ? html`<p>Automatic snapshots are off.</p>` : html`<dl>
        <dt>Every minute</dt><dd>for ${counted(minutes, 'minute')}</dd><dt>Every hour</dt><dd>for ${counted(hours, 'hour')}</dd>
        <dt>Every day</dt><dd>for ${counted(days, 'day')}</dd><dt>Time zone</dt><dd>${schedule.time_zone ?? "the leader's"}</dd></dl>`}
      <div class="row"><${AdminButton} onClick=${() => show(EditSchedule, { schedule })}>Change schedule</${AdminButton}></div></section>
    <section><h2>Settings</h2>
      <dl>
        <dt>Daily snapshots</dt><dd>${settings.lock_days ? `locked for ${counted(settings.lock_days, 'day')}` : 'not locked'}</dd>
        <dt>Cap</dt><dd>${settings.cap_percent ? `${settings.cap_percent}% of the capacity` : 'none'}</dd>
        <dt>Mounts may delete</dt><dd class=${settings.mounts_may_delete ? 'bad' : ''}>${settings.mounts_may_delete ? 'all unlocked snapshots' : 'manual snapshots'}</dd></dl>
      <div class="row"><${AdminButton} onClick=${() => show(EditSettings, { settings })}>Change settings</${AdminButton}></div></section>`;
}

/** @param {{ exclusions: { path: string }[], in_progress: boolean, show: Show }} props */
function Exclusions({ exclusions, in_progress: isInProgress, show }) {
  return html`<section><h2>Excluded directories</h2>
    ${!exclusions.length && html`<p class="soft">No directory is excluded.</p>`}
    <ul class="mounts">${exclusions.map(({ path }) => html`<li>/${path}
      <${AdminButton} class="plain" aria-label=${`Include ${path}`} onClick=${() => show(Include, { path })}>Include</${AdminButton}></li>`)}</ul>
    ${isInProgress && html`<p class="soft">The last change is being applied to existing files.</p>`}
    <div class="row"><${AdminButton} onClick=${() => show(Exclude)}>Exclude a directory</${AdminButton}></div></section>`;
}

/** @param {{ snapshot: Snapshot, show: Show }} props */
function Row({ snapshot, show }) {
  const { name, locked_until: lockedUntil, protection } = snapshot;
  const opens = (/** @type {string} */ verb, /** @type {Function} */ dialog) =>
    ({ class: 'plain', 'aria-label': `${verb} ${name}`, onClick: () => show(dialog, { snapshot }) });
  return html`<tr>
    <td class="name"><${Link} href=${`/browse/.snapshots/${encodeURIComponent(name)}/`}>${name}</${Link}>${' '}
      ${lockedUntil ? html`<span class="tag lead">locked</span>` : protection && html`<span class="tag" title=${capitalized(protection)}>protected</span>`}<br />
      <small>${capitalized(snapshot.kind.replace('_', ' '))}, ${time(snapshot.time)}${lockedUntil && `, locked until ${time(lockedUntil)}`}</small></td>
    <td class="number">${bytes(snapshot.unique_bytes)}</td><td class="number when">${bytes(snapshot.shared_bytes)}</td>
    <td class="actions"><button ...${opens('Space of', Space)}>Space</button>
      <${AdminButton} ...${opens('Lock', Lock)}>Lock</${AdminButton}>
      <${AdminButton} ...${opens('Delete', Delete)} disabled=${Boolean(lockedUntil)}>Delete</${AdminButton}></td></tr>`;
}

export function Snapshots() {
  const [change, setChange] = useState({}), [opened, setOpened] = useState(null);
  const { catalog, excluded, problem } = useReports(fetchSnapshots, change);
  useEffect(() => { document.title = 'Snapshots – QuorumFS'; }, []);
  const banner = html`<section class=${problem ? 'banner bad' : 'banner'} role="status">${problem || 'Loading…'}</section>`;
  if (!catalog) return html`<main>${banner}</main>`;
  /** @type {Show} */
  const show = (dialog, props) => setOpened({ dialog, props });
  const rows = [...catalog.snapshots].reverse().map(snapshot =>
    html`<${Row} key=${snapshot.name} snapshot=${snapshot} show=${show} />`);
  return html`<main class="snapshots">
    ${problem && banner}
    <div class="columns"><${Policy} ...${catalog} show=${show} /><${Exclusions} ...${excluded} show=${show} /></div>
    <section><h2>${counted(rows.length, 'snapshot')}</h2>
      <div class="row"><${AdminButton} class="primary" onClick=${() => show(Create)}>New snapshot</${AdminButton}>
        <${AdminButton} onClick=${() => show(Purge)}>Purge a path</${AdminButton}></div>
      <p class="note" role="status">${change.note}</p>
      ${rows.length > 0 && html`
        <p><small>Deleting a snapshot frees its unique space. Shared space is freed with the last snapshot that contains it. Protected snapshots are never deleted early to free space.</small></p>
        <table><tr><th>Snapshot</th><th class="number">Unique</th><th class="number when">Shared</th><th aria-label="Actions"></th></tr>${rows}</table>`}</section>
    ${opened && html`<${opened.dialog} ...${opened.props} onDone=${(/** @type {string} */ note) => setChange({ note })} onClose=${() => setOpened(null)} />`}
  </main>`;
}
