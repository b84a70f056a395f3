// The list of topics, and the page of one topic.
import { change, ensure, path, requireNew, withQuery } from "../lib/api.js";
import { NONE, age, number, plural, rate, size } from "../lib/format.js";
import { html, useState } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { go } from "../lib/router.js";
import { maySome, useMay } from "../lib/session.js";
import { Depth, columns } from "../parts/backlog.js";
import { DetailPage, Link, Settings, purge } from "../parts/detail.js";
import { History } from "../parts/history.js";
import { Listing, useRow } from "../parts/listing.js";
import { MESSAGES_PER_PAGE, MessageBrowser, Delayed } from "../parts/messages.js";
import { compose } from "../parts/send.js";
import { Subscriptions } from "../parts/subscriptions.js";
import { Badge, Button, Card, Empty, Figures, PageHeader, Segments, Value } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { PagedTable } from "../ui/table.js";

const RETENTION_FIELDS = [
  { name: "max_age_ms", label: "Maximum age", type: "duration", unset: "No limit", half: true },
  { name: "max_messages", label: "Maximum messages", type: "number", unset: "Cluster quota", half: true },
  { name: "max_bytes", label: "Maximum size", type: "size", unset: "Cluster quota", half: true },
  { name: "last_per_key", label: "Keep only the last message of each key", type: "checkbox" },
];

const PLACE_FIELDS = [
  { name: "offset", label: "Offset", type: "number", required: true, when: ({ place }) => place === "offset" },
  {
    name: "time",
    label: "Time",
    type: "instant",
    required: true,
    hint: "In this browser's time zone.",
    when: ({ place }) => place === "time",
  },
];

/** A family retains all topics that match its name, which is a filter. */
const isFamily = (name) => /[*>]/.test(name);

const lagOf = ({ slowest_cursor: cursor }) =>
  cursor
    ? html`<${Depth} count=${cursor.lag} />`
    : html`<span class="faint">${NONE}</span>`;

const COLUMNS = [
  {
    title: "Name",
    kind: "name",
    sort: "name",
    cell: ({ name }) => html`<${Link} kind="topic" name=${name} /> ${isFamily(name) && html`<${Badge}>Family<//>`}`,
  },
  { ...columns.received, title: "Published", kind: "number" },
  {
    title: "Subscriptions",
    kind: "number widest",
    cell: ({ subscriptions }) => html`<${Value} of=${subscriptions} format=${number} />`,
  },
  {
    title: "Stored",
    kind: "number wide",
    sort: "depth",
    cell: ({ retained, depth }) => html`<${Value} of=${retained ? depth : null} format=${number} />`,
  },
  {
    title: "Oldest",
    kind: "number wide",
    sort: "age",
    cell: ({ stats }) => html`<${Value} of=${stats.oldest_age_ms} format=${age} />`,
  },
  {
    title: "Cursors",
    kind: "number widest",
    cell: ({ retained, cursors }) => html`<${Value} of=${retained ? cursors : null} format=${number} />`,
  },
  { title: "Cursor lag", kind: "number", sort: "lag", cell: lagOf },
];

const FILTERS = { all: { title: "All" }, retained: { title: "With stored messages", query: { backlog: true } } };

function create() {
  ask({
    title: "Create a topic",
    fields: [
      {
        name: "name",
        label: "Name",
        required: true,
        placeholder: "orders.created",
        hint: "A filter such as orders.> creates a family: one retained history of all matching topics.",
      },
      {
        name: "retained",
        label: "Retain its messages",
        type: "checkbox",
        hint: "A retained topic can be browsed and replayed.",
        when: ({ name }) => !isFamily(name),
      },
      ...RETENTION_FIELDS.map((field) => ({ ...field, when: ({ name, retained }) => retained || isFamily(name) })),
    ],
    confirm: "Create topic",
    async action({ name, retained, ...retention }) {
      // Replacing the retention of an existing topic could delete its messages.
      if (isFamily(name)) await requireNew(path`topics/${name}`, `family ${name}`);
      else if (!(await change("POST", "topics", { name })).created) throw new Error(`the topic ${name} exists already`);
      if (retained || isFamily(name)) await ensure("PUT", path`topics/${name}/retention`, retention);
      go("topics", name);
    },
  });
}

