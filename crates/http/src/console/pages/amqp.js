// The exchanges and the connections of AMQP clients, and the page of one exchange.
import { change, ensure, path } from "../lib/api.js";
import { NONE, label, number, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { go, href } from "../lib/router.js";
import { isAdmin, maySome, useMay } from "../lib/session.js";
import { DetailPage, Link } from "../parts/detail.js";
import { Bindings } from "../parts/routing.js";
import { askDryRun } from "../parts/send.js";
import { Badge, Button, Card, Empty, Figures, PageHeader, Tabs, Time, Value } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { PagedTable } from "../ui/table.js";

const TYPES = { direct: "Direct", fanout: "Fanout", topic: "Topic", headers: "Headers" };
const TABS = [
  { id: "exchanges", title: "Exchanges", href: href("exchanges") },
  { id: "connections", title: "Connections", href: href("connections") },
];

const count = (field, kind = "") => ({
  title: label(field),
  kind: `number ${kind}`,
  cell: (row) => html`<${Value} of=${row[field]} format=${number} />`,
});

const declare = () =>
  ask({
    title: "Create an exchange",
    fields: [
      { name: "name", label: "Name", required: true, half: true },
      { name: "type", label: "Type", type: "select", options: TYPES, half: true },
      { name: "alternate", label: "Alternate exchange", unset: "None", advanced: true, hint: "It gets the messages that match no binding." },
      { name: "durable", label: "Clients declare it as durable", type: "checkbox", advanced: true },
      { name: "auto_delete", label: "Delete it with its last binding", type: "checkbox", advanced: true },
      { name: "internal", label: "Accept messages only from other exchanges", type: "checkbox", advanced: true },
      { name: "delayed", label: "Delay messages by their header x-delay", type: "checkbox", advanced: true },
    ],
    initial: { type: "direct", durable: true },
    confirm: "Create",
    async action({ name, ...properties }) {
      await ensure("PUT", path`exchanges/${name}`, properties);
      go("exchanges", name);
      return `Declared ${name}.`;
    },
  });

const remove = ({ name, bindings }) =>
  ask({
    title: `Delete ${name}?`,
    body: html`<p>This removes its <strong>${plural(bindings, "binding")}</strong>, and those that lead to it. Publishing to it then fails.</p>`,
    confirm: "Delete exchange",
    danger: true,
    async action() {
      await change("DELETE", path`exchanges/${name}`);
      go("exchanges");
      return `Deleted ${name}.`;
    },
  });

export function Exchanges() {
  const columns = [
    { title: "Exchange", kind: "name", cell: ({ name }) => html`<${Link} kind="exchange" name=${name} />` },
    { title: "Type", cell: ({ type }) => TYPES[type] },
    count("bindings"),
    count("published", "wide"),
    count("unroutable", "wide"),
  ];
  return html`
    <${PageHeader} title="AMQP">
      ${maySome("manage", "exchange") && html`<${Button} kind="primary" icon="plus" onClick=${declare}>Create exchange<//>`}
    <//>
    <${Tabs} tabs=${TABS} current="exchanges" />
    <${Card}>
      <${PagedTable} label="Exchanges" url="exchanges" field="exchanges" rowKey=${({ name }) => name} columns=${columns}
        empty=${html`<${Empty} icon="split" title="No exchanges">Only those that you may monitor are listed.<//>`} />
    <//>`;
}

export function Exchange({ name }) {
  const resource = useResource(path`exchanges/${name}`);
  const mayDelete = useMay("manage", "exchange", name) && !name.startsWith("amq.");
  function content(exchange) {
    const { type, durable, auto_delete, internal } = exchange;
    const alternate = exchange.alternate ?? exchange.policy_alternate;
    const badges = [TYPES[type], exchange.delayed && "Delayed", exchange.policy && `Policy ${exchange.policy}`, !durable && "Transient", auto_delete && "Auto-delete", internal && "Internal"];
    const otherwise = alternate != null && html`else to ${alternate ? html`<${Link} kind="exchange" name=${alternate} />` : "the default exchange"}`;
    const figures = [
      { label: "Bindings", value: number(exchange.bindings), note: otherwise },
      { label: "Published", value: number(exchange.published) },
      { label: "Unroutable", value: number(exchange.unroutable), note: "matched no queue" },
      ...(exchange.delayed ? [{ label: "Delayed", value: number(exchange.delayed_messages), note: "are routed when due" }] : []),
    ];
    const bindings = html`
      <${Bindings} scope=${{ source: name }} />
      <${Bindings} title="Bindings from other exchanges" scope=${{ target: name, target_type: "exchange" }} />`;
    return {
      badges: badges.filter(Boolean).map((text) => html`<${Badge}>${text}<//>`),
      actions: html`
        <${Button} onClick=${() => askDryRun(name)}>Dry run<//>
        ${mayDelete && html`<${Button} icon="trash" label="Delete exchange" onClick=${() => remove(exchange)} />`}`,
      summary: html`<${Figures} figures=${figures} />`,
      tabs: [{ id: "bindings", content: bindings }],
    };
  }
  return html`<${DetailPage} kind="exchanges" name=${name} resource=${resource} content=${content} />`;
}

const close = ({ id, name, peer, unacked }) =>
  ask({
    title: `Close the connection of ${name || peer}?`,
    body: html`<p>This requeues <strong>${plural(unacked, "message")}</strong>, and deletes its exclusive queues. The client may connect again.</p>`,
    confirm: "Close connection",
    danger: true,
    async action() {
      await ensure("DELETE", path`amqp/connections/${id}`);
      return "Closed the connection.";
    },
  });

export function Connections() {
  const button = (it) => html`<${Button} kind="small quiet" icon="x" label="Close connection ${it.id}" onClick=${() => close(it)} />`;
  const columns = [
    { title: "Client", kind: "name", cell: ({ name, product, peer }) => html`${name || product} <span class="muted">${peer}</span>` },
    { title: "Id", kind: "widest", cell: ({ id }) => id },
    { title: "User", kind: "wide", cell: ({ user }) => user ?? NONE },
    { title: "Server", kind: "wide", cell: ({ server }) => server },
    { title: "Opened", kind: "widest", cell: ({ opened_at }) => html`<${Time} at=${opened_at} />` },
    count("consumers", "wide"),
    count("unacked"),
    ...(isAdmin() ? [{ kind: "buttons", cell: button }] : []),
  ];
  return html`
    <${PageHeader} title="AMQP" />
    <${Tabs} tabs=${TABS} current="connections" />
    <${Card}>
      <${PagedTable} label="Connections" url="amqp/connections" field="connections" rowKey=${({ id }) => id} columns=${columns}
        empty=${html`<${Empty} icon="users" title="No connections">${!isAdmin() && "Only your own are listed."}<//>`} />
    <//>`;
}
