// The list of queues, and the page of one queue.
import { change, ensure, path, requireNew, withQuery } from "../lib/api.js";
import { NONE, age, duration, number, plural, rate } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { go, href } from "../lib/router.js";
import { maySome, useMay } from "../lib/session.js";
import { BacklogFigures, columns, delayedOf, depthOf, queueColumns } from "../parts/backlog.js";
import { changeMatching } from "../parts/bulk.js";
import { CONSUMER_COLUMNS, workerKey, workerRows } from "../parts/consumers.js";
import { PausesAndMutes, TIMEOUT_FIELD, pauseSome, setQueuePaused, targetName } from "../parts/controls.js";
import { Counters, DetailPage, OVERFLOW_FIELD, RETRY_FIELDS, Settings, purge } from "../parts/detail.js";
import { History } from "../parts/history.js";
import { DEPENDENTS_FAIL, RunNow, jobHref, runRetries } from "../parts/jobs.js";
import { Listing, useRow } from "../parts/listing.js";
import { MESSAGES_PER_PAGE, MessageBrowser, Delayed } from "../parts/messages.js";
import { ProblemItem, useQueueProblems } from "../parts/problems.js";
import { Bindings, Declaration, deadLetterFigure } from "../parts/routing.js";
import { QueueJobs } from "../parts/search.js";
import { compose } from "../parts/send.js";
import { Subscriptions } from "../parts/subscriptions.js";
import { Failures, Tasks } from "../parts/tasks.js";
import { WhyMessagesWait } from "../parts/why.js";
import { Badge, Button, Card, Empty, PageHeader, Value } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { PagedTable } from "../ui/table.js";

/** A redrive answers when its last message has moved. */
const REDRIVE_TIMEOUT_MS = 600_000;

const FIELDS = [
  { name: "lease_ms", label: "Lease", type: "duration", required: true, half: true },
  { name: "grace_ms", label: "Grace after a server fails", type: "duration", required: true, half: true },
  TIMEOUT_FIELD,
  ...RETRY_FIELDS,
  { name: "max_messages", label: "Maximum messages", type: "number", unset: "Cluster quota", half: true },
  { name: "max_bytes", label: "Maximum size", type: "size", unset: "Cluster quota", half: true },
  OVERFLOW_FIELD,
  { name: "ttl_ms", label: "Time to live", type: "duration", unset: "No limit", half: true },
  { name: "concurrency_limit", label: "Maximum jobs in flight", type: "number", unset: "No limit", half: true },
  { name: "group_concurrency_limit", label: "Maximum in flight per group", type: "number", unset: "No limit", half: true },
  { name: "rate_count", label: "Rate limit in jobs", type: "number", unset: "No limit", half: true },
  { name: "rate_per_ms", label: "Rate period", type: "duration", unset: "1s", half: true },
  { name: "rate_burst", label: "Rate burst", type: "number", unset: "Automatic", half: true },
  { name: "result_ttl_ms", label: "Keep results for", type: "duration", unset: "Not kept", half: true },
  { name: "max_result_bytes", label: "Maximum size of results", type: "size", unset: "Cluster quota", half: true },
  { name: "decline_timeout_ms", label: "Keep declined jobs for", type: "duration", unset: "1d", half: true },
  { name: "cancelled_ttl_ms", label: "Keep cancelled jobs for", type: "duration", unset: "1h", half: true },
  { name: "default_task", label: "Default task", unset: "None", half: true },
  { name: "private_jobs", label: "Private jobs", type: "checkbox", hint: "A user who may only send sees just its own jobs and results." },
  { name: "unique_per_user", label: "Unique keys per user", type: "checkbox", hint: "The unique jobs of different users are never merged." },
  { name: "drop_oldest_results", label: "Drop oldest results", type: "checkbox", hint: "Full results do not stop the queue." },
];

