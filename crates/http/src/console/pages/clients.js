// The list of clients, and the page of one client with its inbox.
import { change, ensure, path, withQuery } from "../lib/api.js";
import { age, plural, rate } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { go, href } from "../lib/router.js";
import { maySome, useMay } from "../lib/session.js";
import { BacklogFigures, columns, depthOf } from "../parts/backlog.js";
import { Counters, DetailPage, Link, OVERFLOW_FIELD, RETRY_FIELDS, Settings, purge } from "../parts/detail.js";
import { History } from "../parts/history.js";
import { Listing, useRow } from "../parts/listing.js";
import { MESSAGES_PER_PAGE, MessageBrowser, Delayed } from "../parts/messages.js";
import { compose } from "../parts/send.js";
import { Subscriptions } from "../parts/subscriptions.js";
import { WhyMessagesWait } from "../parts/why.js";
import { Badge, Button, Empty, Loaded, Notice, PageHeader, Value } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { DeadLetters } from "./queues.js";

/** Starts the name of a client that is the end of a bridge. */
const BRIDGE_PREFIX = "$bridge/";

const INBOX_FIELDS = [
  { name: "max_bytes", label: "Maximum size", type: "size", unset: "Cluster quota", half: true },
  OVERFLOW_FIELD,
  { name: "retain_messages", label: "Acked messages to retain", type: "number", required: true, half: true },
  { name: "retain_ms", label: "Retain them for", type: "duration", unset: "No limit", half: true },
];

function State({ client: { state, idle_ms } }) {
  if (state === "offline") return html`<span class="muted">Offline, seen ${age(idle_ms)} ago</span>`;
  return html`<${Badge} tone="good">${state === "online" ? "Online" : "Sending"}<//>`;
}

const COLUMNS = [
  { title: "Name", kind: "name", sort: "name", cell: ({ name }) => html`<${Link} kind="client" name=${name} />` },
  { title: "State", kind: "wide", cell: (client) => html`<${State} client=${client} />` },
  { title: "Server", kind: "widest", cell: ({ server }) => server },
  columns.depth,
  columns.delayed,
  columns.oldest,
  columns.received,
  { ...columns.acked, kind: "number widest" },
  {
    title: "Sent",
    kind: "number wide",
    cell: ({ sent_per_minute }) => html`<${Value} of=${sent_per_minute} format=${rate} />`,
  },
];

const FILTERS = { all: { title: "All" }, backlog: { title: "With a backlog", query: { backlog: true } } };

/** A choice among the servers, or a free name for a user who may not list them. */
function serverField({ data }, unset) {
  const field = { name: "server", label: "Server", unset, required: !unset };
  if (!data) return field;
  return {
    ...field,
    type: "select",
    options: Object.fromEntries([...(unset ? [["", unset]] : []), ...data.servers.map(({ name }) => [name, name])]),
  };
}