export function Topics() {
  const button =
    maySome("manage", "topic") && html`<${Button} kind="primary" icon="plus" onClick=${create}>Create topic<//>`;
  return html`
    <${PageHeader} title="Topics">${button}<//>
    <${Listing} kind="topics" columns=${COLUMNS} filters=${FILTERS} defaultSort="lag"
      summary=${(totals) => `${plural(totals.depth, "message")} stored · ${rate(totals.received_per_minute)} published`}
      empty=${html`
        <${Empty} icon="radio-tower" title="No topics">
          A topic copies each message to all its subscribers, and can retain it for replay.
        <//>`} />`;
}

/** Asks where to move a cursor, and then for a confirmation with the number of offsets that it skips or repeats. */
function moveCursor(topic, cursor) {
  const url = path`topics/${topic}/cursors/${cursor}`;
  async function confirm({ place, offset, time }) {
    const [{ log }, { committed }] = await Promise.all([ensure("GET", path`topics/${topic}`), ensure("GET", url)]);
    const atTime = async () =>
      (await ensure("GET", withQuery(path`topics/${topic}/messages`, { time, limit: 1 }))).messages[0]?.offset ??
      log.end + 1;
    const target = place === "time" ? await atTime() : { earliest: log.first, latest: log.end + 1, offset }[place];
    if (target < log.first || target > log.end + 1)
      throw new Error(`the offset must be between ${log.first} and ${log.end + 1}`);
    const distance = target - Math.max(committed + 1, log.first);
    // Messages that were replaced or have expired leave gaps in the offsets.
    const bound = log.stats.ready < log.end + 1 - log.first ? "up to " : "";
    const effect = `${distance < 0 ? "replay" : "skip"} ${bound}${plural(Math.abs(distance), "message")}`;
    ask({
      title: `Move ${cursor} to offset ${target}?`,
      body: html`<p>Its consumer will <strong>${effect}</strong>, and must open the cursor again.</p>`,
      confirm: `Move and ${effect}`,
      danger: true,
      async action() {
        // Retention may have removed the oldest offset by now.
        await change("PUT", url, place === "earliest" ? { start: place } : { offset: target });
        return `Moved ${cursor} to offset ${target}.`;
      },
    });
  }
  const places = {
    earliest: "The oldest message",
    latest: "After the newest message",
    offset: "An offset",
    time: "A time",
  };
  ask({
    title: `Move ${cursor}`,
    fields: [{ name: "place", label: "Continue at", type: "select", options: places }, ...PLACE_FIELDS],
    initial: { place: "earliest", time: Date.now() },
    confirm: "Continue",
    action: confirm,
  });
}

function deleteCursor(topic, { name, lag }) {
  ask({
    title: `Delete the cursor ${name}?`,
    body: html`
      <p>Its position is lost, with <strong>${plural(lag, "message")}</strong> still unread.</p>
      <p>The topic keeps its messages.</p>`,
    confirm: "Delete cursor",
    danger: true,
    async action() {
      await change("DELETE", path`topics/${topic}/cursors/${name}`);
      return `Deleted ${name}.`;
    },
  });
}

function Cursors({ topic, mayChange }) {
  const buttons = (cursor) => html`
    <${Button} kind="small" label="Move ${cursor.name}" onClick=${() => moveCursor(topic, cursor.name)}>Move<//>
    <${Button} kind="small quiet" icon="trash" label="Delete ${cursor.name}" onClick=${() => deleteCursor(topic, cursor)} />`;
  const cursorColumns = [
    {
      title: "Cursor",
      kind: "name",
      cell: ({ name, missed }) =>
        html`${name} ${missed > 0 && html`<${Badge} tone="bad">Missed ${number(missed)}<//>`}`,
    },
    { title: "Lag", kind: "number", cell: ({ lag }) => html`<${Depth} count=${lag} />` },
    { ...columns.oldest, title: "Oldest unread", kind: "number wide" },
    columns.acked,
    { title: "Committed offset", kind: "number widest", cell: ({ committed }) => String(committed) },
    { title: "Idle for", kind: "number widest", cell: ({ idle_ms }) => age(idle_ms) },
    mayChange && { kind: "buttons", cell: buttons },
  ];
  return html`
    <${Card} title="Cursors">
      <${PagedTable} label="Cursors" url=${path`topics/${topic}/cursors`} field="cursors"
        columns=${cursorColumns.filter(Boolean)} rowKey=${({ name }) => name}
        empty=${html`<${Empty} title="No cursors">A cursor stores how far a consumer has read this topic.<//>`} />
    <//>`;
}

