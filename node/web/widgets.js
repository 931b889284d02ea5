// Links and dialogs shared by the dashboard and the file browser.

import { html, useEffect, useLayoutEffect, useRef, useState } from './preact.js';
import { explained } from './node.js';

/** Navigates without reloading the page, so that uploads continue. */
export function go(url) {
  history.pushState(null, '', url);
  dispatchEvent(new PopStateEvent('popstate'));
}

/** A link within the application. A click with a modifier key keeps the browser's default behaviour. */
export function Link({ href, children, ...rest }) {
  const follow = event => {
    if (event.button || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    go(href);
  };
  return html`<a href=${href} onClick=${follow} ...${rest}>${children}</a>`;
}

/** What had the focus before the first of a series of dialogs. A dialog that is removed does not return it. */
let opener;

/** A modal dialog that is open while it is rendered. A busy dialog cannot be closed, because its action cannot be cancelled. */
export function Dialog({ title, onClose, children, wide, isBusy }) {
  const dialog = useRef();
  useLayoutEffect(() => {
    if (!document.activeElement.matches('body, dialog *')) opener = document.activeElement;
    dialog.current.showModal();
    return () => setTimeout(() => { if (document.activeElement === document.body) opener?.focus(); });
  }, []);
  const cancel = event => { if (isBusy) event.preventDefault(); };
  // This handles mousedown rather than click, because a text selection may end outside the dialog.
  const closeOutside = event => { if (event.target === dialog.current && !isBusy) onClose(); };
  return html`<dialog ref=${dialog} class=${wide && 'wide'} aria-label=${title} onClose=${onClose} onCancel=${cancel} onMouseDown=${closeOutside}>
    <div class="inside"><h2>${title}</h2>${children}</div></dialog>`;
}

/**
 * A dialog with a form. `action` receives the form data. If it throws, the dialog stays open and shows the error. If it
 * returns true, `onClose` is not called, so that the caller can show a result instead.
 * `danger` marks an action that cannot be undone.
 */
export function FormDialog({ title, verb, action, onClose, danger, isWaiting, children }) {
  const [state, setState] = useState({}), isGone = useRef(false);
  useEffect(() => () => { isGone.current = true; }, []);
  const submit = async event => {
    event.preventDefault();
    setState({ isBusy: true });
    try {
      const hasResult = await action(new FormData(event.target));
      if (!hasResult && !isGone.current) onClose();
    } catch (error) { setState({ problem: explained(error), hint: error.hint }); }
  };
  return html`<${Dialog} title=${title} onClose=${onClose} isBusy=${state.isBusy}><form onSubmit=${submit}>
    ${children}
    ${state.problem && html`<p class="bad" role="alert">${state.problem}${state.hint && html`<br /><small>${state.hint}</small>`}</p>`}
    <div class="row end"><button type="button" onClick=${onClose} disabled=${state.isBusy}>Cancel</button>
      <button class=${danger ? 'danger' : 'primary'} disabled=${state.isBusy || isWaiting}>${state.isBusy ? 'Working…' : verb}</button></div>
  </form></${Dialog}>`;
}

// A name must not reorder the text around it, or hide its extension. A file's preview stays as it is.
new MutationObserver(() => {
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  for (let text = texts.nextNode(); text; text = texts.nextNode()) {
    const printable = text.data.replace(/[\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/g, '?');
    if (printable !== text.data && !text.parentElement.closest('pre')) text.data = printable;
  }
}).observe(document.body, { subtree: true, childList: true, characterData: true });