/** The values of `FIELDS`, which have the rate limit in three parts. */
function toFields({ rate_limit: limit, ...others }) {
  return { ...others, rate_count: limit?.count, rate_per_ms: limit?.per_ms, rate_burst: limit?.burst };
}

/** The settings for some `changes` to the values of `FIELDS`. */
function toSettings(changes, before = {}) {
  const { rate_count, rate_per_ms, rate_burst, ...settings } = changes;
  if ([rate_count, rate_per_ms, rate_burst].every((value) => value === undefined)) return settings;
  const { rate_count: count, rate_per_ms: per_ms, rate_burst: burst } = { ...before, ...changes };
  return { ...settings, rate_limit: count == null ? null : { count, per_ms: per_ms ?? 1000, burst } };
}

/** Links to the messages in a dead-letter queue, if there are any. */
export function DeadLetters({ of: { dead_letters, dead_letter_queue } }) {
  if (dead_letters === 0) return html`<span class="faint">0</span>`;
  return html`<a class="warning" href=${href("queues", dead_letter_queue, "messages")}>${number(dead_letters)}</a>`;
}

const COUNT_COLUMNS = [
  columns.depth,
  { title: "Waiting", kind: "number widest", cell: ({ waiting = 0 }) => html`<${Value} of=${waiting} format=${number} />` },
  columns.delayed,
  columns.oldest,
  columns.received,
  columns.acked,
  {
    title: "Consumers",
    kind: "number widest",
    cell: ({ stats }) => html`<${Value} of=${stats.consumers} format=${number} />`,
  },
  { title: "Dead letters", kind: "number widest", cell: (queue) => html`<${DeadLetters} of=${queue} />` },
];

const FILTERS = {
  all: { title: "All" },
  backlog: { title: "With a backlog", query: { backlog: true } },
  dead: { title: "Dead letters", query: { backlog: true, dead_letter: true } },
};

function create() {
  const optional = (field) => ({ ...field, required: false, unset: "Default", advanced: true });
  ask({
    title: "Create a queue",
    fields: [{ name: "name", label: "Name", required: true }, ...FIELDS.map(optional)],
    initial: { overflow: "reject", private_jobs: true },
    confirm: "Create queue",
    async action(_, { name, ...settings }) {
      await requireNew(path`queues/${name}`, `queue ${name}`);
      await ensure("PUT", path`queues/${name}`, toSettings(settings));
      go("queues", name);
    },
  });
}

export function Queues() {
  const { name, status } = queueColumns(useQueueProblems());
  const button =
    maySome("manage", "queue") && html`<${Button} kind="primary" icon="plus" onClick=${create}>Create queue<//>`;
  return html`
    <${PageHeader} title="Queues">${button}<//>
    <${Listing} kind="queues" columns=${[{ ...name, title: "Name" }, status, ...COUNT_COLUMNS]} filters=${FILTERS} defaultSort="depth"
      summary=${(totals) => `${plural(totals.depth, "message")} in the backlog · ${rate(totals.received_per_minute)} in`}
      empty=${html`
        <${Empty} icon="layers" title="No queues">
          A queue hands each message to one of its consumers, and retries it until it is acked.
        <//>`} />`;
}

function Consumers({ name }) {
  const inQueue = (rows) => rows.map((row) => ({ ...row, queue: name }));
  const arrange = (consumers, { pollers, more }) => workerRows(inQueue(consumers), inQueue(more ? [] : pollers));
  return html`
    <${Card} title="Consumers">
      <${PagedTable} label="Consumers" url=${path`queues/${name}/consumers`} field="consumers" columns=${CONSUMER_COLUMNS}
        rowKey=${workerKey} positionOf=${({ id }) => id} arrange=${arrange}
        empty=${html`<${Empty} title="No consumers">No worker is connected, or has polled in the last seconds.<//>`} />
    <//>`;
}

