// What the pages of a queue, a schedule, a topic and a client have in common.
import { change } from "../lib/api.js";
import { label, number, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { href } from "../lib/router.js";
import { Button, Card, Empty, Facts, Loaded, PageHeader, Tabs } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { describe } from "../ui/form.js";

export const Link = ({ kind, name }) => html`<a href=${href(`${kind}s`, name)}>${name}</a>`;

/** Splits a destination of the API, such as `"bob"` or `{ queue: "jobs" }`, into its kind and name. */
export const splitDestination = (to) => (typeof to === "string" ? ["client", to] : Object.entries(to)[0]);

export function Destination({ to }) {
  const [kind, name] = splitDestination(to);
  return html`<span class="muted">${kind}</span> <${Link} kind=${kind} name=${name} />`;
}

/**
 * The page of one of the `kind`, such as `queues`. Once `resource` has loaded, `content(data)` returns
 * `{ badges, actions, summary, tabs }`. A tab is `{ id, title, count, content }`, or false to omit it.
 */
export function DetailPage({ kind, name, tab, resource, content }) {
  const { badges, actions, summary, tabs } = resource.data ? content(resource.data) : {};
  const links = tabs
    ?.filter(Boolean)
    .map((tab) => ({ ...tab, href: href(kind, name, tab.id), count: tab.count > 0 && number(tab.count) }));
  const current = links?.find(({ id }) => id === tab) ?? links?.[0];
  const missing = html`
    <${Empty} icon="search" title="There is no such ${kind.slice(0, -1)}">
      It may have been deleted, or belong to another namespace.
    <//>`;
  return html`
    <${PageHeader} title=${name} parent=${{ title: label(kind), href: href(kind) }} badges=${badges}>${actions}<//>
    ${current
      ? html`
        ${summary}
        ${links.length > 1 && html`<${Tabs} tabs=${links} current=${current.id} />`}
        <div key=${current.id} class="stack">${current.content}</div>`
      : html`<${Card}>${resource.error?.status === 404 ? missing : html`<${Loaded} resource=${resource} />`}<//>`}`;
}

/** Shows `values` as described by form `fields`. With `save(changes)`, they can be edited. */
export function Settings({ title, description, fields, values, save, actions }) {
  async function action(_, changes) {
    if (Object.keys(changes).length === 0) return undefined;
    await save(changes);
    return "Saved.";
  }
  const edit = () =>
    ask({ title: `Edit ${title.toLowerCase()}`, body: description, fields, initial: values, confirm: "Save", action });
  const buttons = html`
    ${actions}
    ${save && html`<${Button} kind="small" icon="pencil" label="Edit ${title.toLowerCase()}" onClick=${edit}>Edit<//>`}`;
  return html`
    <${Card} title=${title} description=${description} actions=${buttons}>
      <${Facts} facts=${fields.map((field) => [field.label, describe(field, values[field.name])])} />
    <//>`;
}

/** How the messages of a queue or an inbox have ended. */
export function Counters({ stats: { counters, ready, in_flight, blocked, retrying } }) {
  const usual = ["acked", "dead_lettered", "expired", "dropped", "skipped", "purged", "redriven", "cancelled"];
  const others = Object.keys(counters).filter((name) => name !== "received" && !usual.includes(name) && counters[name] > 0);
  const title = (name) => (name === "dead_lettered" ? "Dead-lettered" : label(name));
  const facts = [
    ["Received", number(counters.received)],
    ["Still here", number(ready + in_flight + blocked + retrying)],
    ...[...usual, ...others].map((name) => [title(name), number(counters[name])]),
  ];
  const description = "Received is the sum of the others. A delayed or waiting message counts once its wait ends.";
  return html`<${Card} title="Messages since creation" description=${description}><${Facts} facts=${facts} /><//>`;
}

/** Asks before removing `count` messages with `DELETE url`. */
export function purge({ name, url, count, remark }) {
  ask({
    title: `Purge ${name}?`,
    body: html`
      <p>This deletes <strong>${plural(count, "message")}</strong>, and any that arrive before you confirm.</p>
      <p>It cannot be undone. ${remark}</p>`,
    confirm: `Purge ${plural(count, "message")}`,
    danger: true,
    action: async () => `Purged ${plural((await change("DELETE", url)).removed, "message")}.`,
  });
}

export const OVERFLOW_FIELD = {
  name: "overflow",
  label: "When full",
  type: "select",
  half: true,
  options: { reject: "Reject new messages", "drop-oldest": "Drop the oldest" },
};

export const RETRY_FIELDS = [
  { name: "max_attempts", label: "Attempts before dead-lettering", type: "number", unset: "No limit", half: true },
  { name: "dead_letter_queue", label: "Dead-letter queue", unset: "Default", half: true },
  { name: "backoff_ms", label: "First retry after", type: "duration", required: true, half: true },
  { name: "max_backoff_ms", label: "Longest retry delay", type: "duration", required: true, half: true },
  { name: "jitter_percent", label: "Retry jitter in percent", type: "number", required: true, half: true },
];
