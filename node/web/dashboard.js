// The dashboard: cluster health, recent events and maintenance actions.

import { html, useEffect, useRef, useState } from './preact.js';
import { Alerts } from './alerts.js';
import { MajorityAdvice, Message, UsageBar, hasMajority, nameOf } from './health.js';
import { Disks, MaintenanceDialog, Rebalance, Tags, isLost, survivalFacts } from './layout.js';
import { Mounts } from './mounts.js';
import { Dialog, FormDialog } from './widgets.js';
import { bytes, call, capitalized, counted, duration, explained, get, micros, number, permitted, post, time } from './node.js';

const REFRESH_MS = 2000, HIDDEN_REFRESH_MS = 10000, HISTORY_MS = 10000;
/** A node that has not responded within this time is considered hung or unreachable. */
const SILENCE_MS_MAX = 5000;
const EVENTS_SHOWN = 8;
const LEVELS = { healthy: 'good', degraded: 'warn', unavailable: 'bad' };

/** Polls the node's status endpoints. `silentSince` is the time at which the node stopped responding. */
function useReports() {
  const [reports, setReports] = useState({});
  useEffect(() => {
    let timer, historyAt = 0, history, silentSince, isOver = false;
    const ask = path => get(path, { signal: AbortSignal.timeout(SILENCE_MS_MAX) });
    const refresh = async () => {
      try {
        const others = ['/nodes', '/health/status', '/recovery/status', '/repair/status', '/layout'].map(path => ask(path).catch(() => null));
        const [nodes, health, recovery, repair, layout] = await Promise.all(others);
        // `/status` works even when the others fail. It is requested last so that its health summary matches the nodes shown.
        const status = await ask('/status');
        if (Date.now() - historyAt > HISTORY_MS) {
          history = await ask('/history').catch(() => history);
          historyAt = Date.now();
        }
        silentSince = null;
        setReports({ status, nodes, health, recovery, repair, layout, history });
      } catch (error) {
        if (error.status !== 401) {
          silentSince ??= Date.now();
          setReports(known => ({ ...known, silentSince, problem: explained(error) }));
        }
      }
      if (!isOver) timer = setTimeout(refresh, document.hidden ? HIDDEN_REFRESH_MS : REFRESH_MS);
    };
    refresh();
    return () => { isOver = true; clearTimeout(timer); };
  }, []);
  return reports;
}

/** Returns the cluster health that the node reports, or a warning if the node is not responding. */
function healthSummary({ status, repair, silentSince }) {
  const others = status.members.filter(member => member.slot !== status.node.slot);
  if (silentSince) {
    return { level: 'bad', text: `This node has not responded for ${duration((Date.now() - silentSince) / 1000)}.`, reasons: ['The information below is from its last response.'], others };
  }
  const { state, sentence, reasons, notices, problems, removed } = status.health;
  const lost = repair?.unrepairable_files.length ? [`corrupt files: ${repair.unrepairable_files.slice(0, 100).join(', ')}`] : [];
  const level = state === 'healthy' && problems.length ? 'warn' : LEVELS[state];
  return { level, text: sentence, reasons: [...reasons, ...lost, ...notices].map(text => `${capitalized(text)}.`), others: removed ? others : [] };
}

const healing = report => report.recovery_seconds_to_go == null ? `${bytes(report.bytes_missing)}` : `${bytes(report.bytes_missing)}; ${duration(report.recovery_seconds_to_go)} to go`;

