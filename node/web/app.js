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

const LINK_MARK = '#token=';

/** Logs in with a token or a login link. Returns the reason if that fails. */
async function logIn(text) {
  try {
    await call('POST', '/login', { body: JSON.stringify({ token: text.split(LINK_MARK).pop().trim() }) });
  } catch (error) {
    if (error.status === 401) return 'This link or token is incomplete or no longer valid. Ask for a new one.';
    // A node that needs no login has no such route.
    if (error.status !== 404) return explained(error);
  }
  return '';
}

/** Logs in if this tab has opened a login link. Returns the reason if that fails. */
async function followLoginLink() {
  if (location.hash.startsWith(LINK_MARK)) {
    // Only a redirect keeps the secret out of the list of visited pages; `history.replaceState` does not.
    sessionStorage.setItem('link', location.hash);
    location.replace(location.pathname + location.search);
    await new Promise(() => {});
  }
  const link = sessionStorage.getItem('link');
  sessionStorage.removeItem('link');
  return link ? logIn(link) : '';
}

function Login({ onClose }) {
  const [problem, setProblem] = useState(linkProblem);
  const submit = async event => {
    event.preventDefault();
    const reason = await logIn(event.target.token.value);
    if (reason) setProblem(reason);
    else location.reload();
  };
  return html`<${Dialog} title="Log in" onClose=${onClose}>
    <p>Paste the login link or token that you were sent. If you have none, ask the person who looks after these files.</p>
    <form class="row" onSubmit=${submit}>
      <input type="password" name="token" autocomplete="current-password" aria-label="Link or token" placeholder="Link or token" required autofocus />
      <button class="primary">Log in</button>
    </form>
    <p class="bad" role="alert">${problem}</p>
    <details class="soft"><summary>For administrators</summary>
      <p>On a node, <code>quorumfs token create NAME --scope admin --link</code> prints a link for an administrator.</p></details></${Dialog}>`;
}

function App() {
  const [, setUrl] = useState(location.href);
  const [needsLogin, setNeedsLogin] = useState(Boolean(linkProblem));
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

// In a tab that already shows this page, a login link changes only the fragment.
addEventListener('hashchange', followLoginLink);
const linkProblem = await followLoginLink();
await learnWhatIsPermitted();
if (location.pathname + location.search !== '/?access' && !currentView().folder.startsWith(permitted.home)) history.replaceState(null, '', `/browse/${permitted.home}`);
render(html`<${App} />`, document.getElementById('app'));
