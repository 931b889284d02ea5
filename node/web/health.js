// @ts-check
// Dashboard components for disk usage and for the loss of the majority.

import { html } from './preact.js';
import { bytes } from './node.js';

/** @typedef {{ slot: number, http_address: string, voter: boolean, report: object | null }} Member An element of `GET /nodes`. */

/**
 * Names a node as the cluster's messages do.
 * @param {{ slot: number, host?: string | null }} node
 */
export const nameOf = ({ slot, host }) => host ? `node ${slot} (${host})` : `node ${slot}`;

/**
 * Whether this node can reach a majority of the voters.
 * @param {Member[]} nodes
 */
export function hasMajority(nodes) {
  const voters = nodes.filter(node => node.voter);
  return voters.filter(node => node.report).length > voters.length / 2;
}

/**
 * Removes error numbers from a message. Disk errors can contain them.
 * @param {string} message
 */
const withoutErrno = message => message.replace(/ \(os error \d+\)/g, '');

/**
 * A message from the node, with the commands that it quotes in backticks set as code.
 * @param {{ text: string }} props
 */
export const Message = ({ text }) => withoutErrno(text).split(/`([^`]+)`/).map((part, at) => at % 2 ? html`<code>${part}</code>` : part);

/** @param {{ label: string, space: { capacity_bytes: number, available_bytes: number } }} props */
export function UsageBar({ label, space }) {
  const percent = space.capacity_bytes && Math.round(100 * (1 - space.available_bytes / space.capacity_bytes));
  return html`<p class="soft usage">${label}: ${percent}% of ${bytes(space.capacity_bytes)} used</p>
    <div class="bar" role="meter" aria-label=${label} aria-valuenow=${percent}><i style=${`width: ${percent}%`}></i></div>`;
}

/** @param {{ nodes: Member[] }} props */
export function MajorityAdvice({ nodes }) {
  const missing = nodes.filter(node => node.voter && !node.report).map(node => `node ${node.slot} (${node.http_address})`);
  return html`<section><h2>What to do</h2><ol class="steps">
    <li>Start ${new Intl.ListFormat('en').format(missing)}, or repair the network. The cluster resumes automatically when a majority is back.</li>
    <li>Keep all data directories as they are. Nodes cannot be removed or replaced without a majority.</li>
    <li>Only if the majority is permanently lost, follow <code>quorumfs-node recover --help</code> on the surviving nodes. Recovery can lose data.</li>
  </ol></section>`;
}
