// What a backlog means: when it deserves attention, and how it is shown.
import { age, duration, number, plural, rate, size } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { href } from "../lib/router.js";
import { Badge, Figures, Value } from "../ui/basics.js";
import { Link } from "./detail.js";
import { originOf, searchHref } from "./jobs.js";

/** A consumer is stuck once it has held leases this long without settling one. It is the default lease. */
export const STUCK_MS = 30_000;
/** A backlog stands out once its oldest message is this old. */
const OLD_MS = 60_000;
/** A backlog of this many messages stands out at once if it has no consumer. */
export const LARGE_BACKLOG = 1000;
const NEARLY_FULL = 0.9;
/** This many dead-lettered or retrying jobs are urgent. */
const MANY_FAILED = 10;
const URGENCY = { bad: 3, warning: 2, info: 1 };
const RETRYING_ADVICE = "The jobs wait for their next attempt, so more consumers would not help. Fix the cause of their errors.";

export const depthOf = (stats) => stats.ready + stats.in_flight + stats.blocked + stats.retrying;

export const hasTraffic = (stats) => stats.received_per_minute + stats.acked_per_minute > 0;

export const ageTone = (stats) => (stats.oldest_age_ms >= OLD_MS ? "warning" : undefined);

/** How a consumer or a poller calls itself, as in "resizer on web-1, pid 4711". Empty if it says nothing. */
export const workerName = ({ name, host, pid }) =>
  [[name, host].filter(Boolean).join(" on "), pid != null && `pid ${pid}`].filter(Boolean).join(", ");

/** The finding for each value of `limited_by`. `settings` adds the limit's value, if they are known. */
const LIMITS = {
  rate: ({ rate_limit: limit }) => [
    "info",
    "Rate limited",
    `has reached its rate limit${limit ? ` of ${number(limit.count)} in ${duration(limit.per_ms)}` : ""}`,
    "More consumers would not help. Raise the limit if the work allows it.",
  ],
  concurrency: ({ concurrency_limit: limit }) => [
    "info",
    "Concurrency limited",
    `has reached its limit${limit ? ` of ${plural(limit, "job")}` : " of jobs"} in flight`,
    "More consumers would not help. Raise the limit if the work allows it.",
  ],
  results: () => [
    "bad",
    "Results full",
    "delivers nothing, because its results have reached their size limit",
    "It continues when results expire. Raise the limit, or keep results for a shorter time.",
  ],
};

/** What most of a queue's messages wait for, as a label and advice. Only ready ones that no limit holds need consumers. */
function cause({ stats, paused, dead_letter, limited_by }) {
  const { ready, in_flight, blocked, retrying } = stats;
  const most = Math.max(ready, in_flight, blocked, retrying);
  if (dead_letter) return ["Dead letters", "Read why they failed, fix the cause, and retry or delete them."];
  if (paused) return ["Paused", "It delivers nothing until it is resumed."];
  if (most === 0) return ["Waiting", "Its jobs are delayed, or wait for other jobs."];
  if (ready > 0 && stats.consumers === 0 && stats.acked_per_minute === 0) return ["No consumers", "Start a consumer."];
  if (retrying === most) return ["Retrying", RETRYING_ADVICE];
  if (blocked === most)
    return ["Blocked", "Most wait for an earlier job with their key, or for their group's limit. Look at the jobs before them."];
  if (limited_by) return ["Limited", "One of its limits holds them back, so more consumers would not help."];
  if (in_flight === most) return ["Running", "Most of them are running."];
  const surplus = stats.acked_per_minute - stats.received_per_minute;
  if (surplus > 0) return ["Behind", `At the current rates it catches up in ${age((ready / surplus) * 60_000)}.`];
  return ["Behind", "Its backlog is not shrinking. Add consumers."];
}

