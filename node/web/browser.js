// The file browser. Its state is in the URL: /browse/FOLDER/?sort=-size&page=3&find=TEXT&view=grid.

import { html, useEffect, useRef, useState } from './preact.js';
import { Dialog, Link, go } from './widgets.js';
import { Copies, Copy, Delete, Move, NewFolder, Rename } from './changes.js';
import { PAGE_LENGTH, PAGES_MAX, currentView, changedUrl, inSnapshot, isPast, useListing, useUsage } from './listing.js';
import { Deleted, Restore, Versions } from './past.js';
import { Gallery, Tile } from './gallery.js';
import { Icon } from './icons.js';
import { Privacy, isOwnInTeamFolder, isPrivate } from './privacy.js';
import { Share } from './share.js';
import { uploads } from './uploads.js';
import { bytes, counted, decoded, isAboveFolders, mayWriteAt, number, permitted, time } from './node.js';

/** A node keeps the index of a ZIP archive in memory. It has room for this many entries, and tar has no limit. */
const ZIP_ENTRIES_MAX = 100_000;

/** A single file is downloaded directly, and anything else as an archive. */
function downloadUrl(entries, usage) {
  const [first] = entries, { folder, names } = currentView();
  if (entries.length === 1 && first.kind === 'file') return `/download/${first.url}`;
  // A folder that has not been counted may be of any size, but no larger than its parent.
  const countOf = below => below ? below.files + below.directories : Infinity;
  const selected = entries.reduce((sum, entry) => sum + 1 + (entry.isFolder ? countOf(usage.of(entry)) : 0), 0);
  const count = Math.min(selected, countOf(usage.total));
  const format = `format=${count > ZIP_ENTRIES_MAX ? 'tar' : 'zip'}`;
  if (entries.length === 1 && first.isFolder) return `/archive/${first.url}?${format}`;
  return `/archive/${folder}?${format}&${entries.map(entry => `only=${entry.url.split('/').slice(names.length).join('/')}`).join('&')}`;
}

/** Proxies reject URLs that are much longer. */
const URL_LENGTH_MAX = 4000;

/** A long query goes into the body of a form. Its response gets a new tab, so that an error cannot end this page's uploads. */
function Download({ url }) {
  if (url.length <= URL_LENGTH_MAX || !url.includes('&')) return html`<a class="button" href=${url} download="">Download</a>`;
  // A form of plain text sends NAME=VALUE unchanged, which here adds up to JSON.
  const [path, query] = url.split('?'), [, name, value] = /^(.*?)=(.*)/.exec(JSON.stringify({ query }));
  return html`<form method="post" action=${path} enctype="text/plain" target="_blank"><input type="hidden" name=${name} value=${value} /><button>Download</button></form>`;
}

/** The cluster knows the names of only its own users and groups. */
const ownerOf = entry => `${permitted.userNames[entry.uid] ?? entry.uid}:${permitted.groupNames[entry.gid] ?? entry.gid}`;

/** The action buttons for `entries`. `show` opens a dialog. */
function Actions({ entries, usage, show }) {
  const download = html`<${Download} url=${downloadUrl(entries, usage)} />`;
  if (entries.some(entry => isAboveFolders(`${entry.url}/`))) return download;
  const isFixed = entries.some(entry => isAboveFolders(entry.url)), arePlain = entries.every(entry => entry.isFolder || entry.kind === 'file');
  const mayChange = entries.every(entry => mayWriteAt(entry.url));
  const copy = arePlain && html`<button onClick=${() => show(Copy, entries)}>Copy</button>`;
  return html`${download}
    ${entries.length === 1 && arePlain && html`<button onClick=${() => show(Share, entries)}>Share</button>`}
    ${entries.length === 1 && html`<button onClick=${() => show(Versions, entries)}>Earlier versions</button>`}
    ${mayChange && entries.length === 1 && isPast(entries[0]) && html`<button onClick=${() => show(Restore, entries)}>Restore</button>`}
    ${permitted.mayWrite && (isPast(entries[0]) || !mayChange) && copy}
    ${mayChange && !isFixed && !isPast(entries[0]) && html`
      ${entries.length === 1 && html`<button onClick=${() => show(Rename, entries)}>Rename</button>`}
      ${entries.length === 1 && arePlain && isOwnInTeamFolder(entries[0]) && html`<button onClick=${() => show(Privacy, entries)}>Privacy</button>`}
      <button onClick=${() => show(Move, entries)}>Move</button>
      ${copy}
      <button class="danger" onClick=${() => show(Delete, entries)}>Delete</button>`}`;
}

