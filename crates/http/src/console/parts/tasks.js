// A queue's jobs by task: their failures, their numbers and their times.
import { path, withQuery } from "../lib/api.js";
import { NONE, duration, number, plural } from "../lib/format.js";
import { countJobs, sum } from "../lib/jobs.js";
import { html, useState } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { Button, Card, Empty, Loaded, Value } from "../ui/basics.js";
import { Table } from "../ui/table.js";
import { changeMatching } from "./bulk.js";
import { JobState, STATES, TaskName, searchHref } from "./jobs.js";

const INTERVAL_MS = 5000;
/** A count reads every job, so it stops after this many requests unless the user asks for all. */
const COUNT_REQUESTS = 2;
const FAILURES_SHOWN = 6;
const FAILURES_PER_CLICK = 50;
/** A task stands out once this share of its recent attempts fails. */
const HIGH_FAILURE_RATE = 0.25;
const PENDING = "waiting,delayed,blocked,ready,in_flight";
export const FAILED = "retrying,dead_lettered";

/** Counts the jobs that match `filter`, unless that is null. `more` is a button if the count is incomplete. */
export function useCounts(queue, filter) {
  const [whole, setWhole] = useState();
  const url = filter && withQuery(path`queues/${queue}/job-counts`, filter);
  const requests = whole === url ? Infinity : COUNT_REQUESTS;
  const read = (get) => countJobs(get, url, { requests });
  const resource = useResource(url && `${url}#${requests}`, { read, intervalMs: INTERVAL_MS, keep: whole === url });
  const { groups = [], isPartial } = resource.data ?? {};
  const more = isPartial && html`
    <${Button} kind="small" disabled=${resource.isLoading} onClick=${() => setWhole(url)}>
      ${resource.isLoading ? "Counting…" : "Count all"}
    <//>`;
  return { ...resource, groups, more, format: (count) => `${number(count)}${isPartial ? "+" : ""}` };
}

/** The failed jobs of a queue by task and error. If there are none, it shows `empty` in a card, or else nothing. */
export function Failures({ queue, title = "Failures", mayManage, empty }) {
  const { groups, more, format, data, error: failure } = useCounts(queue, { state: FAILED });
  const [shown, setShown] = useState(FAILURES_SHOWN);
  if (!data) return html`<${Card} title=${title}><${Loaded} resource=${{ error: failure }} /><//>`;
  if (groups.length === 0 && !more) return empty && html`<${Card}>${empty}<//>`;

  const filterOf = ({ state, task, error }) => ({ state, task: task ?? undefined, error: error || undefined });
  // A filter cannot ask for the absence of a task or an error, and it also matches a longer error.
  const covers = ({ state, task, error }, other) =>
    state === other.state &&
    (!task || task === other.task) &&
    (other.error ?? "").toLowerCase().includes((error ?? "").toLowerCase());
  const retry = (group) =>
    groups.every((other) => other === group || !covers(group, other)) &&
    html`<${Button} kind="small" icon="undo-2" onClick=${() => changeMatching(queue, "retry", filterOf(group))}>Retry<//>`;
  const link = (filter, text) => html`<a href=${searchHref(queue, filter)}>${text}</a>`;
  const error = (group) => link(filterOf(group), group.error || "No error was given");
  const columns = [
    {
      title: "Task",
      kind: "name",
      cell: (group) => html`
        ${link({ state: group.state, task: group.task }, TaskName(group))}
        <div class="narrow muted">${error(group)}<br /><${JobState} state=${group.state} /></div>`,
    },
    { title: "Error", kind: "text wide", cell: error },
    { title: "State", kind: "wide", cell: ({ state }) => html`<${JobState} state=${state} />` },
    { title: "Jobs", kind: "number", cell: ({ jobs }) => html`<strong>${format(jobs)}</strong>` },
    ...(mayManage ? [{ kind: "buttons", cell: retry }] : []),
  ];
  const total = (state) => `${format(sum(groups.filter((group) => group.state === state)))} ${STATES[state].title.toLowerCase()}`;
  return html`
    <${Card} title=${title} description="${total("dead_lettered")}, ${total("retrying")}" actions=${more}>
      <${Table} label="Failures" columns=${columns} rows=${groups.slice(0, shown)} rowKey=${({ key }) => key} />
      ${groups.length > shown && html`
        <footer>
          <${Button} kind="small" onClick=${() => setShown(shown + FAILURES_PER_CLICK)}>
            Show ${plural(Math.min(groups.length - shown, FAILURES_PER_CLICK), "more row")}
          <//>
        </footer>`}
    <//>`;
}

