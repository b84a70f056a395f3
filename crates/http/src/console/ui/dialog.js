// Modal dialogs, and the toasts that report what they did.
import { html, store, useId, useLayoutEffect, useRef } from "../lib/preact.js";
import { refresh } from "../lib/resource.js";
import { Button, Icon, TONE_ICONS } from "./basics.js";
import { Form, explain } from "./form.js";

const TOAST_MS = 6000;

const dialog = store(null);
const toasts = store([]);
let lastId = 0;

function toast(text, tone = "good") {
  const id = ++lastId;
  toasts.set([...toasts.get().slice(-2), { id, text, tone }]);
  setTimeout(
    () => toasts.set(toasts.get().filter((other) => other.id !== id)),
    tone === "good" ? TOAST_MS : 3 * TOAST_MS,
  );
}

/** Runs an action that needs no confirmation, and reports the text that it returns, or its error. */
export async function perform(action) {
  try {
    const text = await action();
    if (text) toast(text);
  } catch (error) {
    toast(explain(error), "bad");
  }
  refresh();
}

/**
 * Opens a dialog `{ title, body, fields, initial, confirm, dismiss, danger, action(values, changes) }`.
 *
 * `confirm` labels the button that runs `action`, and `dismiss` the other one. No dialog is dismissed with "Cancel", which is an action on jobs.
 * The dialog stays open if `action` throws, and otherwise reports the text that it returns. Without an `action`, it only informs.
 * `preview` is `{ label, run(values) }`: a button that shows what `run` returns below the fields, and leaves the dialog open.
 */
export const ask = (options) => dialog.set({ ...options, id: ++lastId });

export const closeDialog = () => dialog.set(null);

function Dialog({ id, title, body, fields = [], initial, confirm, dismiss = "Go back", danger, action, preview }) {
  const element = useRef();
  const titleId = useId();
  useLayoutEffect(() => {
    const modal = element.current;
    modal.showModal();
    // Enter must not confirm a destructive action by accident.
    modal.querySelector(danger && fields.length === 0 ? ".cancel" : "input, select, textarea, [type=submit]")?.focus();
    // Closing returns the focus to the button that opened the dialog.
    return () => modal.close();
  }, []);

  // The action may have opened the next dialog.
  const close = () => dialog.get()?.id === id && closeDialog();
  async function submit(values, changes) {
    try {
      const text = await action?.(values, changes);
      close();
      if (text) toast(text);
    } catch (error) {
      if (dialog.get()?.id === id) throw error;
      toast(explain(error), "bad");
    } finally {
      refresh();
    }
  }
  const onlyPreviews = preview && !action;
  const buttons = (isBusy, showPreview) => html`
    ${(action || preview) && html`<${Button} kind="cancel" onClick=${close}>${isBusy || onlyPreviews ? "Close" : dismiss}<//>`}
    ${action && preview && html`<${Button} onClick=${showPreview} aria-disabled=${Boolean(isBusy)}>${preview.label}<//>`}
    <${Button} type="submit" kind="primary ${danger ? "danger" : ""}" aria-disabled=${Boolean(isBusy)}>${onlyPreviews ? preview.label : confirm}<//>`;
  return html`
    <dialog ref=${element} aria-labelledby=${titleId} onClose=${close}>
      <h2 id=${titleId}>${title}</h2>
      <${Form} fields=${fields} initial=${initial} onSubmit=${onlyPreviews ? null : submit} onPreview=${preview?.run} buttons=${buttons}>
        ${body && html`<div class="body">${body}</div>`}
      <//>
    </dialog>`;
}

export function Overlays() {
  const current = dialog.use();
  return html`
    ${current && html`<${Dialog} key=${current.id} ...${current} />`}
    <div class="toasts" role="status">
      ${toasts.use().map(({ id, text, tone }) => html`
        <div key=${id} class="toast ${tone}"><${Icon} name=${TONE_ICONS[tone]} />${text}</div>`)}
    </div>`;
}