function Messages({ name, log }) {
  const [{ place, ...start }, setStart] = useState({ place: "newest" });
  const url = path`topics/${name}/messages`;
  function choose(place) {
    if (place === "newest" || place === "oldest") return setStart({ place });
    const field = PLACE_FIELDS.find((field) => field.name === place) ?? { name: "key", label: "Key", required: true };
    async function action(values) {
      await ensure("GET", withQuery(url, { ...values, limit: 1 }));
      setStart({ place, ...values });
    }
    return ask({
      title: `Show ${{ time: "messages from a time", offset: "messages from an offset", key: "the last message of a key" }[place]}`,
      fields: [{ ...field, when: undefined }],
      initial: { time: Date.now(), ...start },
      confirm: "Show",
      action,
    });
  }

  // The API reads forwards, so the newest messages are paged in windows of offsets. A position is a window's last offset.
  const windowStart = (last) => Math.max(log.first, last - MESSAGES_PER_PAGE + 1);
  const backwards = {
    url: (last) =>
      withQuery(url, {
        ...(last ? { offset: windowStart(last) } : { last: MESSAGES_PER_PAGE }),
        limit: MESSAGES_PER_PAGE,
      }),
    next: ({ end }, last = end) => windowStart(last) > log.first && windowStart(last) - 1,
    messages: ({ messages, end }, last = end) => messages.filter(({ offset }) => offset <= last).reverse(),
    note: ({ up_to, end }, last = end) =>
      up_to < last &&
      html`
      <p class="padded muted">
        The messages after #${up_to} do not fit on this page.${" "}
        <${Button} kind="small" onClick=${() => setStart({ place: "offset", offset: up_to + 1 })}>Show them<//>
      </p>`,
  };
  const forwards = {
    url: (bookmark) => withQuery(url, { ...(bookmark ? { bookmark } : start), limit: MESSAGES_PER_PAGE }),
    next: ({ up_to, end, bookmark }) => up_to < end && bookmark,
    messages: ({ messages }) => messages,
  };
  const places = { newest: "Newest", oldest: "Oldest", offset: "Offset…", time: "Time…", key: "Key…" };
  return html`
    <${MessageBrowser} key=${JSON.stringify([place, start])} ...${place === "newest" ? backwards : forwards}
      showsTopics=${isFamily(name)}
      toolbar=${() => html`<${Segments} label="Start at" options=${places} value=${place} onChange=${choose} />`}
      empty=${html`<${Empty} title="No messages here">Messages appear as they are published.<//>`} />`;
}

function Retention({ name, log, mayManage }) {
  const url = path`topics/${name}/retention`;
  const start = () =>
    ask({
      title: `Retain ${name}`,
      fields: RETENTION_FIELDS,
      confirm: "Start retaining",
      async action(retention) {
        await ensure("PUT", url, retention);
        return `${name} is retained from now on.`;
      },
    });
  if (!log) {
    const button = mayManage && html`<${Button} onClick=${start}>Retain messages<//>`;
    return html`
      <${Card} title="Retention">
        <${Empty} title="This topic is not retained" action=${button}>
          Its messages go to the current subscribers only, and cannot be browsed or replayed.
        <//>
      <//>`;
  }
  const messages = plural(log.stats.ready, "message");
  const stop = () =>
    ask({
      title: `Stop retaining ${name}?`,
      body: html`<p>This deletes its <strong>${messages}</strong> and its cursors. It cannot be undone.</p>`,
      confirm: `Stop and delete ${messages}`,
      danger: true,
      async action() {
        await ensure("DELETE", url);
        return `${name} is no longer retained.`;
      },
    });
  return html`
    <${Settings} title="Retention" description="Lowering a limit deletes the messages beyond it at once."
      fields=${RETENTION_FIELDS} values=${log.retention}
      save=${mayManage && ((changes) => ensure("PUT", url, { ...log.retention, ...changes }))}
      actions=${mayManage && html`<${Button} kind="small danger" onClick=${stop}>Stop retaining<//>`} />`;
}