const share = (failed, acked) => (failed + acked > 0 ? failed / (failed + acked) : null);
const percent = (share) => (share == null ? NONE : share > 0 && share < 0.01 ? "<1%" : `${Math.floor(share * 100)}%`);

/** The mean of a histogram, and the bucket of its 95th percentile. */
function Times({ of: { count, mean_ms, buckets } = {}, bounds }) {
  if (!count) return html`<span class="faint">${NONE}</span>`;
  let seen = 0;
  const bound = bounds[buckets.findIndex((bucket) => (seen += bucket) >= 0.95 * count)];
  return html`${duration(mean_ms)}<span class="muted line">p95 ${bound ? "≤" : ">"} ${duration(bound ?? bounds.at(-1))}</span>`;
}

export function Tasks({ queue, mayConsume }) {
  const resource = useResource(path`queues/${queue}/tasks`);
  const { groups, more, format } = useCounts(queue, mayConsume ? { state: `${PENDING},${FAILED}` } : null);
  const link = (filter, text) => (mayConsume ? html`<a href=${searchHref(queue, filter)}>${text}</a>` : text);
  const held = (title, state) => ({
    title,
    kind: "number widest",
    cell({ task }) {
      const count = sum(groups.filter((group) => group.task === task && state.split(",").includes(group.state)));
      return task && (count > 0 ? link({ task, state }, format(count)) : html`<span class="faint">${format(0)}</span>`);
    },
  });
  const counter = (title, field) => ({
    title,
    kind: "number wide",
    cell: (row) => html`<${Value} of=${row[field] ?? 0} format=${number} />`,
  });
  function failureRate({ acked, failed, recent_acked, recent_failed }) {
    const recent = share(recent_failed, recent_acked);
    return html`
      <${Value} of=${recent} format=${percent} tone=${recent >= HIGH_FAILURE_RATE && "bad"} />
      ${failed > 0 && html`<span class="muted line">${percent(share(failed, acked))} in all</span>`}`;
  }
  function table({ tasks, bucket_bounds_ms: bounds }) {
    // A task has statistics only after its first attempt, and not if the queue already counts too many.
    const names = tasks.some(({ task }) => task === null) ? [] : [...new Set(groups.map(({ task }) => task))];
    const unstarted = names.filter((name) => name && !tasks.some(({ task }) => task === name)).map((task) => ({ task }));
    const rows = [...tasks.toSorted((one, other) => other.recent_failed - one.recent_failed), ...unstarted];
    if (rows.length === 0)
      return html`<${Empty} title="No tasks">A job's task is its header <code>task</code>, which the task libraries set.<//>`;
    const columns = [
      { title: "Task", kind: "name", cell: ({ task }) => (task ? link({ task }, task) : html`<span class="muted">All other tasks</span>`) },
      ...(mayConsume ? [held("Pending", PENDING), held("Retrying", "retrying"), held("Dead letters", "dead_lettered")] : []),
      counter("Acked", "acked"),
      counter("Failed attempts", "failed"),
      { title: "Failure rate", kind: "number tall", cell: failureRate },
      { title: "Waiting time", kind: "number wide", cell: ({ waiting }) => html`<${Times} of=${waiting} bounds=${bounds} />` },
      { title: "Running time", kind: "number", cell: ({ running }) => html`<${Times} of=${running} bounds=${bounds} />` },
    ];
    return html`<${Table} label="Tasks" columns=${columns} rows=${rows} rowKey=${({ task }) => task ?? ""} />`;
  }
  return html`
    <${Card} title="Tasks" actions=${more}
      description="The failure rate is that of the last 5 to 10 minutes. Times are means over all attempts.">
      <${Loaded} resource=${resource}>${table}<//>
    <//>`;
}
