// @ts-check
// The dashboard's list of mounts. It polls by itself, because its request waits for a leader and must not delay the rest of the page.

import { html, useEffect, useState } from './preact.js';
import { FormDialog } from './widgets.js';
import { bytes, call, duration, get, number, permitted } from './node.js';

const REFRESH_MS = 2000, HIDDEN_REFRESH_MS = 10000, TIMEOUT_MS = 15000;
/** A mount that has been silent for this long has missed a keep-alive. */
const SILENT_S_MIN = 10;

/**
 * @typedef {{ id: string, name: string, scope: string, directory: string, owner: string | null }} Token
 * @typedef {{ calls_per_s: number, requests_per_s: number | null, read_bytes_per_s: number, written_bytes_per_s: number }} Rates
 * @typedef {{ session: string, location: string, version: string | null, address: string | null, token: Token | null, silent_s: number,
 *   state: string, read_bytes: number | null, written_bytes: number | null, rates: Rates | null, locked_files: number }} Mount
 */

/**
 * @param {boolean} hasLeader
 * @returns {Mount[] | null | undefined} Null if the mounts are not known, and undefined before the first response.
 */
function useMounts(hasLeader) {
  const [mounts, setMounts] = useState(undefined);
  useEffect(() => {
    let timer = 0, isOver = false;
    const refresh = async () => {
      /** @type {Mount[] | null} */
      const listed = await get('/mounts?all=true', { signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
      if (isOver) return;
      setMounts(listed && listed.sort((one, other) => Number(one.state !== 'active') - Number(other.state !== 'active')));
      timer = setTimeout(refresh, document.hidden ? HIDDEN_REFRESH_MS : REFRESH_MS);
    };
    if (hasLeader) refresh();
    return () => { isOver = true; clearTimeout(timer); };
  }, [hasLeader]);
  return hasLeader ? mounts : null;
}

/** @param {{ token: Token | null }} props */
const Scope = ({ token }) => token
  ? html`<bdi>/${token.directory}</bdi>, ${token.scope === 'read' ? 'read-only' : 'read and write'}
    <small class="soft">Token <bdi>${token.name}</bdi>${token.owner && `, owner ${token.owner}`}</small>`
  : 'All files';

/** @param {{ mount: Mount }} props */
function State({ mount }) {
  if (mount.state === 'fenced') return html`<small class="soft">Fenced</small>`;
  if (mount.state === 'absent') return html`<small class="soft">Absent for ${duration(mount.silent_s)}, and may return</small>`;
  return mount.silent_s >= SILENT_S_MIN && html`<small class="bad">Silent for ${duration(mount.silent_s)}</small>`;
}

const RATE_HEADINGS = ['Requests/s', 'Calls/s', 'Read/s', 'Written/s'];

/**
 * Returns the cells for the summed rates of `mounts`. On a phone, each cell shows its own heading.
 * @param {Mount[]} mounts
 */
function rateCells(mounts) {
  /** @param {keyof Rates} field */
  const sum = field => {
    const known = mounts.flatMap(mount => mount.rates?.[field] ?? []);
    return known.length ? known.reduce((one, other) => one + other) : null;
  };
  const texts = [number(sum('requests_per_s')), number(sum('calls_per_s')), bytes(sum('read_bytes_per_s')), bytes(sum('written_bytes_per_s'))];
  return texts.map((text, index) => html`<td class="number" data-heading=${RATE_HEADINGS[index]}>${text}</td>`);
}

const rateHeadings = () => RATE_HEADINGS.map(text => html`<th class="number">${text}</th>`);

/** @param {{ mounts: Mount[] }} props */
function Tokens({ mounts }) {
  const active = mounts.filter(mount => mount.state === 'active');
  const names = [...new Set(active.flatMap(mount => mount.token?.name ?? []))].sort();
  return names.length > 0 && html`<div class="mounts"><table>
    <thead><tr><th>All mounts of a token</th>${rateHeadings()}</tr></thead>
    <tbody>${names.map(name => html`<tr key=${name}><td class="text" data-heading="All mounts of the token"><bdi>${name}</bdi></td>
      ${rateCells(active.filter(mount => mount.token?.name === name))}</tr>`)}</tbody></table></div>`;
}

/** @param {{ mount: Mount, onEvict: (mount: Mount) => void, onFence: (mount: Mount) => void }} props */
const Row = ({ mount, onEvict, onFence }) => html`<tr>
  <td class="text"><bdi>${mount.location}</bdi>
    <small class="soft">${[mount.address, mount.version && `version ${mount.version}`].filter(Boolean).join(', ')}</small>
    ${mount.read_bytes !== null && html`<small class="soft">${bytes(mount.read_bytes)} read, ${bytes(mount.written_bytes)} written</small>`}
    <${State} mount=${mount} /></td>
  <td class="text"><${Scope} token=${mount.token} /></td>
  ${rateCells([mount])}
  <td class="number" data-heading="Locked files">${number(mount.locked_files)}</td>
  <td class="number actions">
    ${permitted.mayAdminister && mount.state === 'active' && html`<button class="plain" onClick=${() => onEvict(mount)}>Evict</button>`}
    ${permitted.mayAdminister && mount.state !== 'fenced' && html`<button class="plain" onClick=${() => onFence(mount)}>Fence</button>`}</td></tr>`;

/** @param {{ mount: Mount, onClose: () => void }} props */
const EvictDialog = ({ mount, onClose }) => html`<${FormDialog} title="Evict this mount?" verb="End its session" danger onClose=${onClose}
  action=${async () => { await call('DELETE', `/mounts/${mount.session}`); }}>
  <p>The mount on <bdi>${mount.location}</bdi> loses its locks. Its applications get I/O errors on the files that they had locked, and lose uncommitted changes to them.</p>
  <p>If the mount is still running, it reconnects. To keep it out, fence it instead.</p></${FormDialog}>`;

/** @param {{ mount: Mount, onClose: () => void }} props */
const FenceDialog = ({ mount, onClose }) => html`<${FormDialog} title="Fence this mount?" verb="Shut it out" danger onClose=${onClose}
  action=${async () => { await call('POST', `/mounts/${mount.session}/fence`); }}>
  <p>The mount on <bdi>${mount.location}</bdi> loses its locks and its uncommitted changes. Its calls fail until somebody mounts it again.</p>
  <p>You can then start its services on another machine.${mount.token && html` To prevent new mounts too, run <code>quorumfs token revoke ${mount.token.id}</code>.`}</p></${FormDialog}>`;

/** @param {{ hasLeader: boolean }} props */
export function Mounts({ hasLeader }) {
  const mounts = useMounts(hasLeader), [evicts, setEvicts] = useState(null), [fences, setFences] = useState(null);
  const absence = mounts === undefined ? 'Loading…' : mounts ? 'The filesystem is not mounted anywhere.' : 'Not known without a leader.';
  return html`<section><h2>Mounts</h2>
    ${mounts?.length ? html`<div class="mounts"><table>
      <thead><tr><th>Mount</th><th>Scope</th>${rateHeadings()}<th class="number">Locked files</th><td></td></tr></thead>
      <tbody>${mounts.map(mount => html`<${Row} key=${mount.session} mount=${mount} onEvict=${setEvicts} onFence=${setFences} />`)}</tbody></table></div>
      <${Tokens} mounts=${mounts} />`
    : html`<p class="soft">${absence}</p>`}
    ${fences && html`<${FenceDialog} mount=${fences} onClose=${() => setFences(null)} />`}
    ${evicts && html`<${EvictDialog} mount=${evicts} onClose=${() => setEvicts(null)} />`}</section>`;
}