function remove({ name, log }) {
  const messages = plural(log?.stats.ready ?? 0, "stored message");
  ask({
    title: `Delete ${name}?`,
    body: html`
      <p>This deletes the topic with its <strong>${messages}</strong> and its cursors.</p>
      <p>It cannot be undone. Copies in queues and inboxes stay.</p>`,
    confirm: log ? `Delete topic and ${messages}` : "Delete topic",
    danger: true,
    async action() {
      await change("DELETE", path`topics/${name}`);
      go("topics");
      return `Deleted ${name}.`;
    },
  });
}

export function Topic({ name, tab }) {
  const url = path`topics/${name}`;
  const resource = useResource(url);
  const row = useRow("topics", name);
  const mayPublish = useMay("publish", "topic", name);
  const mayRead = useMay("subscribe", "topic", name);
  const mayManage = useMay("manage", "topic", name);

  function content(topic) {
    const { log } = topic;
    const slowest = row?.slowest_cursor;
    const count = log?.stats.ready;
    const figures = [
      {
        label: "Published",
        value: rate(row?.stats.received_per_minute),
        note: log && `${number(log.stats.counters.received)} in total`,
      },
      { label: "Subscriptions", value: number(row?.subscriptions), note: "including filters" },
      log && {
        label: "Stored messages",
        value: number(count),
        note: count > 0 ? `offsets ${log.first} to ${log.end}` : "empty",
      },
      log && { label: "Oldest message", value: age(log.stats.oldest_age_ms), note: `${size(log.stats.bytes)} stored` },
      log && {
        label: "Cursor lag",
        value: number(slowest?.lag),
        note: slowest ? `${slowest.name} is slowest` : "no cursors",
      },
    ];
    const cursors = log && html`<${Cursors} topic=${name} mayChange=${mayManage || mayRead} />`;
    return {
      badges: log && html`<${Badge}>${isFamily(name) ? "Retained family" : "Retained topic"}<//>`,
      actions: html`
        ${mayManage && html`
          ${log && html`<${Button} disabled=${count === 0} onClick=${() => purge({ name, url: `${url}/messages`, count })}>Purge<//>`}
          <${Button} icon="trash" label="Delete topic" onClick=${() => remove(topic)} />`}
        ${mayPublish && !isFamily(name) && html`
          <${Button} kind="primary" icon="send" onClick=${() => compose({ to: { topic: name } })}>Publish message<//>`}`,
      summary: html`<${Figures} figures=${figures} />`,
      tabs: [
        { id: "activity", title: "Activity", content: html`${cursors}<${History} scope=${{ topic: name }} />` },
        mayRead && {
          id: "messages",
          title: "Messages",
          count,
          content: log
            ? html`<${Messages} name=${name} log=${log} />`
            : html`<${Retention} name=${name} mayManage=${mayManage} />`,
        },
        mayRead && !isFamily(name) && {
          id: "delayed",
          title: "Delayed",
          content: html`<${Delayed} query=${{ topic: name }} mayCancel=${mayManage} />`,
        },
        {
          id: "subscriptions",
          title: "Subscriptions",
          count: row?.subscriptions,
          content: html`<${Subscriptions} kind="topic" name=${name}
            mayChange=${mayRead && (maySome("manage", "queue") || maySome("manage", "client"))} />`,
        },
        {
          id: "settings",
          title: "Settings",
          content: html`<${Retention} name=${name} log=${log} mayManage=${mayManage} />`,
        },
      ],
    };
  }
  return html`<${DetailPage} kind="topics" name=${name} tab=${tab} resource=${resource} content=${content} />`;
}
