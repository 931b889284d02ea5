// Dialogs that list earlier versions and deleted entries, and restore them from snapshots.

import { html, useEffect, useState } from './preact.js';
import { Dialog, Link, FormDialog } from './widgets.js';
import { Copies } from './changes.js';
import { inSnapshot, isPast, withNames } from './listing.js';
import { Preview } from './preview.js';
import { useLinkWarning } from './share.js';
import { bytes, counted, decoded, explained, get, isAboveFolders, mayWriteAt, number, permitted, post, time } from './node.js';

const NAME_BYTES_MAX = 255;

const nameOf = url => decoded(url.split('/').pop()) || 'the whole filesystem';

/** Returns `name` with `mark` before its extension, shortened to the longest possible name. */
function marked(name, mark, isFolder) {
  const [, stem, ending = ''] = isFolder ? [name, name] : name.match(/^(.+?)((?:\.tar)?\.[^.]{1,16})?$/s), end = ` (${mark})${ending}`;
  const encoder = new TextEncoder(), { read } = encoder.encodeInto(stem, new Uint8Array(NAME_BYTES_MAX - encoder.encode(end).length));
  return stem.slice(0, read) + end;
}

/** Loads the versions of a path from the snapshots. Each is a listing entry plus `seen`, the time of its snapshot. */
function usePast(url, query = '') {
  const [past, setPast] = useState({});
  const entries = versions => withNames(versions.map(({ entry, snapshot, is_present, former_path, by, removed_at }) =>
    ({ ...entry, seen: snapshot.time, by: by?.name, removedAt: removed_at, isPresent: is_present, formerPath: former_path, laterUrl: former_path ? url : null })));
  useEffect(() => {
    get(`/versions/${url}${query}`).then(
      found => setPast({ ...found, versions: entries(found.versions), deleted: entries(found.deleted) }),
      error => setPast({ problem: explained(error) }));
  }, [url]);
  return past;
}

/** A list of versions with their action buttons. */
function List({ title, versions, problem, none, label, more, show, onClose }) {
  const [looked, setLooked] = useState(null);
  if (looked) return html`<${Preview} entries=${[looked]} onClose=${() => setLooked(null)} />`;
  const row = entry => html`<li><span>${label(entry)}</span>
    ${entry.isFolder && html`<${Link} class="button" href=${`/browse/${entry.url}/`}>Open</${Link}><a class="button" href=${`/archive/${entry.url}`} download="">Download</a>`}
    ${entry.kind === 'file' && html`<button onClick=${() => setLooked(entry)}>Open</button><a class="button" href=${`/download/${entry.url}`} download="">Download</a>`}
    ${mayWriteAt(entry.url) && html`<button disabled=${entry.isPresent} onClick=${() => show(Restore, [entry])}>Restore</button>`}</li>`;
  return html`<${Dialog} title=${title} onClose=${onClose} wide>
    ${problem ? html`<p class="bad" role="alert">${problem}</p>` : !versions ? html`<p class="soft">Loading…</p>`
      : versions.length ? html`<ul class="past">${versions.map(row)}</ul>` : html`<p class="soft">${none}</p>`}
    <div class="row end"><span class="soft">${more}</span><button onClick=${onClose}>Close</button></div></${Dialog}>`;
}

const sizeOf = entry => entry.isFolder ? counted(entry.size, 'entry', 'entries') : bytes(entry.size);

export function Versions({ entries: [entry], ...rest }) {
  const old = entry.isOld ?? isPast(entry) ? inSnapshot(entry.url) : null;
  const url = old?.url ?? entry.url, { versions, problem } = usePast(url);
  const label = version => html`<b>${version.isFolder ? `As of ${time(version.seen)}` : `Saved ${time(version.mtime)}`}</b><br />
    <small>${sizeOf(version)}${version.by && html`, by <bdi>${version.by}</bdi>`}${version.isPresent && ', same as the current version'}${version.formerPath && `, as /${version.formerPath}`}</small>`;
  return html`<${List} title=${`Earlier versions of ${nameOf(url)}`} versions=${versions} problem=${problem} label=${label} none="No snapshot contains this item yet." ...${rest} />`;
}

