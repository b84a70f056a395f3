// The message browser. Looking at messages neither leases nor acks them.
import { change, withQuery } from "../lib/api.js";
import { dateTime, duration, label, number, plural, relative, size } from "../lib/format.js";
import { bytesOf, hexDump, indentJson, isJson, parseStep } from "../lib/payload.js";
import { html, useState } from "../lib/preact.js";
import { usePages } from "../lib/resource.js";
import { Badge, Button, Card, CopyButton, Empty, Facts, Icon, Loaded, Notice, Segments } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { Pager } from "../ui/table.js";
import { Destination, Link } from "./detail.js";
import { DEPENDENTS_FAIL } from "./jobs.js";

export const MESSAGES_PER_PAGE = 25;
const PREVIEW_CHARACTERS = 200;
const GIST_CHARACTERS = 100;
const DEATH_REASONS = { rejected: "Rejected", expired: "Expired", maxlen: "Over the length limit", delivery_limit: "Out of attempts" };
/** Limits that keep a large payload from freezing the page. The download is always complete. */
const HIGHLIGHTED_TOKENS_MAX = 20_000;
const DUMPED_BYTES_MAX = 16_384;

function download(bytes, name) {
  const url = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url));
}

function highlight(json) {
  const pieces = indentJson(json);
  if (pieces.length > HIGHLIGHTED_TOKENS_MAX) return pieces.map(({ text }) => text).join("");
  return pieces.map(({ text, kind }) => (kind ? html`<span class=${kind}>${text}</span>` : text));
}

/** The last line of a traceback says what went wrong. A stack trace says so in its first. */
export function gist(error) {
  const lines = error.trim().split("\n");
  const line = lines[0].startsWith("Traceback") ? lines.at(-1) : lines[0];
  return line.length > GIST_CHARACTERS ? `${line.slice(0, GIST_CHARACTERS)}…` : line;
}

/** An error in one line, followed by the `children`, and by its whole text if that is longer. */
export function Failure({ error, children }) {
  return html`
    <${Notice} tone="warning" title=${gist(error)}>${children}<//>
    ${gist(error) !== error.trim() && html`<pre class="failure" tabindex="0" role="group" aria-label="Error">${error}</pre>`}`;
}

/** Shows the payload of `message`. `what` is its name for the reader, and `file` the name of its download. */
export function Payload({ message, what = "Payload", file = `message-${message.message_id}` }) {
  const bytes = bytesOf(message);
  const text = message.payload_base64 == null ? (message.payload ?? "") : null;
  const views =
    text === null ? { hex: "Hex", raw: "Base64" } : { ...(isJson(text) && { json: "JSON" }), raw: "Text", hex: "Hex" };
  const [view, setView] = useState(Object.keys(views)[0]);
  const raw = text ?? message.payload_base64;
  const content = {
    json: () => highlight(text),
    raw: () => raw,
    hex: () => hexDump(bytes.subarray(0, DUMPED_BYTES_MAX)),
  }[view]();
  return html`
    <div class="payload">
      <div class="actions">
        <${Segments} label="${what} format" options=${views} value=${view} onChange=${setView} />
        <span class="muted">
          ${size(bytes.length)}
          ${view === "hex" && bytes.length > DUMPED_BYTES_MAX && `, the first ${size(DUMPED_BYTES_MAX)} shown`}
        </span>
        <${CopyButton} text=${raw} />
        <${Button} kind="small" icon="download" label="Download the ${what.toLowerCase()}"
          onClick=${() => download(bytes, file)} />
      </div>
      <pre class=${view} tabindex="0" role="group" aria-label=${what}>${content}</pre>
    </div>`;
}

/** The payload and the properties of a message, with its `actions`. */
export function Details({ message, actions }) {
  const { dead_letter: dead, headers, receipt } = message;
  const facts = [
    ["Task", headers.task],
    ["Accepted", html`<time datetime=${message.timestamp}>${message.timestamp}</time>`],
    ["From", message.from],
    ["Topic", message.topic != null && html`<${Link} kind="topic" name=${message.topic} />`],
    ["Key", message.key],
    ["Group", message.group],
    ["Message id", String(message.message_id)],
    ["Priority", message.priority > 0 && message.priority],
    ["Attempt", message.attempt > 1 && message.attempt],
    ["Suspect", message.suspect && "Consumers have repeatedly died with it, so it is isolated"],
    ["Gap", message.missed > 0 && `${plural(message.missed, "message")} missed just before or after it`],
    ["Next attempt", message.retry_at != null && dateTime(message.retry_at)],
    ["Due", message.suspended ? "When its sender has the permission again" : message.deliver_at != null && dateTime(message.deliver_at)],
    ["Expires in", message.ttl_ms != null && duration(message.ttl_ms)],
    [
      "Receipt",
      receipt != null &&
        `Sequence ${receipt.sequence} of producer ${receipt.producer} was ${receipt.outcome.delivered ? "" : "not "}delivered`,
    ],
  ];
  return html`
    <div class="details">
      ${dead && html`
        <${Failure} error=${dead.error ?? "No reason was given."}>
          <br />Dead-lettered from <${Destination} to=${dead.origin} /> after ${plural(dead.attempts, "attempt")}, at ${dateTime(dead.at)}.
        <//>`}
      ${message.deaths?.map(({ queue, reason, count, at }) => html`
        <${Notice} tone="warning" title="${DEATH_REASONS[reason]}.">
          Dead-lettered from <${Destination} to=${{ queue }} /> ${plural(count, "time")} since ${dateTime(at)}.
        <//>`)}
      ${!dead && message.last_error && html`<${Failure} error=${message.last_error}><br />The last delivery failed.<//>`}
      <${Payload} message=${message} />
      <div class="properties">
        <${Facts} facts=${facts} />
        ${Object.keys(headers).length > 0 && html`<h3>Headers</h3><${Facts} facts=${Object.entries(headers)} />`}
        <div class="actions">${actions}</div>
      </div>
    </div>`;
}

export function preview({ payload, payload_base64, receipt }) {
  if (receipt) return html`<em>Delivery receipt</em>`;
  if (payload_base64 != null)
    return html`<em>Binary, ${size(Math.floor((payload_base64.replace(/=+$/, "").length * 3) / 4))}</em>`;
  const step = parseStep(payload);
  if (step) return html`${step.arguments.slice(0, PREVIEW_CHARACTERS)}${step.input && html` <em class="muted">and ${step.input.name} = ${step.input.source}</em>`}`;
  return payload ? payload.slice(0, PREVIEW_CHARACTERS) : html`<em>Empty</em>`;
}

function status({ state, dead_letter, deaths, deliver_at, suspended }) {
  if (suspended) return html`<${Badge} tone="warning">Suspended<//>`;
  if (deliver_at) return html`<${Badge}>Due ${relative(deliver_at)}<//>`;
  if (state && state !== "ready")
    return html`<${Badge} tone=${state === "in_flight" ? "info" : "warning"}>${label(state)}<//>`;
  if (deaths?.length && !dead_letter) return html`<${Badge} tone="warning">${DEATH_REASONS[deaths[0].reason]}<//>`;
  return dead_letter && html`<${Badge} tone="warning">${gist(dead_letter.error ?? "Dead letter")}<//>`;
}

