// The small components that all pages are made of.
import { dateTime, relative, sentence } from "../lib/format.js";
import { h, html, useEffect, useId, useState } from "../lib/preact.js";
import icons from "../vendor/icons.js";

/** The icon of each tone. A state is never shown by colour alone. */
export const TONE_ICONS = {
  good: "circle-check",
  warning: "triangle-exclamation-point",
  bad: "circle-x",
  info: "info",
};

export function Icon({ name }) {
  return html`
    <svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
      ${icons[name].map(([tag, attributes]) => h(tag, attributes))}
    </svg>`;
}

/** `kind` is any of `primary`, `danger`, `quiet` and `small`. A button without text needs a `label`. */
export function Button({ icon, kind = "", label, children, ...attributes }) {
  return html`
    <button type="button" class="button ${kind}" aria-label=${label} title=${children ? undefined : label} ...${attributes}>
      ${icon && html`<${Icon} name=${icon} />`}${children}
    </button>`;
}

export const Badge = ({ tone = "", children }) => html`<span class="badge ${tone}">${children}</span>`;

/** A number or a text that is dimmed if there is nothing to see, and coloured if it has a `tone`. */
export const Value = ({ of, format, tone }) => html`<span class=${tone || (of ? "" : "faint")}>${format(of)}</span>`;

export const Time = ({ at }) => html`<time datetime=${at} title=${dateTime(at)}>${relative(at)}</time>`;

/** The title of a page, with its `badges`, the link to its `parent` and its actions as children. */
export function PageHeader({ title, parent, badges, description, children }) {
  useEffect(() => {
    document.title = `${title} – Restante`;
  }, [title]);
  return html`
    <header class="page-header">
      <div>
        ${parent && html`<a class="parent" href=${parent.href}><${Icon} name="chevron-left" />${parent.title}</a>`}
        <div class="title"><h1>${title}</h1>${badges}</div>
        ${description && html`<p class="muted">${description}</p>`}
      </div>
      <div class="actions">${children}</div>
    </header>`;
}

export function Card({ title, description, actions, children }) {
  const id = useId();
  return html`
    <section class="card" aria-labelledby=${title && id}>
      ${title && html`
        <header>
          <div><h2 id=${id}>${title}</h2>${description && html`<p class="muted">${description}</p>`}</div>
          <div class="actions">${actions}</div>
        </header>`}
      ${children}
    </section>`;
}

/** A row of key figures, each `{ label, value, note, tone }`, or false to omit it. */
export function Figures({ figures }) {
  return html`
    <dl class="figures">
      ${figures.filter(Boolean).map(({ label, value, note, tone = "" }) => html`
        <div><dt>${label}</dt><dd class="figure ${tone}">${value}</dd>${note && html`<dd class="muted">${note}</dd>`}</div>`)}
    </dl>`;
}

/** Pairs of a label and a value. Those without a value are left out. */
export function Facts({ facts }) {
  const known = facts.filter(([, value]) => value != null && value !== false);
  return html`<dl class="facts">${known.map(([label, value]) => html`<div><dt>${label}</dt><dd>${value}</dd></div>`)}</dl>`;
}

export function Notice({ tone = "info", icon = TONE_ICONS[tone], title, action, role, children }) {
  return html`
    <div class="notice ${tone}" role=${role}>
      <${Icon} name=${icon} />
      <p>${title && html`<strong>${title}</strong> `}${children}</p>
      ${action}
    </div>`;
}

export function Empty({ icon, title, action, children }) {
  return html`
    <div class="empty">
      ${icon && html`<${Icon} name=${icon} />`}
      <strong>${title}</strong>
      ${children && html`<p class="muted">${children}</p>`}
      ${action}
    </div>`;
}

/** Shows `children(data)` once a resource has data, and until then its error or a placeholder. */
export function Loaded({ resource: { data, error }, children }) {
  if (data) return children(data);
  if (!error) return html`<div class="loading" role="progressbar" aria-label="Loading"><span /><span /><span /></div>`;
  if (error.permission) return html`<${Forbidden} permission=${error.permission} />`;
  const title = error.isTransient
    ? "Waiting for the cluster"
    : error.status === 404
      ? "Not found"
      : "This cannot be shown";
  const icon = error.isTransient ? "wifi-off" : "circle-exclamation-point";
  return html`<${Empty} icon=${icon} title=${title}>${sentence(error.message)}<//>`;
}

export function Forbidden({ permission }) {
  return html`<${Empty} icon="lock" title="You may not see this">It needs the permission <code>${permission}</code>.<//>`;
}

/** Links to the parts of a page, each `{ id, title, href, count }`. */
export function Tabs({ tabs, current }) {
  return html`
    <nav class="tabs" aria-label="Sections">
      ${tabs.map(({ id, title, href, count }) => html`
        <a href=${href} aria-current=${id === current ? "page" : undefined}>
          ${title}${count && html`<span class="count">${count}</span>`}
        </a>`)}
    </nav>`;
}

/** A choice among a few `options`, given as labels by value. */
export function Segments({ label, options, value, onChange }) {
  return html`
    <div class="segments" role="group" aria-label=${label}>
      ${Object.entries(options).map(([option, text]) => html`
        <button type="button" aria-pressed=${option === value} onClick=${() => onChange(option)}>${text}</button>`)}
    </div>`;
}

/** Browsers offer the clipboard only over HTTPS and on the loopback. Elsewhere there is no button. With a `label`, it has no text. */
export function CopyButton({ text, label }) {
  const [copied, setCopied] = useState();
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => setCopied(text),
      () => setCopied(undefined),
    );
  const isCopied = copied === text;
  return (
    navigator.clipboard &&
    html`<${Button} kind="small" icon=${isCopied ? "check" : "copy"} label=${label} onClick=${copy}>${!label && (isCopied ? "Copied" : "Copy")}<//>`
  );
}

/** Renders the text between backticks as code, as the API's messages use them. */
export const Prose = ({ text }) =>
  text.split("`").map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));
