// Subscriptions, seen from a topic or from a subscriber.
import { ensure, path, withQuery } from "../lib/api.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { Badge, Button, Card, Empty, Loaded } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { PagedTable, Table } from "../ui/table.js";
import { Destination, Link, splitDestination } from "./detail.js";
import { ownerNames } from "./owners.js";

const WHEN_FULL = { skip: "Skip this subscriber", reject: "Reject the publish" };

/** A queue is skipped at its own limits only if a request has stated that. */
function describePolicy({ subscriber, when_full, is_stated }) {
  const keeps = when_full === "skip" && !is_stated && splitDestination(subscriber)[0] === "queue";
  return keeps ? "Keep, up to the cluster's limits" : WHEN_FULL[when_full];
}

const isPattern = (filter) => /[*>]/.test(filter);

function urlOf(kind, name, filter) {
  return kind === "client" && !isPattern(filter)
    ? path`topics/${filter}/subscribers/${name}`
    : path`${kind}s/${name}/subscriptions/${filter}`;
}

/** Asks for the parts of a subscription that `known` lacks. */
function subscribe(known) {
  const fields = [
    {
      name: "kind",
      label: "Subscriber",
      type: "select",
      half: true,
      options: { queue: "A queue", client: "A client" },
    },
    { name: "name", label: "Name", required: true, half: true },
    {
      name: "filter",
      label: "Topic or filter",
      required: true,
      placeholder: "orders.>",
      hint: "* matches one level, and a final > matches one or more.",
    },
    {
      name: "when_full",
      label: "When the subscriber is full",
      type: "select",
      options: { "": "Default", ...WHEN_FULL },
      hint: "By default, a subscription that exists keeps its policy. A new one skips a full inbox, and rejects the publish for a full queue if you may manage the topic.",
    },
  ];
  ask({
    title: known.filter ? `Subscribe to ${known.filter}` : `Subscribe ${known.name}`,
    fields: fields.filter((field) => !(field.name in known)),
    initial: { kind: "queue" },
    confirm: "Subscribe",
    async action(values) {
      const { kind, name, filter, when_full } = { ...values, ...known };
      await ensure("PUT", withQuery(urlOf(kind, name, filter), { when_full }));
      return `Subscribed ${name} to ${filter}.`;
    },
  });
}

function unsubscribe({ subscriber, filter }) {
  const [kind, name] = splitDestination(subscriber);
  ask({
    title: `Unsubscribe ${name}?`,
    body: html`<p>It stops receiving what is published to <strong>${filter}</strong>, and keeps the messages that it has.</p>`,
    confirm: "Unsubscribe",
    danger: true,
    async action() {
      await ensure("DELETE", urlOf(kind, name, filter));
      return `Unsubscribed ${name} from ${filter}.`;
    },
  });
}

function ClientTable({ name, empty, ...table }) {
  const rows = ({ topics, filters, when_full }) =>
    [...topics, ...filters].map((filter) => ({ subscriber: name, filter, when_full: when_full[filter] }));
  return html`
    <${Loaded} resource=${useResource(path`clients/${name}/subscriptions`)}>
      ${(data) => (rows(data).length > 0 ? html`<${Table} rows=${rows(data)} ...${table} />` : empty)}
    <//>`;
}

/** `kind` is `topic`, `queue` or `client`. */
export function Subscriptions({ kind, name, mayChange }) {
  const filterCell = ({ filter, suspended }) => html`
    ${isPattern(filter) ? html`<code>${filter}</code>` : html`<${Link} kind="topic" name=${filter} />`}
    ${suspended && html`<${Badge} tone="warning">Suspended<//>`}`;
  const columns = [
    kind === "topic" && {
      title: "Subscriber",
      kind: "name",
      cell: ({ subscriber }) => html`<${Destination} to=${subscriber} />`,
    },
    { title: "Topic or filter", kind: "name", cell: filterCell },
    { title: "When full", kind: "wide", cell: describePolicy },
    { title: "Owners", kind: "wide", cell: ({ owners }) => ownerNames(owners) },
    mayChange && {
      kind: "buttons",
      cell: (row) =>
        html`<${Button} kind="small quiet" icon="trash" label="Unsubscribe" onClick=${() => unsubscribe(row)} />`,
    },
  ];
  const table = {
    label: "Subscriptions",
    columns: columns.filter(Boolean),
    rowKey: ({ subscriber, filter }) => JSON.stringify([subscriber, filter]),
    empty: html`<${Empty} title="No subscriptions">A subscription copies what is published to a topic into a queue or an inbox.<//>`,
  };
  const add = () => subscribe(kind === "topic" ? { filter: name } : { kind, name });
  return html`
    <${Card} title="Subscriptions"
      actions=${mayChange && html`<${Button} kind="small" icon="plus" onClick=${add}>Add subscription<//>`}>
      ${kind === "client"
        ? html`<${ClientTable} name=${name} ...${table} />`
        : html`<${PagedTable} url=${path`${kind}s/${name}/subscriptions`} field="subscriptions" ...${table} />`}
    <//>`;
}