/**
 * Pages through messages. `url` and `next` are those of `usePages`, and `messages(data, position)` returns a page's messages.
 * `actions(message)` and `toolbar(data)` render buttons, and `note(data, position)` a remark above the list. `showsTopics`
 * names the topic of each message. The list stands still while a message is open.
 */
export function MessageBrowser({ title = "Messages", url, next, messages, actions, toolbar, note, showsTopics, empty }) {
  const [opened, setOpened] = useState(null);
  const pages = usePages(url, next, { paused: opened !== null });
  const rows = pages.data ? messages(pages.data, pages.position) : [];
  const keyOf = (message) => message.id ?? message.offset;
  if (opened !== null && !rows.some((message) => keyOf(message) === opened)) setOpened(null);

  const item = (message) => {
    const key = keyOf(message);
    const { task } = message.headers;
    return html`
      <li key=${key}>
        <button type="button" class="summary" aria-expanded=${key === opened} onClick=${() => setOpened(key === opened ? null : key)}>
          <${Icon} name="chevron-right" />
          ${message.offset > 0 && html`<span class="offset">#${message.offset}</span>`}
          <time datetime=${message.timestamp}>${dateTime(message.timestamp)}</time>
          ${(showsTopics || !task) && html`<span class="sender">${showsTopics ? message.topic : message.from}</span>`}
          ${task && html`<strong class="task" title=${task}>${task}</strong>`}
          ${message.key != null && html`
            <span class="sender"><${Icon} name="key-round" /><span class="visually-hidden">key</span> ${message.key}</span>`}
          <code>${preview(message)}</code>
          ${status(message)}
        </button>
        ${key === opened && html`<${Details} message=${message} actions=${actions?.(message)} />`}
      </li>`;
  };
  return html`
    <${Card} title=${title} actions=${pages.data && toolbar?.(pages.data)}>
      <${Loaded} resource=${pages}>
        ${(data) => html`
          ${note?.(data, pages.position)}
          ${rows.length > 0 ? html`<ol class="messages">${rows.map(item)}</ol>` : empty}
          ${(rows.length > 0 || pages.back) && html`
            <${Pager} ...${pages}>
              Page ${number(pages.number)} · ${opened === null ? "updates live" : "paused while a message is open"}
            <//>`}`}
      <//>
    <//>`;
}

/**
 * The delayed messages of a destination. `query` names it, as in `{ queue: "jobs" }`. `count` is their number, if known.
 * `actions(message)` renders further buttons. `cancelAll()` replaces the default way to cancel them all.
 */
export function Delayed({ query, count, mayCancel, cancelAll, actions }) {
  const url = withQuery("delayed", query);
  function cancel(what, id) {
    ask({
      title: `Cancel ${what}?`,
      body: html`<p>This deletes <strong>${what}</strong> before delivery. It cannot be undone.</p>${query.queue && html`<p>${DEPENDENTS_FAIL}</p>`}`,
      confirm: `Delete ${what}`,
      danger: true,
      action: async () => `Cancelled ${plural((await change("DELETE", withQuery(url, { id }))).removed, "message")}.`,
    });
  }
  const all = ({ delayed, next }) =>
    `${count == null && next ? "more than " : ""}${plural(count || delayed.length, "delayed message")}`;
  return html`
    <${MessageBrowser} title="Delayed messages"
      url=${(after) => withQuery(url, { after, limit: MESSAGES_PER_PAGE })}
      next=${(data) => data.next}
      messages=${(data) => data.delayed.map(({ id, deliver_at, suspended, message }) => ({ ...message, id, deliver_at, suspended }))}
      actions=${(message) => mayCancel && html`
        ${actions?.(message)}
        <${Button} kind="small danger" icon="x" onClick=${() => cancel("1 delayed message", message.id)}>Cancel message<//>`}
      toolbar=${(data) => mayCancel && data.delayed.length > 0 && html`
        <${Button} kind="small danger" onClick=${cancelAll ?? (() => cancel(all(data)))}>Cancel all<//>`}
      empty=${html`
        <${Empty} title="Nothing is delayed">
          A message that is sent with a delay waits here until it is due.
        <//>`} />`;
}
