// The tab that lists, searches and changes the jobs of a queue. The route holds the filter.
import { path, withQuery } from "../lib/api.js";
import { dateTime, plural, size } from "../lib/format.js";
import { searchJobs, sum } from "../lib/jobs.js";
import { html, useId } from "../lib/preact.js";
import { usePages, useResource } from "../lib/resource.js";
import { route, setQuery } from "../lib/router.js";
import { Button, Card, Empty, Loaded, Time } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { Pager, Table } from "../ui/table.js";
import { changeMatching } from "./bulk.js";
import { ACTIONS, JobLookup, JobState, STATES, TaskName, jobHref } from "./jobs.js";
import { useTypedQuery } from "./listing.js";
import { gist, preview } from "./messages.js";
import { FAILED, Failures, useCounts } from "./tasks.js";

const CONDITIONS = ["state", "task", "error", "text", "since", "until"];
const JOBS_PER_PAGE = 25;
/** A page ends after this many requests, however few jobs they have found. */
const REQUESTS_PER_PAGE = 10;
const INTERVAL_MS = 3000;

const TIME_FIELDS = [
  { name: "ago", label: "In the last", type: "duration", placeholder: "15m" },
  { name: "since", label: "From", type: "instant", half: true, when: ({ ago }) => !ago },
  { name: "until", label: "Before", type: "instant", half: true, when: ({ ago }) => !ago },
];

const COLUMNS = [
  {
    title: "Job",
    kind: "name",
    cell: (job) => html`
      <a href=${jobHref(job.queue, job.id)}><${TaskName} ...${job} /> <span class="muted line">${job.id}</span></a>
      <div class="narrow"><${Summary} job=${job} /></div>`,
  },
  { title: "Arguments and last error", kind: "text wide", cell: (job) => html`<${Summary} job=${job} />` },
  { title: "State", cell: ({ state }) => html`<${JobState} state=${state} />` },
  { title: "Failed attempts", kind: "number widest", cell: ({ attempts }) => attempts || html`<span class="faint">0</span>` },
  {
    title: "Time",
    kind: "number wide",
    cell: ({ ended_at, sent_at }) => html`<span class="muted">${ended_at ? "ended" : "sent"}</span> <${Time} at=${ended_at ?? sent_at} />`,
  },
];

function Summary({ job }) {
  return html`
    ${job.payload_bytes > 0 && html`<code class="clipped">${preview(job)}</code>`}
    ${job.error && html`<span class="muted line clipped">${gist(job.error)}</span>`}`;
}

function TextFilter({ name, label, placeholder, suggestions }) {
  const id = useId();
  return html`
    <div class="field">
      <label for=${id}>${label}</label>
      <input id=${id} type="search" maxlength="255" placeholder=${placeholder} spellcheck=${false} autocapitalize="off"
        list=${suggestions && `${id}-list`} ...${useTypedQuery(name)} />
      ${suggestions && html`<datalist id="${id}-list">${suggestions.map((value) => html`<option value=${value} />`)}</datalist>`}
    </div>`;
}

function Filters({ queue, filter }) {
  const id = useId();
  const tasks = useResource(path`queues/${queue}/tasks`, { paused: true }).data?.tasks ?? [];
  const { state = "" } = filter;
  const states = new Map([["", "Any"], [FAILED, "Failed"], ...Object.entries(STATES).map(([name, { title }]) => [name, title])]);
  if (!states.has(state)) states.set(state, "Several");
  const [since, until] = [filter.since, filter.until].map((at) => (Date.parse(at) ? at : undefined));
  const chooseTime = () =>
    ask({
      title: "Filter by time",
      body: "A job's time is when it ended, or else when it was sent.",
      fields: TIME_FIELDS,
      initial: { since, until },
      confirm: "Filter",
      action: ({ ago, since, until }) => setQuery({ since: ago ? new Date(Date.now() - ago).toJSON() : since, until }),
    });
  const range = [since && `from ${dateTime(since)}`, until && `before ${dateTime(until)}`].filter(Boolean).join(", ");
  return html`
    <div class="filters" role="search" aria-label="Filter jobs">
      <div class="field">
        <label for=${id}>State</label>
        <select id=${id} value=${state} onChange=${(event) => setQuery({ state: event.target.value })}>
          ${[...states].map(([value, text]) => html`<option value=${value}>${text}</option>`)}
        </select>
      </div>
      <${TextFilter} name="task" label="Task" placeholder="Any" suggestions=${tasks.map(({ task }) => task).filter(Boolean)} />
      <${TextFilter} name="text" label="Arguments contain" />
      <${TextFilter} name="error" label="Error contains" />
      <${Button} icon="clock" onClick=${chooseTime}>${range || "Any time"}<//>
    </div>`;
}