/** Everything that is wrong with a queue. `jobs` is the number of messages that a finding concerns. */
function* findings(queue, settings) {
  const { name, depth, stats, paused, dead_letter, fullness, stalled_ms, stalled_consumer, limited_by } = queue;
  const finding = (tone, label, message, action, more) => ({ tone, label, message, action, jobs: depth, ...more });
  const [reason, advice] = cause(queue);
  if (queue.dead_letter_percent > 100) {
    const action = "The excess counts against its own limits. Redrive or purge its dead-letter queue.";
    yield finding("bad", "Dead letters over limit", "has more dead letters than their limit", action, { jobs: depth + queue.dead_letters });
  }
  if (fullness >= NEARLY_FULL) {
    const label = fullness >= 1 ? "Full" : `${Math.floor(fullness * 100)}% full`;
    const why = stats.delayed > depth ? "Most of its jobs are delayed, or wait for other jobs." : advice;
    yield finding("bad", label, `is ${label.toLowerCase()}`, `${why} Unless its limits are raised, a full queue rejects or drops messages.`);
  }
  if (stalled_ms >= STUCK_MS && stalled_consumer) {
    const { label, server, in_flight } = stalled_consumer;
    const who = workerName(label) ? `The consumer ${workerName(label)}` : "It";
    const holder = `${who} holds ${plural(in_flight, "message")}${server ? ` and is connected to ${server}` : ""}.`;
    const action = `${holder} Restart it if its work should not take this long.`;
    const jobs = in_flight + (stats.acked_per_minute === 0 ? stats.ready + stats.blocked : 0);
    yield finding("bad", "Stuck consumer", `has a consumer that has acked nothing for ${age(stalled_ms)}`, action, { jobs });
  }
  if (paused) {
    const until = settings.paused_for_ms ? `for another ${age(settings.paused_for_ms)}` : "until it is resumed";
    return yield finding("info", "Paused", "is paused", `It accepts messages, but delivers none ${until}.`);
  }
  if (dead_letter && depth > 0) {
    const failures = originOf(name) ? searchHref(originOf(name)) : !name.endsWith(".inbox.dlq") && href("jobs");
    return yield finding(depth >= MANY_FAILED ? "bad" : "warning", reason, `holds ${plural(depth, "failed message")}`, advice, { failures });
  }
  // A busy queue always has some jobs that are retrying.
  const isFailing = stats.retrying >= Math.max(MANY_FAILED, stats.acked_per_minute);
  if (isFailing || (reason === "Retrying" && ageTone(stats))) {
    const message = `has ${plural(stats.retrying, "job that failed or was", "jobs that failed or were")} postponed`;
    yield finding(isFailing ? "bad" : "warning", "Retrying", message, RETRYING_ADVICE, { jobs: stats.retrying, failures: searchHref(name) });
  }
  const waiting = `${plural(depth, "message")} waiting, the oldest for ${age(stats.oldest_age_ms)}`;
  if (queue.declined_by_all > 0) {
    const message = `has ${plural(queue.declined_by_all, "job")} whose task or arguments no connected worker knows`;
    yield finding("warning", "Declined jobs", message, "Start a worker that does. Each job's error says what is missing.");
  } else if (reason === "No consumers" && (ageTone(stats) || depth >= LARGE_BACKLOG)) {
    yield finding("bad", reason, `has no consumers and ${waiting}`, advice);
  } else if (limited_by) {
    yield finding(...LIMITS[limited_by](settings));
  } else if (ageTone(stats) && ["Blocked", "Behind"].includes(reason)) {
    yield finding("warning", reason, `has ${waiting}`, advice);
  }
}

/** Orders findings by their tone, and then by how many messages they concern. A missing one comes last. */
export const byUrgency = (one, other) =>
  (URGENCY[other?.tone] ?? 0) - (URGENCY[one?.tone] ?? 0) || (other?.jobs ?? 0) - (one?.jobs ?? 0);