function HealthBanner(reports) {
  const { level, text, reasons, others } = healthSummary(reports);
  return html`<section class=${`banner ${level}`} role="status">${text}
    ${(reasons.length > 0 || others?.length > 0) && html`<ul>${reasons.map(reason => html`<li><${Message} text=${reason} /></li>`)}
      ${others?.map(member => html`<li>Try another node: <a href=${`${location.protocol}//${member.http_address}/`}>${member.http_address}</a></li>`)}</ul>`}</section>`;
}

const Facts = ({ rows }) => html`<dl>${rows.filter(Boolean).map(([name, value, isBad]) => html`<dt>${name}</dt><dd class=${isBad && 'bad'}>${value}</dd>`)}</dl>`;

/** `member` is the node's entry in the layout, if the cluster has a layout table. */
function Node({ node, member, own, health, onRemove, onMaintain }) {
  const { report } = node, peer = health?.peers?.find(peer => peer.slot === node.slot);
  const isJoining = !node.voter && !member;
  const level = !report ? 'bad' : report.not_participating || report.chunks_missing || !report.has_space || report.disks.some(isLost) || isJoining ? 'warn' : 'good';
  const isOwn = node.slot === own;
  const isOpening = report?.disks.some(disk => disk.state === 'opening');
  return html`<article class=${level}>
    <h3>${node.host ? html`${node.host} <span class="soft">node ${node.slot}</span>` : `Node ${node.slot}`}${node.leader && report && !report.not_participating && html` <span class="tag lead">leader</span>`}${isJoining && html` <span class="tag">joining</span>`}${member && html`<${Tags} member=${member} />`}${report?.not_participating && html` <span class="tag" title=${report.not_participating}>not participating</span>`}${isOwn && html` <span class="tag">this node</span>`}</h3>
    <p class="soft">${isOwn ? node.http_address : html`<a href=${`${location.protocol}//${node.http_address}/`}>${node.http_address}</a>`}${member?.zone && html` in zone <bdi>${member.zone}</bdi>`}</p>
    ${report ? html`<${Facts} rows=${[
        ['Data stored', isOpening ? 'unknown' : bytes(report.chunk_bytes_held)],
        member && !member.witness && ['Share of the data', `${Math.round(100 * member.share)}%`],
        member?.fixed_weight && !member.witness && ['Weight', bytes(member.weight_bytes)],
        report.chunks_missing > 0 && ['Missing', healing(report), true],
        ['Free space', bytes(report.available_bytes), !report.has_space],
        peer && ['Response time', micros(peer.response.mean_us)],
        ['Version', report.version || 'unknown']]} />
      ${report.disks.length > 1 || isOpening ? html`<${Disks} disks=${report.disks} />` : html`<${UsageBar} label="Whole disk" space=${report} />`}`
    : html`<p class="bad">Unreachable: <${Message} text=${node.problem ?? 'no response'} /></p>`}
    ${member && member.state !== 'leaving' && onMaintain && html`<button class="plain" onClick=${() => onMaintain({ ...member, host: node.host })}>${member.maintenance_s ? 'End maintenance' : 'Begin maintenance'}</button>`}
    ${!isOwn && onRemove && html`<button class="plain" onClick=${() => onRemove(node)}>Remove</button>`}</article>`;
}

// `least` is the minimum range of the y axis, so that noise on an idle cluster does not look like load.
const PLOTS = [
  { title: 'Operations per second', series: [['operations', 'operations_per_s']], text: number, least: 10 },
  { title: 'Commit latency', series: [['median', 'commit_p50_us'], ['p99', 'commit_p99_us']], text: micros, least: 4000 },
  { title: 'Bytes per second', series: [['written', 'written_bytes_per_s'], ['read', 'read_bytes_per_s']], text: bytes, least: 4096, steps: Array.from({ length: 50 }, (_, power) => 2 ** power) },
];

/** Plots the available history, from three minutes up to an hour. The legend shows the values under the pointer. */
function Plot({ plot, history }) {
  const place = useRef(), chart = useRef();
  const data = [history.samples.map(sample => sample.unix_ms / 1000), ...plot.series.map(([, key]) => history.samples.map(sample => sample[key]))];
  useEffect(() => {
    // Colours are looked up on every draw, because the colour scheme can change.
    const colour = name => () => getComputedStyle(document.documentElement).getPropertyValue(name);
    const axis = { stroke: colour('--soft'), grid: { stroke: colour('--line'), width: 1 }, ticks: { show: false }, font: '11px system-ui' };
    const lastHour = ({ data: [times] }) => {
      const now = Date.now() / 1000;
      return [Math.max(now - 3600, Math.min(now - 180, ...times)), now];
    };
    chart.current = new uPlot({
      width: place.current.clientWidth, height: 170, legend: { live: true }, cursor: { y: false },
      scales: { x: { range: lastHour }, y: { range: (_, __, top) => [0, Math.max(top * 1.1, plot.least)] } },
      axes: [axis, { ...axis, size: 62, incrs: plot.steps, values: (_, ticks) => ticks.map(plot.text) }],
      series: [{}, ...plot.series.map(([label], at) => ({ label, stroke: colour(at ? '--second' : '--accent'), width: 1.5, value: (_, value) => plot.text(value), points: { show: shown => shown.data[0].length < 3 } }))],
    }, data, place.current);
    const resized = new ResizeObserver(() => chart.current.setSize({ width: place.current.clientWidth, height: 170 }));
    resized.observe(place.current);
    return () => { resized.disconnect(); chart.current.destroy(); };
  }, []);
  useEffect(() => { chart.current.setData(data); }, [history]);
  return html`<section><h2>${plot.title}</h2><div ref=${place}></div></section>`;
}

function Events({ history }) {
  const [all, setAll] = useState(false), shown = all ? history.events : history.events.slice(0, EVENTS_SHOWN);
  return html`<section><h2>Events</h2>
    <ol class="events">${shown.map(event => html`<li class=${event.severity}><time>${time(event.unix_ms)}</time> <${Message} text=${event.text} /></li>`)}</ol>
    ${history.events.length > shown.length && html`<button class="plain" onClick=${() => setAll(true)}>Show all ${history.events.length}</button>`}</section>`;
}

function Backups({ jobs }) {
  const when = text => text ? time(Date.parse(text)) : 'never';
  return html`<section><h2>Backups</h2>
    ${jobs.length === 0 ? html`<p class="soft">No backup job is set up. <code>quorumfs backup add NAME</code> adds one.</p>`
    : html`<table><thead><tr><th>Job</th><th class="when">Directory</th><th class="when">Every</th><th>Last success</th><th class="when">Last verified</th><th>Remarks</th></tr></thead>
      <tbody>${jobs.map(job => html`<tr key=${job.name}><td>${job.name}</td><td class="when"><bdi>/${job.directory}</bdi></td><td class="when">${duration(job.interval_s)}</td>
        <td class=${job.overdue && 'bad'}>${when(job.last_success)}${job.overdue && ' (overdue)'}</td><td class="when">${when(job.last_verification)}</td>
        <td class="remarks">${job.running_since && `Unfinished run since ${when(job.running_since)}. `}${job.last_error && html`<${Message} text=${job.last_error} />`}</td></tr>`)}</tbody></table>`}</section>`;
}

const FILE_STATES = {
  healthy: 'All replicas are intact.',
  repaired: 'Some replicas were corrupt or missing and have been repaired.',
  degraded: 'Some replicas are corrupt or missing; others are intact.',
  damaged: 'Part of the file has no intact replica. Restore the file from a backup.',
};

function VerifyFile({ nodes, onClose }) {
  const [result, setResult] = useState(null);
  const verify = async form => {
    setResult(await post('/repair/verify', { file_path: form.get('path').trim() }));
    return true;
  };
  if (!result) return html`<${FormDialog} title="Verify a file" verb="Verify" action=${verify} onClose=${onClose}>
    <p>Every node reads its replicas of the file from disk and verifies them. Corrupt replicas are repaired.</p>
    <input name="path" aria-label="Path" placeholder="folder/file" required autofocus /></${FormDialog}>`;
  return html`<${Dialog} title=${result.file_path} onClose=${onClose}>
    <p class=${['degraded', 'damaged'].includes(result.state) && 'bad'}>${FILE_STATES[result.state]}</p>
    <table><thead><tr><th>Node</th><th class="number">Intact</th><th class="number">Corrupt</th><th class="number">Missing</th><th class="number">Repaired</th></tr></thead>
      <tbody>${result.nodes.map(node => html`<tr><td>${nameOf(nodes?.find(member => member.slot === node.slot) ?? node)}${node.error && html` <small><${Message} text=${node.error} /></small>`}</td>
        ${[node.healthy, node.corrupt, node.missing, node.repaired].map(count => html`<td class="number">${number(count)}</td>`)}</tr>`)}</tbody></table>
    <div class="row end"><button onClick=${onClose}>Close</button></div></${Dialog}>`;
}

const AUDIT_POLL_MS = 1000;
const AUDIT_OUTCOMES = {
  agreed: 'the metadata of this node matches that of the majority',
  contradicted: 'the metadata of this node differs from that of the majority, and is being rebuilt',
  undecided: 'no majority agrees, because too few nodes responded or their metadata differs',
};

/** Starts an audit, and passes its progress and result to `setNote`. */
async function audit(setNote) {
  const before = await get('/repair/audit');
  await call('POST', '/repair/audit');
  setNote('The metadata audit has started.');
  const poll = async () => {
    const report = await get('/repair/audit').catch(() => null);
    if (!report?.outcome || report.index === before?.index) return void setTimeout(poll, AUDIT_POLL_MS);
    setNote(`The audit has ended: ${AUDIT_OUTCOMES[report.outcome]}.${report.different.length ? ` Different from this node: node ${report.different.join(', ')}.` : ''}`);
  };
  poll();
}

function Actions({ nodes, removes, layout, onClose }) {
  const [asks, setAsks] = useState(null), [note, setNote] = useState('');
  const close = () => { setAsks(null); onClose(); };
  const leavesTwo = layout?.enabled && layout.members.filter(member => member.slot !== removes?.slot && member.state !== 'leaving').length === 2;
  const remove = async () => {
    const view = await post('/membership/remove', { slots: [removes.slot] });
    setNote([view.removal || `${nameOf(removes)} was removed`, view.warning].filter(Boolean).map(text => `${capitalized(text)}.`).join(' '));
  };
  return html`<section><h2>Maintenance</h2>
    <div class="row"><button onClick=${() => setAsks('verify')}>Verify a file</button><button onClick=${() => setAsks('sync')}>Check for missing data</button><button onClick=${() => setAsks('audit')}>Audit metadata</button></div>
    <p role="status" class="soft">${note}</p>
    ${asks === 'verify' && html`<${VerifyFile} nodes=${nodes} onClose=${close} />`}
    ${asks === 'sync' && html`<${FormDialog} title="Check for missing data?" verb="Check" onClose=${close}
      action=${async () => { await post('/recovery/sync'); setNote('This node is checking for missing chunks.'); }}>
      <p>This node checks that it has every chunk that it should store, and fetches any that are missing. The check also runs automatically when needed.</p></${FormDialog}>`}
    ${asks === 'audit' && html`<${FormDialog} title="Audit metadata?" verb="Audit" onClose=${close}
      action=${() => audit(setNote)}>
      <p>All nodes compute a digest of their metadata. A node whose digest differs from the majority's rebuilds its metadata from its peers.</p></${FormDialog}>`}
    ${removes && html`<${FormDialog} title=${`Remove ${nameOf(removes)}?`} verb="Remove" danger action=${remove} onClose=${close}>
      <p>The other nodes first fetch the replicas that they take over. ${capitalized(nameOf(removes))} then leaves the cluster and can be shut down. A smaller cluster may keep fewer replicas and survive fewer failures.</p>
      ${leavesTwo && html`<p class="bad">Only two nodes would remain, and they cannot tolerate a failure. To replace a node, add the new one first.</p>`}</${FormDialog}>`}
  </section>`;
}

export function Dashboard() {
  const reports = useReports(), [removes, setRemoves] = useState(null), [maintains, setMaintains] = useState(null);
  const { status, nodes, health, recovery, repair, layout, history, silentSince, problem } = reports;
  useEffect(() => { document.title = 'QuorumFS'; }, []);
  if (!status) return html`<main><section class=${`banner ${problem && 'bad'}`} role="status">${problem || 'Loading…'}</section></main>`;
  if (status.health.removed) return html`<main><${HealthBanner} ...${reports} />${history && html`<${Events} history=${history} />`}</main>`;
  const space = status.cluster_space, clock = health?.clock ?? status.clock;
  const leader = nodes?.find(node => node.leader)?.report;
  const lacksMajority = status.health.state === 'unavailable' && nodes?.some(node => node.voter) && !hasMajority(nodes);
  const canChange = leader && !leader.not_participating && !lacksMajority && !silentSince;
  return html`<main class=${silentSince && 'silent'}>
    <${HealthBanner} ...${reports} />
    ${lacksMajority && html`<${MajorityAdvice} nodes=${nodes} />`}
    ${status.public_buckets?.filter(bucket => bucket.served).map(bucket => html`<p class="note" key=${bucket.path}>Anybody can read the S3 bucket /${bucket.path}.</p>`)}
    ${layout?.rebalance && html`<${Rebalance} progress=${layout.rebalance} />`}
    ${maintains && html`<${MaintenanceDialog} member=${maintains} onClose=${() => setMaintains(null)} />`}
    ${nodes && html`<section><h2>Nodes</h2><div class="nodes">${nodes.filter(node => !node.replaced).map(node => html`<${Node} key=${node.slot} node=${node} own=${status.node.slot} health=${health}
      member=${layout?.members.find(member => member.slot === node.slot)} onRemove=${canChange && setRemoves} onMaintain=${canChange && setMaintains} />`)}</div></section>`}
    <div class="columns">
      <section><h2>Capacity</h2>
        ${space ? html`<p class="large">${bytes(space.capacity_bytes - space.available_bytes)} <span class="soft">used, ${bytes(space.available_bytes)} free</span></p><${UsageBar} label="Cluster" space=${space} />` : html`<p class="soft">Not known yet.</p>`}
        ${status.snapshots?.count > 0 && html`<p class="soft">Includes ${bytes(status.snapshots.kept_bytes)} retained by ${counted(status.snapshots.count, 'snapshot')}</p>`}
        ${recovery && html`<${Facts} rows=${[['Files and directories', number(recovery.total_files)], ['Replicas per chunk', number(recovery.replica_count)],
          space?.witness_available_bytes != null && ['Free on witnesses', bytes(space.witness_available_bytes), space.needs_witness],
          ...survivalFacts(status.health.survives)]} />`}</section>
      <section><h2>Data on this node</h2>
        ${repair && recovery && html`<${Facts} rows=${[
          ['Stored', counted(recovery.held_chunks, 'chunk')],
          ['Missing', recovery.missing_chunks ? counted(recovery.missing_chunks, 'chunk') : 'none', recovery.missing_chunks],
          ['Scrub pass', `${(repair.progress_percent ?? 0).toFixed(0)}% done`],
          ['Corrupt replicas', `${number(repair.found_corrupt)} found, ${number(repair.repaired)} repaired`, repair.found_corrupt > repair.repaired],
          clock?.offset_us != null && ['Clock offset', micros(Math.abs(clock.offset_us)), clock.state === 'skewed']]} />`}</section>
    </div>
    ${status.backups && html`<${Backups} jobs=${status.backups} />`}
    ${permitted.mayAdminister && html`<${Alerts} />`}
    <${Mounts} hasLeader=${Boolean(leader && !leader.not_participating)} />
    ${history && html`<div class="columns">${PLOTS.map(plot => html`<${Plot} plot=${plot} history=${history} />`)}</div><${Events} history=${history} />`}
    <${Actions} nodes=${nodes} removes=${removes} layout=${layout} onClose=${() => setRemoves(null)} />
    <footer>This is ${nameOf(nodes?.find(node => node.slot === status.node.slot) ?? status.node)}, version ${status.version}. API: <a href="/status">status</a> · <a href="/nodes">nodes</a> · <a href="/layout">layout</a> · <a href="/health/status">health</a> · <a href="/recovery/status">recovery</a> · <a href="/repair/status">repair</a> · <a href="/metrics">metrics</a> · <a href="/metrics/tradeoffs">trade-offs</a> · <a href="/openapi.json">OpenAPI</a></footer>
  </main>`;
}
