// The application shell: header, login and routing.

import { html, render, useEffect, useState } from './preact.js';
import { Access } from './access.js';
import { Dashboard } from './dashboard.js';
import { Snapshots } from './snapshots.js';
import { Browser } from './browser.js';
import { currentView } from './listing.js';
import { UploadList, uploads } from './uploads.js';
import { Dialog, Link } from './widgets.js';
import { call, explained, learnWhatIsPermitted, permitted, whenLoginIsNeeded } from './node.js';

function Login({ onClose }) {
  const [problem, setProblem] = useState('');
  const logIn = async event => {
    event.preventDefault();
    try {
      await call('POST', '/login', { body: JSON.stringify({ token: event.target.token.value.trim() }) });
      location.reload();
    } catch (error) { setProblem(explained(error)); }
  };
  return html`<${Dialog} title="Log in" onClose=${onClose}>
    <p>This node requires a token. <code>quorumfs token create</code> creates one. The node's admin token is in the file <code>admin-token</code> in its data directory.</p>
    <form class="row" onSubmit=${logIn}>
      <input type="password" name="token" autocomplete="current-password" aria-label="Token" placeholder="qfs_…" required autofocus />
      <button class="primary">Log in</button>
    </form>
    <p class="bad" role="alert">${problem}</p></${Dialog}>`;
}

function App() {
  const [, setUrl] = useState(location.href);
  const [needsLogin, setNeedsLogin] = useState(false);
  useEffect(() => {
    whenLoginIsNeeded(() => setNeedsLogin(true));
    const moved = () => setUrl(location.href + performance.now());
    addEventListener('popstate', moved);
    addEventListener('beforeunload', event => { if (uploads.areRunning()) event.preventDefault(); });
    return () => removeEventListener('popstate', moved);
  }, []);
  // The path /snapshots belongs to the REST API.
  const query = new URLSearchParams(location.search);
  const page = location.pathname.startsWith('/browse') ? Browser : query.has('snapshots') ? Snapshots : query.has('access') ? Access : Dashboard;
  const tab = (target, href, label) => html`<${Link} href=${href} aria-current=${page === target ? 'page' : null}>${label}</${Link}>`;
  const logOut = async () => {
    await call('DELETE', '/login');
    location.reload();
  };
  return html`
    <header><h1>QuorumFS</h1>
      <nav>${!permitted.home && tab(Dashboard, '/', 'Cluster')}${tab(Browser, `/browse/${permitted.home}`, 'Files')}
        ${!permitted.home && tab(Snapshots, '/?snapshots', 'Snapshots')}${tab(Access, '/?access', 'Access')}</nav>
      ${permitted.hasToken && html`<button class="plain" onClick=${logOut}>Log out</button>`}
    </header>
    <${page} />
    <${UploadList} />
    ${needsLogin && html`<${Login} onClose=${() => setNeedsLogin(false)} />`}`;
}

await learnWhatIsPermitted();
if (location.pathname + location.search !== '/?access' && !currentView().folder.startsWith(permitted.home)) history.replaceState(null, '', `/browse/${permitted.home}`);
render(html`<${App} />`, document.getElementById('app'));