/** Returns the most urgent finding for a row of `/v1/overview/queues` as `{ tone, label, message, action }`, or nothing. */
export const diagnose = (queue, settings = {}) => [...findings(queue, settings)].sort(byUrgency)[0];

/** What to do about a finding, with a link to its failures. */
export const Advice = ({ action, failures }) => html`${action} ${failures && html`<a href=${failures}>Show failures by task</a>`}`;

export function QueueStatus({ queue }) {
  const finding = diagnose(queue);
  if (finding) return html`<${Badge} tone=${finding.tone}>${finding.label}<//>`;
  const { depth, stats } = queue;
  const calm = hasTraffic(stats) ? "Flowing" : depth + stats.delayed > 0 ? "Waiting" : "Idle";
  return html`<span class="muted">${calm}</span>`;
}

/** A link to a queue. A narrow window has no column for the status, and shows a problem below the name. */
export function QueueName({ queue }) {
  return html`
    <${Link} kind="queue" name=${queue.name} />
    ${diagnose(queue) && html`<div class="narrow"><${QueueStatus} queue=${queue} /></div>`}`;
}

/**
 * A count with a bar. The scale is logarithmic and fixed, so that bars compare across pages: a million fills it. The bar
 * is never shorter than `fullness`, the used part of a limit.
 */
export function Depth({ count, fullness = 0, tone = "" }) {
  const width = `${Math.min(Math.max(Math.log10(count + 1) / 6, fullness), 1) * 100}%`;
  return html`
    <span class="depth ${tone}">
      <${Value} of=${count} format=${number} />
      <span class="bar" aria-hidden="true"><span style=${{ width }} /></span>
    </span>`;
}

/** The columns that queues and inboxes share. */
export const columns = {
  depth: {
    title: "Backlog",
    kind: "number",
    sort: "depth",
    cell: ({ depth, fullness, stats }) => html`
      <${Depth} count=${depth} fullness=${fullness} tone=${fullness >= NEARLY_FULL ? "bad" : ageTone(stats)} />
      ${stats.delayed > 0 && html`<div class="muted" title="Delayed, or waiting for other jobs">+${number(stats.delayed)} delayed</div>`}`,
  },
  oldest: {
    title: "Oldest",
    kind: "number",
    sort: "age",
    cell: ({ stats }) => html`<${Value} of=${stats.oldest_age_ms} format=${age} tone=${ageTone(stats)} />`,
  },
  received: {
    title: "In",
    kind: "number wide",
    sort: "rate",
    cell: ({ stats }) => html`<${Value} of=${stats.received_per_minute} format=${rate} />`,
  },
  acked: {
    title: "Acked",
    kind: "number wide",
    cell: ({ stats }) => html`<${Value} of=${stats.acked_per_minute} format=${rate} />`,
  },
};

/** The key figures of a queue or an inbox, followed by `more`. `waiting` of the delayed jobs wait for others. */
export function BacklogFigures({ stats, waiting = 0, more }) {
  const { ready, in_flight, blocked, retrying, delayed } = stats;
  const parts = { ready, "in flight": in_flight, blocked, retrying, "more delayed": delayed - waiting, "more waiting": waiting };
  const breakdown = Object.entries(parts)
    .filter(([, count]) => count > 0)
    .map(([state, count]) => `${number(count)} ${state}`.replaceAll(" ", "\u00a0"));
  return html`
    <${Figures} figures=${[
      { label: "Backlog", value: number(depthOf(stats)), note: breakdown.join(", ") || "empty" },
      {
        label: "Oldest message",
        value: age(stats.oldest_age_ms),
        tone: ageTone(stats),
        note: `${size(stats.bytes)} stored`,
      },
      { label: "In", value: rate(stats.received_per_minute), note: `${number(stats.counters.received)} in total` },
      { label: "Acked", value: rate(stats.acked_per_minute), note: `${number(stats.counters.acked)} in total` },
      ...more,
    ]} />`;
}