export function Deleted({ entries: [{ url }], ...rest }) {
  const { deleted, deleted_total: total, deleted_is_partial: isPartial, problem } = usePast(url, '?recursive=true');
  const below = entry => decoded(inSnapshot(entry.url).url).split('/').slice(url ? url.split('/').length : 0).join('/');
  const label = entry => html`<b class=${entry.isFolder && 'folder'}>${below(entry)}</b><br />
    <small>${sizeOf(entry)}, last seen ${time(entry.seen)}${entry.by && html`, removed by <bdi>${entry.by}</bdi> at ${time(entry.removedAt)}`}. <button class="link" onClick=${() => rest.show(Versions, [entry])}>Earlier versions</button></small>`;
  return html`<${List} title=${`Deleted or moved from ${nameOf(url)}`} versions=${deleted} problem=${problem} label=${label}
    none=${isPartial ? 'No deleted items were found so far.' : 'The snapshots contain no deleted items for this folder or its subfolders.'}
    more=${isPartial ? 'This folder is too large to be searched completely. Try a subfolder.' : total > deleted?.length && `The last ${number(deleted.length)} of ${number(total)}`} ...${rest} />`;
}

/** Describes what a restore would change, from its dry run. Returns null until that has ended. */
function useForecast(url, request, isNeeded) {
  const [forecast, setForecast] = useState({}), key = JSON.stringify([url, request]);
  useEffect(() => {
    if (!isNeeded) return undefined;
    let isCurrent = true;
    post(`/restore/${url}`, { ...request, dry_run: true }).then(
      plan => `This restores ${counted(plan.entries, 'entry', 'entries')} (${bytes(plan.bytes)}) and removes ${counted(plan.removed, 'entry', 'entries')}${plan.removed ? ', counting a folder with its contents as one' : ''}.`,
      error => `The changes could not be counted: ${explained(error)}`,
    ).then(text => isCurrent && setForecast({ key, text }));
    return () => { isCurrent = false; };
  }, [key, isNeeded]);
  return forecast.key === key ? forecast.text : null;
}

/** Restores an entry whose URL leads into a snapshot. A version from before a rename goes to the later name. */
export function Restore({ entries: [entry], onChanged, onClose }) {
  const { url, snapshot, depth } = { ...inSnapshot(entry.url), ...(entry.laterUrl && { url: entry.laterUrl, depth: 0 }) };
  const name = nameOf(url), { exists, problem } = usePast(url);
  const beside = marked(name, snapshot, entry.isFolder), hasBeside = url && `${url}/` !== permitted.home && !isAboveFolders(url);
  const [keepsBoth, setKeepsBoth] = useState(false);
  const to = keepsBoth ? decoded(url.replace(/[^/]+$/, '')) + beside : null;
  const forecast = useForecast(url, { snapshot, depth, to }, entry.isFolder);
  const [warning, requireWarned] = useLinkWarning(entry.isFolder && url ? [{ url }] : [], 'restore');
  const restore = async () => {
    if (!keepsBoth) await requireWarned();
    const done = await post(`/restore/${url}`, { snapshot, depth, to });
    const skipped = done.excluded.length ? ` Skipped (excluded from snapshots): /${done.excluded.join(', /')}.` : '';
    const suspended = (done.public_buckets ?? []).filter(bucket => !bucket.served).map(bucket => ` The public bucket /${bucket.path} is not served; "quorumfs public list" shows why.`).join('');
    const unlocked = (done.ended_locks ?? []).map(lock => ` The lock of ${lock.holder} on /${lock.path} has ended.`).join('');
    onChanged(`${to ? beside : url ? name : 'The whole filesystem'} was restored as of ${time(done.snapshot.time)}: ${counted(done.entries, 'entry', 'entries')}, ${bytes(done.bytes)}.${skipped}${suspended}${unlocked}`);
  };
  if (exists === undefined && !problem) return null;
  return html`<${FormDialog} title=${`Restore ${name}?`} verb="Restore" danger=${!url} action=${restore} isWaiting=${entry.isFolder && !forecast} onClose=${onClose}>
    ${!url && html`<p class="bad">This concerns the files of all users, applications and volumes. Everything that was added since is removed, and every later change is undone.</p>`}
    <p>It will be restored as it was ${entry.seen ? `at ${time(entry.seen)}` : `in the snapshot ${snapshot}`}.</p>
    ${exists !== false && html`
      <label class="choice"><input type="radio" name="place" checked=${!keepsBoth} onChange=${() => setKeepsBoth(false)} /><span>Replace the current version${entry.isFolder && ' and remove entries added since'}. The replaced version remains available under “Earlier versions”.</span></label>
      ${hasBeside && html`<label class="choice"><input type="radio" name="place" checked=${keepsBoth} onChange=${() => setKeepsBoth(true)} /><span>Keep both, and restore this version as <b>${beside}</b></span></label>`}`}
    ${entry.isFolder && html`<p role="status">${forecast ?? 'Counting the changes…'}</p>`}${!keepsBoth && warning}
    <${Copies} keepsPolling /></${FormDialog}>`;
}