function Results({ queue: { name, settings, results, result_bytes }, filter, mayManage }) {
  const url = withQuery(path`queues/${name}/jobs`, filter);
  const read = (get, cursor) => searchJobs(get, url, { cursor, limit: JOBS_PER_PAGE, requests: REQUESTS_PER_PAGE });
  const pages = usePages((cursor) => withQuery(url, { cursor }), ({ next }) => next, { read, intervalMs: INTERVAL_MS });
  const isFiltered = Object.keys(filter).length > 0;
  const count = useCounts(name, isFiltered ? filter : null);
  const total = sum(count.groups);
  const present = count.data && !count.more ? count.groups.map(({ state }) => state) : filter.state?.split(",");
  const actions = Object.entries(ACTIONS).filter(([, { states }]) => present?.some((state) => states.includes(state)) ?? true);
  const clear = () => setQuery(Object.fromEntries(CONDITIONS.map((condition) => [condition, null])));
  const kept =
    settings.result_ttl_ms == null
      ? "To list finished jobs too, set “Keep results for” in the settings."
      : `This queue keeps the results of ${plural(results, "ended job")}, in ${size(result_bytes)}.`;
  const none = pages.forward
    ? html`
      <${Empty} icon="search" title="No match among the jobs examined so far"
        action=${html`<${Button} disabled=${pages.isLoading} onClick=${pages.forward}>Search further<//>`} />`
    : html`<${Empty} icon="search" title="No ${pages.back ? "more " : ""}jobs${isFiltered ? " match" : ""}" />`;
  const list = ({ jobs }) => html`
    ${jobs.length > 0 ? html`<${Table} label="Jobs" columns=${COLUMNS} rows=${jobs} rowKey=${({ id, state }) => `${id} ${state}`} />` : none}
    <${Pager} ...${pages}>Page ${pages.number} · ${kept}<//>`;
  return html`
    <div class="toolbar matches">
      <div class="actions">
        <strong>${isFiltered ? count.data && `${count.format(total)} ${total === 1 ? "job matches" : "jobs match"}` : "All jobs"}</strong>
        ${count.more}
        ${isFiltered && html`<${Button} kind="small quiet" icon="x" onClick=${clear}>Clear filters<//>`}
      </div>
      <div class="actions">
        ${mayManage && (pages.data?.jobs.length > 0 || pages.forward) && actions.map(([action, { all, icon, danger }]) => html`
          <${Button} key=${action} kind="small ${danger ? "danger" : ""}" icon=${icon} onClick=${() => changeMatching(name, action, filter)}>
            ${all}
          <//>`)}
      </div>
    </div>
    <${Loaded} resource=${pages}>${list}<//>`;
}

export function QueueJobs({ queue, mayConsume, mayManage }) {
  const { query } = route.use();
  // Links from release 0.2 name a job like this.
  if (query.job) return location.replace(jobHref(queue.name, query.job));
  const filter = Object.fromEntries(CONDITIONS.filter((name) => query[name]).map((name) => [name, query[name]]));
  return html`
    ${mayConsume && html`<${Failures} queue=${queue.name} mayManage=${mayManage} />`}
    <${Card} title="Jobs" actions=${html`<${JobLookup} queue=${queue.name} />`}>
      ${mayConsume
        ? html`
          <${Filters} queue=${queue.name} filter=${filter} />
          <${Results} key=${JSON.stringify(filter)} queue=${queue} filter=${filter} mayManage=${mayManage} />`
        : html`
          <${Empty} icon="lock" title="Look up a job by its id">
            Listing jobs needs the permission <code>consume queue:${queue.name}</code>.
          <//>`}
    <//>`;
}