/** Asks before moving `count` messages. `range` limits the offsets. */
function redrive(name, count, range) {
  ask({
    title: `Redrive from ${name}?`,
    body: html`<p>This moves <strong>${plural(count, "message")}</strong> out of this queue, to be tried again from the first attempt.</p>`,
    fields: [{ name: "to", label: "To queue", unset: "Where each message came from" }],
    confirm: `Redrive ${plural(count, "message")}`,
    async action({ to }) {
      const { moved, skipped } = await change(
        "POST",
        path`queues/${name}/redrive`,
        { ...range, to },
        { timeoutMs: REDRIVE_TIMEOUT_MS },
      );
      const stay = `${plural(skipped, "message stays", "messages stay")}: the destination is unknown, missing or full.`;
      if (moved === 0 && skipped > 0) throw new Error(stay);
      return `Redrove ${plural(moved, "message")}.${skipped > 0 ? ` ${stay}` : ""}`;
    },
  });
}

function Messages({ queue: { name, id }, mayManage }) {
  function remove({ offset }) {
    ask({
      title: `Delete message #${offset}?`,
      body: html`<p>This deletes <strong>1 message</strong> from ${name}. It cannot be undone.</p><p>${DEPENDENTS_FAIL}</p>`,
      confirm: "Delete 1 message",
      danger: true,
      async action() {
        await change("DELETE", path`queues/${name}/messages/${offset}?queue_id=${id}`);
        return `Deleted message #${offset}.`;
      },
    });
  }
  const actions = ({ offset, message_id, state, dead_letter }) => html`
    <a class="button small" href=${jobHref(dead_letter?.origin.queue ?? name, message_id)}>Show job</a>
    ${mayManage && state !== "in_flight" && html`
      ${state === "retrying" && html`<${RunNow} queue=${name} job=${message_id} />`}
      ${dead_letter && html`
        <${Button} kind="small" icon="undo-2" onClick=${() => redrive(name, 1, { from: offset, up_to: offset })}>Redrive message<//>`}
      <${Button} kind="small danger" icon="trash" onClick=${() => remove({ offset })}>Delete message<//>`}`;
  return html`
    <${MessageBrowser} key=${id}
      url=${(after) => withQuery(path`queues/${name}/messages`, { after, queue_id: id, limit: MESSAGES_PER_PAGE })}
      next=${({ more, messages }) => more && messages.at(-1)?.offset}
      messages=${(data) => data.messages}
      actions=${actions}
      empty=${html`<${Empty} icon="circle-check" title="The queue is empty" />`} />`;
}

function QueueSettings({ queue: { name, settings }, mayManage }) {
  const values = toFields(settings);
  const save = (changes) => ensure("PATCH", path`queues/${name}`, toSettings(changes, values));
  return html`
    <${Settings} title="Settings" fields=${FIELDS} values=${values} save=${mayManage && save}
      description="A change also applies to what the queue holds, so a lower limit can drop messages or results." />`;
}

function remove({ name, stats }) {
  const messages = plural(depthOf(stats) + stats.delayed + stats.suspended, "message");
  ask({
    title: `Delete ${name}?`,
    body: html`
      <p>This deletes the queue with its <strong>${messages}</strong> and its subscriptions.</p>
      <p>It cannot be undone. Its results and its cancelled jobs are deleted too, and its consumers end. Its dead-letter queue stays.</p>
      <p>${DEPENDENTS_FAIL}</p>`,
    confirm: `Delete queue and ${messages}`,
    danger: true,
    async action() {
      await change("DELETE", path`queues/${name}`);
      go("queues");
      return `Deleted ${name}.`;
    },
  });
}

function pauseForATime(name) {
  ask({
    title: `Pause ${name} for a time`,
    body: "It accepts jobs, but starts none until the time is over. Running jobs continue.",
    fields: [{ name: "duration_ms", label: "Duration", type: "duration", required: true, hint: "At most 1d." }],
    initial: { duration_ms: 300_000 },
    confirm: "Pause",
    async action(body) {
      await ensure("POST", path`queues/${name}/pause`, body);
      return `Paused ${name} for ${duration(body.duration_ms)}.`;
    },
  });
}