export function Clients({ cluster }) {
  const register = () =>
    ask({
      title: "Register a client",
      fields: [{ name: "name", label: "Name", required: true }, serverField(cluster, "Any")],
      confirm: "Register client",
      async action(client) {
        await ensure("POST", "clients", client);
        go("clients", client.name);
      },
    });
  return html`
    <${PageHeader} title="Clients"
      description=${html`Registered names, each with an inbox. Those who consume queues are under <a href=${href("workers")}>Workers</a>.`}>
      ${maySome("manage", "client") && html`
        <${Button} kind="primary" icon="plus" onClick=${register}>Register client<//>`}
    <//>
    <${Listing} kind="clients" columns=${COLUMNS} filters=${FILTERS} defaultSort="depth"
      summary=${(totals) => `${plural(totals.depth, "message")} in the backlog · ${rate(totals.received_per_minute)} in`}
      empty=${html`
        <${Empty} icon="users" title="No clients">
          A client is a name with an inbox. Register two, and send a message from one to the other.
        <//>`} />`;
}

function Inbox({ client: { name, registration }, mayManage }) {
  const url = path`clients/${name}/inbox`;
  function ackPage({ ack, messages }) {
    const count = plural(messages.length, "message");
    ask({
      title: `Ack ${count}?`,
      body: html`<p>This removes the <strong>${count}</strong> on this page from the inbox, as if ${name} had processed them.</p>`,
      confirm: `Ack ${count}`,
      danger: true,
      async action() {
        await ensure("POST", `${url}/acks`, ack);
        return `Acked ${count}.`;
      },
    });
  }
  const reply = ({ from }) =>
    mayManage &&
    from !== "anonymous" &&
    html`
    <${Button} kind="small" icon="undo-2" onClick=${() => compose({ from: name, name: from })}>Reply<//>`;
  return html`
    <${MessageBrowser} key=${registration} title="Inbox"
      url=${(after) => withQuery(url, { after, registration, limit: MESSAGES_PER_PAGE })}
      next=${({ backlog, messages }) => backlog > messages.length && messages.at(-1)?.offset}
      messages=${({ messages, in_flight }) =>
        messages.map((message, index) => ({ ...message, state: index < in_flight ? "in_flight" : "ready" }))}
      actions=${reply}
      toolbar=${(page) => page.ack && html`<${Button} kind="small" icon="check" onClick=${() => ackPage(page)}>Ack this page<//>`}
      empty=${html`<${Empty} icon="circle-check" title="The inbox is empty">Messages appear as they arrive.<//>`} />`;
}

function ClientSettings({ client: { name, server }, retry, cluster, mayManage }) {
  const url = path`clients/${name}/inbox`;
  // The API writes "no limit" as 0 here, and replaces all settings at once.
  const inbox = ({ overflow, max_bytes, retain_messages, retain_ms }) => {
    const values = { overflow, max_bytes, retain_messages, retain_ms: retain_ms || null };
    return html`
      <${Settings} title="Inbox" fields=${INBOX_FIELDS} values=${values}
        save=${mayManage && ((changes) => ensure("PUT", `${url}/settings`, { ...values, ...changes }))} />`;
  };
  return html`
    <${Loaded} resource=${useResource(`${url}/settings`)}>${inbox}<//>
    <${Settings} title="Retries" fields=${RETRY_FIELDS} values=${retry}
      save=${mayManage && ((changes) => ensure("PATCH", `${url}/retry`, changes))} />
    <${Settings} title="Assignment" fields=${[serverField(cluster)]} values=${{ server }}
      save=${mayManage && ((changes) => ensure("POST", "clients", { name, ...changes }))} />`;
}

function deregister({ name, registration }, stats) {
  const messages = plural(depthOf(stats) + stats.delayed + stats.suspended, "message");
  ask({
    title: `Deregister ${name}?`,
    body: html`
      <p>This deletes its inbox with <strong>${messages}</strong>, ends its subscriptions and closes its producers.</p>
      <p>It cannot be undone.</p>`,
    confirm: `Deregister and delete ${messages}`,
    danger: true,
    async action() {
      await change("DELETE", path`clients/${name}?registration=${registration}`);
      go("clients");
      return `Deregistered ${name}.`;
    },
  });
}

export function Client({ name, tab, cluster }) {
  const inbox = useResource(path`clients/${name}/inbox/stats`);
  const client = useRow("clients", name);
  const maySend = useMay("send", "client", name);
  const mayConsume = useMay("consume", "client", name);
  const mayManage = useMay("manage", "client", name);

  function content({ stats, retry }) {
    const count = depthOf(stats);
    const purgeInbox = () =>
      purge({ name, url: path`clients/${name}/messages`, count: count + stats.suspended, remark: "Delayed messages stay." });
    const figures = [
      { label: "Sent", value: rate(client.sent_per_minute), note: plural(client.producers, "producer") },
      client.dead_letters > 0 && {
        label: "Dead letters",
        value: html`<${DeadLetters} of=${client} />`,
        note: `in ${client.dead_letter_queue}`,
      },
    ];
    return {
      badges: html`<${Badge}>Server ${client.server}<//><${State} client=${client} />`,
      actions: html`
        ${mayManage && html`
          <${Button} disabled=${count + stats.suspended === 0} onClick=${purgeInbox}>Purge<//>
          <${Button} icon="trash" label="Deregister client" onClick=${() => deregister(client, stats)} />
          <${Button} onClick=${() => compose({ from: name })}>Send as this client<//>`}
        ${maySend && html`<${Button} kind="primary" icon="send" onClick=${() => compose({ to: name })}>Send to inbox<//>`}`,
      summary: html`
        ${name.startsWith(BRIDGE_PREFIX) && html`
          <${Notice} title="This client is the end of a bridge.">
            Change or delete it on the page of the bridge <${Link} kind="bridge" name=${name.slice(BRIDGE_PREFIX.length)} />.
          <//>`}
        <${BacklogFigures} stats=${stats} more=${figures} />`,
      tabs: [
        mayConsume && {
          id: "messages",
          title: "Inbox",
          count,
          content: html`<${Inbox} client=${client} mayManage=${mayManage} />`,
        },
        {
          id: "activity",
          title: "Activity",
          content: html`
            <${WhyMessagesWait} url=${path`clients/${name}/inbox/why`} />
            <${History} scope=${{ client: name }} />
            <${Counters} stats=${stats} />`,
        },
        mayConsume && {
          id: "delayed",
          title: "Delayed",
          count: stats.delayed,
          content: html`<${Delayed} query=${{ to: name }} count=${stats.delayed} mayCancel=${mayManage} />`,
        },
        {
          id: "subscriptions",
          title: "Subscriptions",
          content: html`<${Subscriptions} kind="client" name=${name} mayChange=${mayManage} />`,
        },
        {
          id: "settings",
          title: "Settings",
          content: html`<${ClientSettings} client=${client} retry=${retry} cluster=${cluster} mayManage=${mayManage} />`,
        },
      ],
    };
  }
  const resource = { ...inbox, data: client && inbox.data };
  return html`<${DetailPage} kind="clients" name=${name} tab=${tab} resource=${resource} content=${content} />`;
}