const Menu = ({ entries, usage, show, onClose }) => html`<${Dialog} title=${entries[0].name} onClose=${onClose}>
  <p class="soft">Owner ${ownerOf(entries[0])}, mode ${entries[0].mode}</p>
  <div class="menu"><${Actions} entries=${entries} usage=${usage} show=${show} /></div></${Dialog}>`;

function Entry({ entry, depth, below, isChosen, onChoice, show }) {
  const title = entry.title ?? entry.path.split('/').slice(depth).join('/');
  const opened = entry.isFolder ? html`<${Link} class="folder" href=${`/browse/${entry.url}/`}>${title}</${Link}>${entry.isReadOnly && html` <span class="tag">read only</span>`}`
    : entry.kind === 'file' ? html`<button class="link" onClick=${() => show(Gallery, [entry])}>${title}</button>`
    : html`${title} <span class="soft">(${entry.kind.replace('_', ' ')})</span>`;
  return html`<tr><td><input type="checkbox" aria-label=${`Select ${entry.name}`} checked=${isChosen} onChange=${onChoice} /></td>
    <td class="name"><div><${Icon} entry=${entry} />${opened}${isPrivate(entry) && html` <span class="tag">private</span>`}</div></td>
    <td class="number" title=${below && counted(below.files, 'file')}>${entry.isFolder ? below && bytes(below.bytes) : bytes(entry.size)}</td>
    <td class="number when">${time(entry.mtime)}</td>
    <td class="number when owner" title=${`User ${entry.uid}, group ${entry.gid}, mode ${entry.mode}`}>${ownerOf(entry)}</td>
    <td class="number"><button class="plain" aria-label=${`Actions for ${entry.name}`} onClick=${() => show(Menu, [entry])}>⋯</button></td></tr>`;
}

/** The node sorts folders by their number of entries; this reorders the folders of one page by the sizes shown. */
function inOrder(entries, sort, usage) {
  const sign = { size: 1, '-size': -1 }[sort], size = entry => usage.of(entry)?.bytes ?? 0;
  if (!sign) return entries;
  return [...entries.filter(entry => entry.isFolder).sort((one, other) => sign * (size(one) - size(other))), ...entries.filter(entry => !entry.isFolder)];
}

function Column({ name, title, sort, ...rest }) {
  const isAscending = sort === name, isDescending = sort === `-${name}`;
  const next = isAscending ? `-${name}` : name;
  return html`<th aria-sort=${isAscending ? 'ascending' : isDescending ? 'descending' : null} ...${rest}>
    <${Link} href=${changedUrl({ sort: next === 'name' ? '' : next, page: '' })}>${title}${isAscending ? ' ↑' : isDescending ? ' ↓' : ''}</${Link}></th>`;
}

function Crumbs({ names, isGrid }) {
  const crumb = (title, depth) => {
    const folder = names.slice(0, depth).map(name => `${name}/`).join('');
    return folder.startsWith(permitted.home) ? html`<${Link} href=${`/browse/${folder}${isGrid ? '?view=grid' : ''}`} aria-current=${depth === names.length ? 'page' : null}>${title}</${Link}>` : title;
  };
  return html`<nav class="crumbs" aria-label="Folder">${crumb('Files', 0)}${names.map((name, at) => html` / ${crumb(decoded(name), at + 1)}`)}</nav>`;
}