const NO_FAILURES = html`<${Empty} icon="circle-check" title="No job is retrying or dead-lettered" />`;

/** The content of a default dead-letter queue before its first message. */
const UNUSED_DEAD_LETTER_QUEUE = {
  badges: html`<${Badge}>Dead-letter queue<//>`,
  tabs: [
    {
      id: "messages",
      content: html`
        <${Card}><${Empty} icon="circle-check" title="No dead letters">This queue is created with its first message.<//><//>`,
    },
  ],
};

export function Queue({ name, tab }) {
  const url = path`queues/${name}`;
  const resource = useResource(url);
  const row = useRow("queues", name);
  const problemsOf = useQueueProblems();
  const { data: declaration } = useResource(resource.data?.id ? `${url}/declaration` : null);
  const maySend = useMay("send", "queue", name);
  const mayConsume = useMay("consume", "queue", name);
  const mayManage = useMay("manage", "queue", name);

  function content(queue) {
    const { stats, settings, waiting = 0, pauses = [], cancelled_jobs = 0 } = queue;
    if (queue.id === 0) return UNUSED_DEAD_LETTER_QUEUE;
    const paused = settings.paused || queue.paused_for_ms != null;
    const problems = problemsOf(name);
    const holdsDeadLetters = row?.dead_letter ?? name.endsWith(".dlq");
    // Dead letters are listed as jobs of their origin, unless workers process them here.
    const hasJobs = !holdsDeadLetters || stats.counters.acked > 0;
    const removable = depthOf(stats) - stats.in_flight;
    const purgeable = removable + stats.suspended;
    const currentTab = tab ?? (holdsDeadLetters ? "messages" : "activity");
    const remarks = [
      cancelled_jobs > 0 && `${plural(cancelled_jobs, "cancelled job")} can no longer be retried.`,
      "Leased, delayed and waiting jobs stay.",
      DEPENDENTS_FAIL,
    ];
    const purgeQueue = () => purge({ name, url: `${url}/messages`, count: purgeable, remark: remarks.filter(Boolean).join(" ") });
    // Cancelling a queue's delayed messages as such would also cancel the jobs that wait for others.
    const cancelDelayed = waiting > 0 ? () => changeMatching(name, "cancel", { state: "delayed" }) : undefined;
    const figures = [
      {
        label: "Consumers",
        value: number(stats.consumers),
        note: [
          `${number(stats.in_flight)} in flight`,
          stats.pollers > 0 && `${number(stats.pollers)} polling`,
          queue.suspects > 0 && `${plural(queue.suspects, "suspect")} to isolate`,
          queue.declined > 0 && `${number(queue.declined)} declined`,
        ]
          .filter(Boolean)
          .join(", "),
      },
      declaration?.declared && deadLetterFigure(declaration),
      !declaration?.declared && !holdsDeadLetters && {
        label: "Dead letters",
        value: row ? html`<${DeadLetters} of=${row} />` : NONE,
        note: `in ${queue.dead_letter_queue}`,
      },
    ];
    const messages = mayConsume && {
      id: "messages",
      title: "Messages",
      count: depthOf(stats),
      content: html`<${Messages} queue=${queue} mayManage=${mayManage} />`,
    };
    return {
      badges: html`
        ${holdsDeadLetters && html`<${Badge}>Dead-letter queue<//>`}
        ${paused && html`<${Badge} tone="info">Paused${!settings.paused && ` for another ${age(queue.paused_for_ms)}`}<//>`}
        ${pauses.length > 0 && html`
          <a class="badge info pauses" href=${href("queues", name, "activity")}>
            Paused: ${pauses.length === 1 ? targetName(pauses[0]) : `${pauses.length} tasks or groups`}
          </a>`}`,
      actions: html`
        ${mayManage && html`
          <${Button} icon=${paused ? "play" : "pause"} onClick=${() => setQueuePaused(name, !paused)}>${paused ? "Resume" : "Pause"}<//>
          ${!paused && html`<${Button} icon="clock" label="Pause for a time" onClick=${() => pauseForATime(name)} />`}
          ${hasJobs && html`<${Button} onClick=${() => pauseSome(name)}>Pause task or group<//>`}
          ${stats.retrying > 0 && html`<${Button} onClick=${() => runRetries(name, stats.retrying)}>Retry now<//>`}
          <${Button} disabled=${purgeable === 0} onClick=${purgeQueue}>Purge<//>
          <${Button} icon="trash" label="Delete queue" onClick=${() => remove(queue)} />`}
        ${holdsDeadLetters && mayManage && html`
          <${Button} kind="primary" icon="undo-2" disabled=${removable === 0} onClick=${() => redrive(name, removable)}>
            Redrive
          <//>`}
        ${!holdsDeadLetters && maySend && html`
          <${Button} kind="primary" icon="send" onClick=${() => compose({ to: { queue: name } })}>Send message<//>`}`,
      summary: html`
        ${problems.length > 0 && html`
          <ul class="card problems" aria-label=${plural(problems.length, "problem")}>
            ${problems.map((problem) => html`<${ProblemItem} key=${problem.code} problem=${problem} currentTab=${currentTab} />`)}
          </ul>`}
        <${BacklogFigures} stats=${stats} waiting=${waiting} more=${figures} />`,
      tabs: [
        // A user who opens a dead-letter queue wants to see the errors.
        holdsDeadLetters && messages,
        {
          id: "activity",
          title: "Activity",
          content: html`
            <${WhyMessagesWait} url="${url}/why" queue=${name} isListed=${hasJobs && mayConsume} />
            <${PausesAndMutes} queue=${queue} mayManage=${mayManage} />
            <${Consumers} name=${name} />
            <${History} scope=${{ queue: name }} />
            <${Counters} stats=${stats} />`,
        },
        hasJobs && (maySend || mayConsume) && {
          id: "jobs",
          title: "Jobs",
          content: html`<${QueueJobs} queue=${queue} mayConsume=${mayConsume} mayManage=${mayManage} />`,
        },
        hasJobs && mayConsume && {
          id: "failures",
          title: "Failures",
          content: html`<${Failures} queue=${name} mayManage=${mayManage} empty=${NO_FAILURES} />`,
        },
        hasJobs && { id: "tasks", title: "Tasks", content: html`<${Tasks} queue=${name} mayConsume=${mayConsume} />` },
        !holdsDeadLetters && messages,
        mayConsume && {
          id: "delayed",
          title: "Delayed",
          count: delayedOf(queue),
          content: html`
            <${Delayed} query=${{ queue: name }} count=${delayedOf(queue)} mayCancel=${mayManage} cancelAll=${cancelDelayed}
              actions=${({ message_id }) => html`<${RunNow} queue=${name} job=${message_id} />`} />`,
        },
        {
          id: "subscriptions",
          title: "Subscriptions",
          content: html`<${Subscriptions} kind="queue" name=${name} mayChange=${mayManage} />`,
        },
        {
          id: "settings",
          title: "Settings",
          content: html`
            ${declaration?.declared && html`<${Declaration} name=${name} declaration=${declaration} mayManage=${mayManage} />`}
            <${QueueSettings} queue=${queue} mayManage=${mayManage} />`,
        },
        // This tab appears later than the others, so it is last and moves none of them.
        declaration && {
          id: "bindings",
          title: "Bindings",
          content: html`<${Bindings} scope=${{ target: name, target_type: "queue" }} />`,
        },
      ],
    };
  }
  return html`<${DetailPage} kind="queues" name=${name} tab=${tab} resource=${resource} content=${content} />`;
}
