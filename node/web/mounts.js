// @ts-check
// The dashboard's list of mounts. It polls by itself, because its request waits for a leader and must not delay the rest of the page.

import { html, useEffect, useState } from './preact.js';
import { FormDialog } from './widgets.js';
import { bytes, call, capitalized, duration, get, number, permitted } from './node.js';

const REFRESH_MS = 2000, HIDDEN_REFRESH_MS = 10000, TIMEOUT_MS = 15000;
/** A mount that has been silent for this long has missed a keep-alive. */
const SILENT_S_MIN = 10;

/**
 * @typedef {{ id: string, name: string, scope: string, directory: string, owner: string | null }} Token
 * @typedef {{ session: string, location: string, version: string | null, address: string | null, token: Token | null, silent_s: number,
 *   state: string, read_bytes: number | null, written_bytes: number | null, locked_files: number, warning: string | null }} Mount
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

/** @param {{ mount: Mount, onEvict: (mount: Mount) => void, onFence: (mount: Mount) => void }} props */
const Row = ({ mount, onEvict, onFence }) => html`<tr>
  <td class="text"><bdi>${mount.location}</bdi><small class="soft">${mount.address}</small>
    <${State} mount=${mount} />
    ${mount.warning && html`<small class="bad">${capitalized(mount.warning)}</small>`}</td>
  <td>${mount.version ?? '–'}</td>
  <td class="text"><${Scope} token=${mount.token} /></td>
  ${[bytes(mount.read_bytes), bytes(mount.written_bytes), number(mount.locked_files)].map(text => html`<td class="number">${text}</td>`)}
  <td class="number">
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
      <thead><tr><th>Mount</th><th>Version</th><th>Scope</th>${['Read', 'Written', 'Locked files'].map(text => html`<th class="number">${text}</th>`)}<td></td></tr></thead>
      <tbody>${mounts.map(mount => html`<${Row} key=${mount.session} mount=${mount} onEvict=${setEvicts} onFence=${setFences} />`)}</tbody></table></div>`
    : html`<p class="soft">${absence}</p>`}
    ${fences && html`<${FenceDialog} mount=${fences} onClose=${() => setFences(null)} />`}
    ${evicts && html`<${EvictDialog} mount=${evicts} onClose=${() => setEvicts(null)} />`}</section>`;
}
