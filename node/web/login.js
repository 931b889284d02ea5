// @ts-check
// Logging in with a password, a token or a link, and choosing a password.

import { html, useState } from './preact.js';
import { Dialog, FormDialog } from './widgets.js';
import { Field } from './snapshot-dialogs.js';
import { ApiError, call, explained, permitted } from './node.js';

const TOKEN_MARK = '#token=', PASSWORD_MARK = '#password=';

/**
 * Logs in. Returns the reason if that fails.
 * @param {{ token?: string, user?: string, password?: string }} credential
 */
async function logIn(credential) {
  try {
    await call('POST', '/login', { body: JSON.stringify(credential) });
  } catch (thrown) {
    const error = /** @type {{ status?: number }} */ (thrown);
    if (error.status === 401 && credential.token) return 'This link or token is incomplete or no longer valid. Ask for a new one.';
    // A node that needs no login has no such route.
    if (error.status !== 404) return explained(error);
  }
  return '';
}

const logInWith = (/** @type {string} */ text) => logIn({ token: text.split(TOKEN_MARK).pop()?.trim() });

/**
 * Follows the secret link that this tab has opened, if any. Returns why a login has failed, or the secret for choosing a password.
 * @returns {Promise<{ problem?: string, passwordLink?: string }>}
 */
export async function followLink() {
  if ([TOKEN_MARK, PASSWORD_MARK].some(mark => location.hash.startsWith(mark))) {
    // Only a redirect keeps the secret out of the list of visited pages; `history.replaceState` does not.
    sessionStorage.setItem('link', location.hash);
    location.replace(location.pathname + location.search);
    await new Promise(() => {});
  }
  const link = sessionStorage.getItem('link');
  // This one stays until it is used, because a phone reloads the page after a visit to the password manager.
  if (link?.startsWith(PASSWORD_MARK)) return { passwordLink: link.slice(PASSWORD_MARK.length) };
  sessionStorage.removeItem('link');
  return { problem: link ? await logInWith(link) : '' };
}

/** @param {{ problem?: string, onClose: () => void }} props */
export function Login({ problem: initial, onClose }) {
  const [problem, setProblem] = useState(initial), [isBusy, setIsBusy] = useState(false);
  const submit = async (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const form = new FormData(/** @type {HTMLFormElement} */ (event.target)), text = (/** @type {string} */ name) => String(form.get(name));
    setIsBusy(true);
    setProblem('');
    const reason = await (form.has('token') ? logInWith(text('token')) : logIn({ user: text('user'), password: text('password') }));
    setIsBusy(false);
    if (reason) setProblem(reason);
    else location.reload();
  };
  return html`<${Dialog} title="Log in" onClose=${onClose}>
    <form onSubmit=${submit}>
      <${Field} label="Name" name="user" autocomplete="username" autocapitalize="none" required autofocus />
      <${Field} label="Password" name="password" type="password" autocomplete="current-password" required />
      <div class="row end"><button class="primary" aria-label="Log in with your password" disabled=${isBusy}>Log in</button></div>
    </form>
    <p class="bad" role="alert">${problem}</p>
    <p class="soft">No password? Paste the login link or token that you were sent, or ask the person who looks after these files.</p>
    <form class="row" onSubmit=${submit}>
      <input type="password" name="token" autocomplete="off" aria-label="Link or token" placeholder="Link or token" required />
      <button disabled=${isBusy}>Log in</button>
    </form>
    <details class="soft"><summary>For administrators</summary>
      <p>On a node, <code>quorumfs token create NAME --scope admin --link</code> prints a link for an administrator.</p></details></${Dialog}>`;
}

/**
 * Sets a password, with the secret of a `link` or else with the present one.
 * @param {{ link?: string, onDone?: (note: string) => void, onClose: () => void }} props
 */
export function ChoosePassword({ link, onDone, onClose }) {
  const save = async (/** @type {FormData} */ form) => {
    const password = form.get('password'), proof = link ? { link } : { user: permitted.user, old_password: form.get('old') };
    if (password !== form.get('repeated')) throw new ApiError(400, { message: 'the two new passwords differ' });
    await call('POST', '/login/password', { body: JSON.stringify({ ...proof, password }) });
    onDone?.('Your password was changed. Enter the new one in your other browsers and WebDAV drives.');
  };
  return html`<${FormDialog} title=${link ? 'Choose your password' : 'Change your password'} verb="Save password" action=${save} onClose=${onClose}>
    ${!link && html`<${Field} label="Present password" name="old" type="password" autocomplete="current-password" required autofocus />`}
    <${Field} label="New password" name="password" type="password" autocomplete="new-password" minlength="8" required autofocus=${Boolean(link)} />
    <${Field} label="Repeat it" name="repeated" type="password" autocomplete="new-password" required />
    <p class="soft">It needs at least 8 characters, and works in browsers and for WebDAV drives.</p></${FormDialog}>`;
}