function Pages({ page, total }) {
  const last = Math.min(Math.ceil(total / PAGE_LENGTH), PAGES_MAX), first = (page - 1) * PAGE_LENGTH + 1;
  if (last <= 1) return null;
  const to = (target, title) => target >= 1 && target <= last
    ? html`<${Link} class="button" href=${changedUrl({ page: target > 1 ? target : '' })}>${title}</${Link}>` : html`<button disabled>${title}</button>`;
  return html`<div class="row pages">${to(page - 1, 'Previous')}
    <span>${number(first)} to ${number(Math.min(total, first + PAGE_LENGTH - 1))} of ${number(total)}</span>${to(page + 1, 'Next')}</div>`;
}

export function Browser() {
  const [note, setNote] = useState(''), [dialog, setDialog] = useState(null), [chosenUrls, setChosenUrls] = useState([]);
  const [isTarget, setIsTarget] = useState(false), files = useRef(), folders = useRef();
  const { folder, names, find, sort, page, url, isGrid } = currentView();
  const [{ entries, total, problem, hint, isPartial }, load] = useListing(url), usage = useUsage(folder, entries);
  useEffect(() => { document.title = `${decoded(names.at(-1) ?? 'Files')} – QuorumFS`; setNote(''); setChosenUrls([]); setDialog(null); }, [url]);

  const isOld = names.includes('.snapshots') && (entries?.every(isPast) ?? true), old = isOld && inSnapshot(folder);
  const isAbove = isAboveFolders(folder), mayAdd = mayWriteAt(folder) && !isOld && !isAbove;
  const here = [{ url: names.join('/'), isFolder: true, isOld }];
  const chosen = entries?.filter(entry => chosenUrls.includes(entry.url)) ?? [];
  // A search may find both a folder and entries inside it.
  const outermost = chosen.filter(entry => !chosen.some(other => other.isFolder && entry.url.startsWith(`${other.url}/`)));
  const choose = ({ url }) => setChosenUrls(urls => urls.includes(url) ? urls.filter(other => other !== url) : [...urls, url]);
  const chooseAll = event => setChosenUrls(event.target.checked ? entries.map(entry => entry.url) : []);
  const show = (Shown, entries) => setDialog({ Shown, entries });
  const changed = text => { setNote(text); setChosenUrls([]); load(); };
  const upload = event => { uploads.add(folder, [...event.target.files].map(file => ({ file, name: file.webkitRelativePath || file.name }))); event.target.value = ''; };
  const drop = event => {
    event.preventDefault();
    setIsTarget(false);
    if (!mayAdd) return setNote(mayWriteAt(folder) ? 'Files cannot be added here. Open one of your folders first.' : 'You may only read this folder.');
    const dropped = [...event.dataTransfer.items].map(item => item.webkitGetAsEntry()).filter(Boolean);
    uploads.addDropped(folder, dropped).then(load, error => setNote(`Some files were not uploaded: ${error.message}`));
  };
  const lookFor = event => { event.preventDefault(); go(changedUrl({ find: event.target.find.value.trim(), page: '' })); };

  return html`<main class=${`files${isTarget ? ' target' : ''}`} onDragOver=${event => { event.preventDefault(); setIsTarget(true); }} onDragLeave=${() => setIsTarget(false)} onDrop=${drop}>
    <${Crumbs} names=${names} isGrid=${isGrid} />
    ${old && html`<section class="banner warn">You are viewing the snapshot ${old.snapshot}. <${Link} href=${`/browse/${old.above}`}>Back to current files</${Link}></section>`}
    <div class="row tools">
      ${mayWriteAt(folder) && old && html`<button class="primary" onClick=${() => show(Restore, here)}>Restore this folder</button>`}
      ${mayAdd && html`
        <button class="primary" onClick=${() => files.current.click()}>Upload</button>
        <button onClick=${() => folders.current.click()}>Upload a folder</button>
        <button onClick=${() => show(NewFolder)}>New folder</button>
        <input type="file" name="folder" webkitdirectory hidden ref=${folders} onChange=${upload} />
        <input type="file" multiple hidden ref=${files} onChange=${upload} />`}
      ${!isOld && !isAbove && html`<button onClick=${() => show(Deleted, here)}>Deleted</button>`}
      ${(old || !isOld) && !isAbove && html`<button onClick=${() => show(Versions, here)}>Earlier versions</button>`}
      <${Link} class="button" href=${changedUrl({ view: isGrid ? '' : 'grid' })}>${isGrid ? 'List' : 'Grid'}</${Link}>
      <form role="search" class="row" onSubmit=${lookFor}><input type="search" name="find" key=${url} defaultValue=${find} placeholder="Search by name: report, *.mp4" aria-label="Search in this folder" /><button>Search</button></form>
    </div>
    <p role="status" class="note">${note}</p>
    <${Copies} key=${url} onEnd=${load} />
    ${problem && html`<p class="bad" role="alert">${problem} <button onClick=${load}>Try again</button>${hint && html`<br /><small>${hint}</small>`}</p>`}
    ${!entries && !problem && html`<p class="soft">Loading…</p>`}
    ${entries && html`
      ${find && html`<p>${isPartial ? 'The first ' : ''}${counted(total, 'name matches', 'names match')} “${find}”. <${Link} href=${changedUrl({ find: '' })}>Show the folder</${Link}></p>`}
      ${isGrid && html`<ul class="grid">${inOrder(entries, sort, usage).map(entry => html`<${Tile} key=${entry.url + entry.mtime} entry=${entry}
        isChosen=${chosen.includes(entry)} onChoice=${() => choose(entry)} onOpen=${() => show(Gallery, [entry])} />`)}</ul>`}
      ${!isGrid && entries.length > 0 && html`<table><thead><tr>
        <th><input type="checkbox" aria-label="Select all" checked=${chosen.length === entries.length} onChange=${chooseAll} /></th>
        ${find ? html`<th>Name</th><th class="number">Size</th><th class="number when">Modified</th>` : html`
          <${Column} name="name" title="Name" sort=${sort} /><${Column} name="size" title="Size" sort=${sort} class="number" />
          <${Column} name="mtime" title="Modified" sort=${sort} class="number when" />`}<th class="number when">Owner</th><th></th></tr></thead>
        <tbody>${inOrder(entries, sort, usage).map(entry => html`<${Entry} key=${entry.url} entry=${entry} depth=${names.length} below=${usage.of(entry)}
          isChosen=${chosen.includes(entry)} onChoice=${() => choose(entry)} show=${show} />`)}</tbody></table>`}
      ${!entries.length && !find && html`<p class="soft">${total ? html`There is no such page. <${Link} href=${changedUrl({ page: '' })}>Go to the first page</${Link}>` : `This folder is empty.${mayAdd ? ' Drop files or folders here, or upload some.' : ''}`}</p>`}
      ${!find && entries.length > 0 && html`<${Pages} page=${page} total=${total} />
        ${usage.total && html`<p class="soft">${bytes(usage.total.bytes)} in ${counted(usage.total.files, 'file')} and ${counted(usage.total.directories, 'folder')}, including subfolders</p>`}`}`}
    ${chosen.length > 0 && html`<div class="row chosen"><b>${number(chosen.length)} selected</b><${Actions} entries=${outermost} usage=${usage} show=${show} /></div>`}
    ${dialog && html`<${dialog.Shown} entries=${dialog.entries} listing=${entries} usage=${usage} show=${show} onChanged=${changed} onClose=${() => setDialog(null)} />`}
  </main>`;
}
