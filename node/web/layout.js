// @ts-check
// Dashboard components for disks, zones and rebalancing. They show the node's figures, and compute none themselves.

import { html } from './preact.js';
import { Message, UsageBar, nameOf } from './health.js';
import { FormDialog } from './widgets.js';
import { bytes, capitalized, counted, duration, post } from './node.js';

/**
 * @typedef {{ path: string, home: boolean, state: string, capacity_bytes: number, available_bytes: number, stored_bytes: number }} Disk
 * @typedef {{ slot: number, zone: string | null, voter: boolean, witness: boolean, state: string, maintenance_s: number | null }} Member
 * @typedef {{ bytes_to_move: number, bytes_moved: number, seconds_to_go: number | null, waiting_for: string | null }} Progress
 * @typedef {{ disks: number, nodes: number, zone: boolean | null, critical_zones: string[] }} Survival
 */

/** @param {Disk} disk */
export const isLost = disk => ['failed', 'missing'].includes(disk.state);

/** @param {{ disks: Disk[] }} props */
export const Disks = ({ disks }) => disks.map(disk => {
  const label = disk.home ? 'Data directory' : disk.path;
  if (disk.state === 'active') return html`<${UsageBar} label=${label} space=${disk} />`;
  return html`<p class=${`usage ${isLost(disk) ? 'bad' : 'soft'}`}>${label}: ${disk.state}${disk.state === 'draining' && `, ${bytes(disk.stored_bytes)} left`}</p>`;
});

/**
 * The ways in which a member differs from a voter that stores data.
 * @param {{ member: Member }} props
 */
export function Tags({ member }) {
  const tags = [member.witness && 'witness', !member.voter && 'learner', member.state !== 'in' && member.state, member.maintenance_s && 'maintenance'];
  return tags.filter(Boolean).map(tag => html` <span class="tag">${tag}</span>`);
}

/** @param {{ progress: Progress }} props */
export function Rebalance({ progress }) {
  const total = progress.bytes_moved + progress.bytes_to_move, percent = total && Math.floor(100 * progress.bytes_moved / total);
  return html`<section><h2>Rebalancing</h2>
    <p>${bytes(progress.bytes_moved)} of ${bytes(total)} moved${progress.seconds_to_go ? `, about ${duration(progress.seconds_to_go)} to go` : ''}</p>
    <div class="bar" role="progressbar" aria-label="Rebalancing" aria-valuenow=${percent}><i style=${`width: ${percent}%`}></i></div>
    ${progress.waiting_for && html`<p class="bad"><${Message} text=${`${capitalized(progress.waiting_for)}.`} /></p>`}</section>`;
}

/**
 * Returns the rows that say which further failures the cluster survives.
 * @param {Survival} survives
 */
export const survivalFacts = ({ disks, nodes, zone, critical_zones }) => [
  ['Can lose', disks || nodes ? [nodes && counted(nodes, 'node'), disks && counted(disks, 'disk'), zone && '1 zone'].filter(Boolean).join(' or ') : 'no node'],
  critical_zones.length > 0 && ['Critical zones', critical_zones.join(', ')],
];

/** @param {{ member: Member & { host: string | null }, onClose: () => void }} props */
export function MaintenanceDialog({ member: { slot, host, maintenance_s }, onClose }) {
  /** @param {FormData} form */
  const change = async form => { await post('/membership/maintenance', { slot, seconds: 3600 * Number(form.get('hours')) }); };
  if (maintenance_s) return html`<${FormDialog} title=${`End the maintenance of ${nameOf({ slot, host })}?`} verb="End" action=${change} onClose=${onClose}>
    <p>It would last for another ${duration(maintenance_s)}. Afterwards, a long absence causes a rebuild of the node's data again.</p></${FormDialog}>`;
  return html`<${FormDialog} title=${`Maintenance of ${nameOf({ slot, host })}`} verb="Begin" action=${change} onClose=${onClose}>
    <p>During this time, the node's data is not rebuilt on the other nodes while it is away. Its absence still counts as a failure.</p>
    <label class="field">Hours <input name="hours" type="number" min="1" max="8760" defaultValue="24" required /></label></${FormDialog}>`;
}
