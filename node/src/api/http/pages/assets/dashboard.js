// The dashboard: how the cluster is, what happened, and what can be done about it.

import { html, useEffect, useRef, useState } from './preact.js';
import { MajorityAdvice, Message, UsageBar, hasMajority } from './health.js';
import { Dialog, Question } from './widgets.js';
import { bytes, call, capitalized, counted, duration, explained, get, micros, number, post, time } from './node.js';

const REFRESH_MS = 2000, HIDDEN_REFRESH_MS = 10000, HISTORY_MS = 10000;
/** A node that has not answered by then is stuck, or cut off. */
const SILENCE_MS_MAX = 5000;
const EVENTS_SHOWN = 8;
const LEVELS = { healthy: 'good', degraded: 'warn', unavailable: 'bad' };

/** Keeps the reports of the node fresh. `silentSince` is the time since which it does not answer. */
function useReports() {
  const [reports, setReports] = useState({});
  useEffect(() => {
    let timer, historyAt = 0, history, silentSince, isOver = false;
    const ask = path => get(path, { signal: AbortSignal.timeout(SILENCE_MS_MAX) });
    const refresh = async () => {
      try {
        const others = ['/nodes', '/health/status', '/recovery/status', '/repair/status'].map(path => ask(path).catch(() => null));
        const [nodes, health, recovery, repair] = await Promise.all(others);
        // It is known even if nothing else is. Asked last, its judgement rests on the answers that the page shows.
        const status = await ask('/status');
        if (Date.now() - historyAt > HISTORY_MS) {
          history = await ask('/history').catch(() => history);
          historyAt = Date.now();
        }
        silentSince = null;
        setReports({ status, nodes, health, recovery, repair, history });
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

/** The judgement of the node, or that it is silent. */
function verdict({ status, repair, silentSince }) {
  const others = status.members.filter(member => member.slot !== status.node.slot);
  if (silentSince) {
    return { level: 'bad', text: `This node has not answered for ${duration((Date.now() - silentSince) / 1000)}.`, reasons: ['What is below is the last that it said.'], others };
  }
  const { state, sentence, reasons, notices, removed } = status.health;
  const lost = repair?.unrepairable_files.length ? [`damaged files: ${repair.unrepairable_files.slice(0, 100).join(', ')}`] : [];
  return { level: LEVELS[state], text: sentence, reasons: [...reasons, ...lost, ...notices].map(text => `${capitalized(text)}.`), others: removed ? others : [] };
}

const healing = report => report.recovery_seconds_to_go == null ? `${bytes(report.bytes_missing)}` : `${bytes(report.bytes_missing)}; ${duration(report.recovery_seconds_to_go)} to go`;

function Verdict(reports) {
  const { level, text, reasons, others } = verdict(reports);
  return html`<section class=${`verdict ${level}`} role="status">${text}
    ${(reasons.length > 0 || others?.length > 0) && html`<ul>${reasons.map(reason => html`<li><${Message} text=${reason} /></li>`)}
      ${others?.map(member => html`<li>Another node: <a href=${`${location.protocol}//${member.http_address}/`}>${member.http_address}</a></li>`)}</ul>`}</section>`;
}

const Facts = ({ rows }) => html`<dl>${rows.filter(Boolean).map(([name, value, isBad]) => html`<dt>${name}</dt><dd class=${isBad && 'bad'}>${value}</dd>`)}</dl>`;

function Node({ node, own, health, onRemove }) {
  const { report } = node, peer = health?.peers?.find(peer => peer.slot === node.slot);
  const level = !report ? 'bad' : report.not_participating || report.chunks_missing || !report.has_space || !node.voter ? 'warn' : 'good';
  const isOwn = node.slot === own;
  return html`<article class=${level}>
    <h3>Node ${node.slot}${node.leader && report && !report.not_participating && html` <span class="tag lead">leader</span>`}${!node.voter && html` <span class="tag">joining</span>`}${isOwn && html` <span class="tag">this one</span>`}</h3>
    <p class="soft">${isOwn ? node.http_address : html`<a href=${`${location.protocol}//${node.http_address}/`}>${node.http_address}</a>`}</p>
    ${report ? html`<${Facts} rows=${[
        ['Content', bytes(report.chunk_bytes_held)],
        report.chunks_missing > 0 && ['Missing', healing(report), true],
        ['Free', bytes(report.available_bytes), !report.has_space],
        peer && ['Answers in', micros(peer.response.mean_us)],
        ['Version', report.version || 'unknown']]} />
      <${UsageBar} label="Disk" space=${report} />`
    : html`<p class="bad">Unreachable: <${Message} text=${node.problem ?? 'no response'} /></p>`}
    ${!isOwn && onRemove && html`<button class="plain" onClick=${() => onRemove(node)}>Remove</button>`}</article>`;
}

// `least` is the smallest end of the axis, so that silence does not look like work.
const PLOTS = [
  { title: 'Operations per second', series: [['operations', 'operations_per_s']], text: number, least: 10 },
  { title: 'Commit latency', series: [['median', 'commit_p50_us'], ['99 %', 'commit_p99_us']], text: micros, least: 4000 },
  { title: 'Bytes per second', series: [['written', 'written_bytes_per_s'], ['read', 'read_bytes_per_s']], text: bytes, least: 4096, steps: Array.from({ length: 50 }, (_, power) => 2 ** power) },
];

/** An hour, with axes; its values are shown below the pointer. */
function Plot({ plot, history }) {
  const place = useRef(), chart = useRef();
  const data = [history.samples.map(sample => sample.unix_ms / 1000), ...plot.series.map(([, key]) => history.samples.map(sample => sample[key]))];
  useEffect(() => {
    // Asked when it is drawn, because dark may follow light.
    const colour = name => () => getComputedStyle(document.documentElement).getPropertyValue(name);
    const axis = { stroke: colour('--soft'), grid: { stroke: colour('--line'), width: 1 }, ticks: { show: false }, font: '11px system-ui' };
    const lastHour = () => [Date.now() / 1000 - 3600, Date.now() / 1000];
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
  return html`<section><h2>What happened</h2>
    <ol class="events">${shown.map(event => html`<li class=${event.severity}><time>${time(event.unix_ms)}</time> <${Message} text=${event.text} /></li>`)}</ol>
    ${history.events.length > shown.length && html`<button class="plain" onClick=${() => setAll(true)}>Show all ${history.events.length}</button>`}</section>`;
}

const FILE_STATES = {
  healthy: 'All copies are intact.',
  repaired: 'Some copies were damaged or missing; they are replaced.',
  degraded: 'Some copies are damaged or missing; others are intact.',
  damaged: 'Of a part of the file there is no intact copy.',
};

function VerifyFile({ onClose }) {
  const [result, setResult] = useState(null);
  const verify = async form => {
    setResult(await post('/repair/verify', { file_path: form.get('path') }));
    return true;
  };
  if (!result) return html`<${Question} title="Verify a file" verb="Verify" action=${verify} onClose=${onClose}>
    <p>Every node reads its copies of the content from its disk. Bad copies are replaced.</p>
    <input name="path" aria-label="Path" placeholder="folder/file" required autofocus /></${Question}>`;
  return html`<${Dialog} title=${result.file_path} onClose=${onClose}>
    <p class=${['degraded', 'damaged'].includes(result.state) && 'bad'}>${FILE_STATES[result.state]}</p>
    <table><thead><tr><th>Node</th><th class="number">Intact</th><th class="number">Damaged</th><th class="number">Missing</th><th class="number">Repaired</th></tr></thead>
      <tbody>${result.nodes.map(node => html`<tr><td>${node.slot}${node.error && html` <small><${Message} text=${node.error} /></small>`}</td>
        ${[node.healthy, node.corrupt, node.missing, node.repaired].map(count => html`<td class="number">${number(count)}</td>`)}</tr>`)}</tbody></table>
    <div class="row end"><button onClick=${onClose}>Close</button></div></${Dialog}>`;
}

function Actions({ removes, onClose }) {
  const [asks, setAsks] = useState(null), [note, setNote] = useState('');
  const close = () => { setAsks(null); onClose(); };
  const remove = async () => {
    const view = await post('/membership/remove', { slots: [removes.slot] });
    setNote(view.removal || `Node ${removes.slot} is removed.`);
  };
  return html`<section><h2>Maintenance</h2>
    <div class="row"><button onClick=${() => setAsks('verify')}>Verify a file</button><button onClick=${() => setAsks('sync')}>Look for missing content</button><button onClick=${() => setAsks('audit')}>Compare the metadata</button></div>
    <p role="status" class="soft">${note}</p>
    ${asks === 'verify' && html`<${VerifyFile} onClose=${close} />`}
    ${asks === 'sync' && html`<${Question} title="Look for missing content?" verb="Look" onClose=${close}
      action=${async () => { await post('/recovery/sync'); setNote('This node compares what it has with what it should have.'); }}>
      <p>This node goes through all that it should have, and fetches what it lacks. It does so by itself when it has a reason to.</p></${Question}>`}
    ${asks === 'audit' && html`<${Question} title="Compare the metadata?" verb="Compare" onClose=${close}
      action=${async () => { await call('POST', '/repair/audit'); setNote('All nodes compare their metadata.'); }}>
      <p>All nodes compute a digest of their metadata. One that differs from the majority builds its own anew.</p></${Question}>`}
    ${removes && html`<${Question} title=${`Remove node ${removes.slot}?`} verb="Remove" danger action=${remove} onClose=${close}>
      <p>The other nodes first fetch what they will have to hold. Then node ${removes.slot} is not a member any more, and can be stopped.</p></${Question}>`}
  </section>`;
}

export function Dashboard() {
  const reports = useReports(), [removes, setRemoves] = useState(null);
  const { status, nodes, health, recovery, repair, history, silentSince, problem } = reports;
  useEffect(() => { document.title = 'QuorumFS'; }, []);
  if (!status) return html`<main><section class=${`verdict ${problem && 'bad'}`} role="status">${problem || 'Loading …'}</section></main>`;
  if (status.health.removed) return html`<main><${Verdict} ...${reports} />${history && html`<${Events} history=${history} />`}</main>`;
  const space = status.cluster_space, clock = health?.clock ?? status.clock;
  // Mounts report to the leader alone.
  const leader = nodes?.find(node => node.leader)?.report, mounts = leader && !leader.not_participating ? leader.mounts : null;
  const lacksMajority = status.health.state === 'unavailable' && nodes?.some(node => node.voter) && !hasMajority(nodes);
  const canRemove = !lacksMajority && !silentSince;
  return html`<main class=${silentSince && 'silent'}>
    <${Verdict} ...${reports} />
    ${lacksMajority && html`<${MajorityAdvice} nodes=${nodes} />`}
    ${nodes && html`<section><h2>Nodes</h2><div class="nodes">${nodes.filter(node => !node.replaced).map(node => html`<${Node} key=${node.slot} node=${node} own=${status.node.slot} health=${health} onRemove=${canRemove && setRemoves} />`)}</div></section>`}
    <div class="columns">
      <section><h2>Space for files</h2>
        ${space ? html`<p class="large">${bytes(space.capacity_bytes - space.available_bytes)} <span class="soft">used, ${bytes(space.available_bytes)} free</span></p><${UsageBar} label="Cluster" space=${space} />` : html`<p class="soft">Not known yet.</p>`}
        ${status.snapshots?.count > 0 && html`<p class="soft">${bytes(status.snapshots.kept_bytes)} of it only in ${counted(status.snapshots.count, 'snapshot')}</p>`}
        ${recovery && html`<${Facts} rows=${[['Files and folders', number(recovery.total_files)], ['Copies of each chunk', number(recovery.replica_count)]]} />`}</section>
      <section><h2>Mounts</h2>
        ${mounts?.length ? html`<ul class="mounts">${mounts.map(mount => html`<li>${mount.replace(/^mount on /, '')}</li>`)}</ul>` : html`<p class="soft">${mounts ? 'No machine has the files mounted.' : 'Not known without a leader.'}</p>`}</section>
      <section><h2>Content of this node</h2>
        ${repair && recovery && html`<${Facts} rows=${[
          ['Held', `${number(recovery.held_chunks)} chunks`],
          ['Missing', recovery.missing_chunks ? `${number(recovery.missing_chunks)} chunks` : 'none', recovery.missing_chunks],
          ['Verified', `${(repair.progress_percent ?? 0).toFixed(0)} % of this round`],
          ['Damaged, repaired', `${number(repair.found_corrupt)}, ${number(repair.repaired)}`, repair.found_corrupt > repair.repaired],
          clock?.offset_us != null && ['Clock is off by', micros(Math.abs(clock.offset_us)), clock.state === 'skewed']]} />`}</section>
    </div>
    ${history && html`<div class="columns">${PLOTS.map(plot => html`<${Plot} plot=${plot} history=${history} />`)}</div><${Events} history=${history} />`}
    <${Actions} removes=${removes} onClose=${() => setRemoves(null)} />
    <footer>This is node ${status.node.slot}, version ${status.version}. For programs: <a href="/status">status</a> · <a href="/nodes">nodes</a> · <a href="/health/status">health</a> · <a href="/recovery/status">recovery</a> · <a href="/repair/status">repair</a> · <a href="/metrics">metrics</a> · <a href="/metrics/tradeoffs">trade-offs</a> · <a href="/openapi.json">OpenAPI</a></footer>
  </main>`;
}
