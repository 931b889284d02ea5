// The application shell: header, login and routing.

import { html, render, useEffect, useState } from './preact.js';
import { Access } from './access.js';
import { Dashboard } from './dashboard.js';
import { Snapshots } from './snapshots.js';
import { Browser } from './browser.js';
import { currentView } from './listing.js';
import { UploadList, uploads } from './uploads.js';
import { Guest } from './guest.js';
import { ChoosePassword, Login, followLink } from './login.js';
import { Link } from './widgets.js';
import { call, explained, isAboveFolders, learnWhatIsPermitted, permitted, whenLoginIsNeeded } from './node.js';

function App({ linkProblem }) {
  const [, setUrl] = useState(location.href);
  const [needsLogin, setNeedsLogin] = useState(Boolean(linkProblem));
  useEffect(() => {
    whenLoginIsNeeded(() => setNeedsLogin(true));
    const moved = () => setUrl(location.href + performance.now());
    addEventListener('popstate', moved);
    return () => removeEventListener('popstate', moved);
  }, []);
  // The path /snapshots belongs to the REST API.
  const query = new URLSearchParams(location.search);
  const page = location.pathname.startsWith('/browse') ? Browser : query.has('snapshots') ? Snapshots : query.has('access') ? Access : Dashboard;
  const tab = (target, href, label) => html`<${Link} href=${href} aria-current=${page === target ? 'page' : null}>${label}</${Link}>`;
  const logOut = async () => {
    await call('DELETE', '/login').catch(error => alert(explained(error)));
    location.reload();
  };
  return html`
    <header><h1>QuorumFS</h1>
      <nav>${permitted.seesCluster && tab(Dashboard, '/', 'Cluster')}${tab(Browser, `/browse/${permitted.home}`, 'Files')}
        ${permitted.seesCluster && tab(Snapshots, '/?snapshots', 'Snapshots')}${tab(Access, '/?access', 'Access')}</nav>
      ${permitted.user && html`<span class="soft">${permitted.user}</span>`}
      ${permitted.hasToken && html`<button class="plain" onClick=${logOut}>Log out</button>`}
    </header>
    <${page} />
    <${UploadList} folder=${page === Browser && !isAboveFolders(currentView().folder) ? currentView().folder : undefined} />
    ${needsLogin && html`<${Login} problem=${linkProblem} onClose=${() => setNeedsLogin(false)} />`}`;
}

/** Returns what the URL asks for. */
async function start() {
  if (location.pathname.startsWith('/shared/')) return html`<${Guest} />`;
  // In a tab that already shows this page, a secret link changes only the fragment.
  addEventListener('hashchange', () => { if (location.hash) followLink(); });
  const { problem, passwordLink } = await followLink();
  const leave = () => { sessionStorage.removeItem('link'); location.reload(); };
  if (passwordLink) return html`<${ChoosePassword} link=${passwordLink} onClose=${leave} />`;
  await learnWhatIsPermitted();
  const isInReach = permitted.seesCluster || location.pathname.startsWith('/browse') && currentView().folder.startsWith(permitted.home);
  if (location.pathname + location.search !== '/?access' && !isInReach) history.replaceState(null, '', `/browse/${permitted.home}`);
  return html`<${App} linkProblem=${problem} />`;
}

addEventListener('beforeunload', event => { if (uploads.areRunning()) event.preventDefault(); });
render(await start(), document.getElementById('app'));
