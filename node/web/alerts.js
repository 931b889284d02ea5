// @ts-check
// The dashboard's form for the cluster's webhook. Its URL is a secret, so only the dialog shows more than the host.

import { html, useEffect, useState } from './preact.js';
import { FormDialog } from './widgets.js';
import { call, explained, get, post } from './node.js';

/** @param {{ host: string, slot: number }} test */
const accepted = ({ host, slot }) => `${host} accepted a test message from node ${slot}.`;

export function Alerts() {
  const [webhook, setWebhook] = useState(null), [asks, setAsks] = useState(''), [note, setNote] = useState('');
  // Load it after each dialog, because a URL is stored even if its test fails.
  useEffect(() => { get('/webhook').then(setWebhook, () => {}); }, [asks]);
  if (!webhook) return null;
  /** @param {string} dialog */
  const open = dialog => { setNote(''); setAsks(dialog); };
  const close = () => setAsks('');
  /** @param {FormData} form */
  const save = async form => setNote(accepted(await (await call('PUT', '/webhook', { body: JSON.stringify({ url: String(form.get('url')).trim() }) })).json()));
  const test = () => post('/webhook/test').then(accepted, explained).then(setNote);
  return html`<section><h2>Alerts</h2>
    <p>${webhook.host ? `All nodes report problems to ${webhook.host}.` : 'The cluster has no webhook to which it reports problems.'}
      ${webhook.own_host && ` This node's own setting sends them to ${webhook.own_host}.`}</p>
    <div class="row"><button onClick=${() => open('set')}>Set webhook</button>
      ${(webhook.host || webhook.own_host) && html`<button onClick=${test}>Send a test message</button>`}
      ${webhook.host && html`<button onClick=${() => open('remove')}>Remove webhook</button>`}</div>
    <p role="status" class="soft">${note}</p>
    ${asks === 'set' && html`<${FormDialog} title="Set webhook" verb="Save and test" action=${save} onClose=${close}>
      <p>Every node sends problems to this URL, which can be one of ntfy or Slack. Any other receives JSON.</p>
      <input name="url" aria-label="URL" placeholder="https://ntfy.sh/TOPIC" defaultValue=${webhook.url ?? ''} autocomplete="off" required autofocus /></${FormDialog}>`}
    ${asks === 'remove' && html`<${FormDialog} title="Remove the webhook?" verb="Stop the alerts" danger onClose=${close}
      action=${async () => { await call('DELETE', '/webhook'); }}><p>Only nodes with a webhook in their own settings will report problems.</p></${FormDialog}>`}
  </section>`;
}
