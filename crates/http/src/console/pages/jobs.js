// The failed jobs of all queues, and the page of one job.
import { path } from "../lib/api.js";
import { NONE, dateTime, duration, number, plural, relative, size } from "../lib/format.js";
import { findJobs } from "../lib/jobs.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { href } from "../lib/router.js";
import { useMay } from "../lib/session.js";
import { Link } from "../parts/detail.js";
import { Graph } from "../parts/graph.js";
import { FAILURE_POLICIES, JobActions, JobLookup, JobState, jobHref, originOf, searchHref } from "../parts/jobs.js";
import { Failure, Payload } from "../parts/messages.js";
import { Failures } from "../parts/tasks.js";
import { Card, Empty, Facts, Forbidden, Loaded, Notice, PageHeader, Value } from "../ui/basics.js";
import { Table } from "../ui/table.js";

/** Number of queues that are listed, and of those whose failures are counted. */
const QUEUES_LISTED = 50;
const QUEUES_COUNTED = 5;

function countColumn(title, kind, state, countOf = ({ stats }) => stats[state]) {
  function cell(queue) {
    const value = html`<${Value} of=${countOf(queue)} format=${number} />`;
    return countOf(queue) > 0 ? html`<a href=${searchHref(queue.name, { state })}>${value}</a>` : value;
  }
  return { title, kind: `number ${kind}`, cell };
}

const QUEUE_COLUMNS = [
  { title: "Queue", kind: "name", cell: ({ name }) => html`<a href=${searchHref(name)}>${name}</a>` },
  countColumn("Delayed or waiting", "wide", "delayed,waiting", ({ stats }) => stats.delayed),
  countColumn("Blocked", "widest", "blocked"),
  countColumn("Ready", "wide", "ready"),
  countColumn("In flight", "wide", "in_flight"),
  countColumn("Retrying", "", "retrying"),
  countColumn("Dead letters", "", "dead_lettered", ({ dead_letters }) => dead_letters),
];

const failedIn = ({ stats, dead_letters }) => stats.retrying + dead_letters;

/** The deepest queues, and the origins of the deepest dead-letter queues, which may be empty. Most failed jobs first. */
async function readQueues(get) {
  const list = async (query) => (await get(`overview/queues?sort=depth&${query}`)).items;
  const queues = await list(`dead_letter=false&limit=${QUEUES_LISTED}`);
  for (const { name } of await list(`dead_letter=true&backlog=true&limit=${QUEUES_COUNTED}`)) {
    const origin = originOf(name);
    if (origin && !queues.some(({ name }) => name === origin)) queues.push(...(await list(path`name=${origin}`)));
  }
  return queues.sort((one, other) => failedIn(other) - failedIn(one));
}

function QueueFailures({ name }) {
  const mayConsume = useMay("consume", "queue", name);
  const mayManage = useMay("manage", "queue", name);
  return mayConsume && html`<${Failures} queue=${name} title="Failures in ${name}" mayManage=${mayManage} areExpected />`;
}

export function Jobs() {
  const resource = useResource("queues", { read: readQueues });
  const failing = resource.data?.filter(failedIn).slice(0, QUEUES_COUNTED) ?? [];
  return html`
    <${PageHeader} title="Jobs"><${JobLookup} /><//>
    ${failing.map(({ name }) => html`<${QueueFailures} key=${name} name=${name} />`)}
    <${Card} title="Jobs by queue" description="Choose a queue to search its jobs." actions=${html`<a href=${href("queues")}>All queues</a>`}>
      <${Loaded} resource=${resource}>
        ${(queues) => (queues.length > 0
          ? html`<${Table} label="Jobs by queue" columns=${QUEUE_COLUMNS} rows=${queues} rowKey=${({ name }) => name} />`
          : html`<${Empty} icon="layers" title="No queues">A job is a message in a queue, such as a call of a task.<//>`)}
      <//>
    <//>`;
}

const between = (start, end) => duration(Math.max(0, new Date(end ?? Date.now()) - new Date(start)));

function outcome({ ended_at, error }) {
  if (error != null) return html`<code class="error">${error || "Failed without an error"}</code>`;
  return html`<${JobState} state=${ended_at ? "acked" : "in_flight"} />`;
}

const ATTEMPT_COLUMNS = [
  {
    title: "Outcome",
    kind: "text",
    cell: (attempt) => html`
      ${outcome(attempt)}
      <div class="narrow muted">${dateTime(attempt.started_at)} ${attempt.worker}</div>`,
  },
  { title: "Started", kind: "wide", cell: ({ started_at }) => dateTime(started_at) },
  { title: "Worker", kind: "name wide", cell: ({ worker }) => worker ?? NONE },
  { title: "Ran for", kind: "number", cell: ({ started_at, ended_at }) => between(started_at, ended_at) },
];

function factsOf(job) {
  const { queue, id, task, attempts, history = [], wait, replaced_by } = job;
  const instant = (at) => at != null && html`${dateTime(at)}<span class="muted line">${relative(at)}</span>`;
  const hasFirstAttempt = history.length > 0 && history.filter(({ error }) => error != null).length >= attempts;
  return [
    ["Id", String(id)],
    ["Task", task && html`<a href=${searchHref(queue, { task })}>${task}</a>`],
    ["Queue", html`<${Link} kind="queue" name=${queue} />`],
    ["Worker", job.worker ?? job.consumer],
    ["Progress", job.progress],
    ["Failed attempts", number(attempts)],
    ["Sent", instant(job.sent_at)],
    ["First started after", hasFirstAttempt && job.sent_at && between(job.sent_at, history[0].started_at)],
    ["Due", instant(job.due)],
    ["Ended", instant(job.ended_at)],
    ["If a dependency fails", wait && FAILURE_POLICIES[wait.on_failure]],
    ["Replaced by", replaced_by && html`<a href=${jobHref(queue, replaced_by)}>job ${replaced_by}</a>`],
  ];
}

function Arguments({ job }) {
  const { id, queue, payload, payload_base64, payload_bytes, payload_truncated } = job;
  const isHidden = !payload && !payload_base64;
  return html`
    <${Card} title="Arguments" description=${payload_truncated && !isHidden && `Only the start of ${size(payload_bytes)} is shown.`}>
      ${isHidden
        ? html`<${Forbidden} permission="consume queue:${queue}" />`
        : html`<div class="padded"><${Payload} key=${payload_truncated} what="Arguments" file="job-${id}" message=${job} /></div>`}
    <//>`;
}

function JobDetails({ job }) {
  const { id, state, error, attempts, history = [], wait, result, result_base64 } = job;
  const omitted = attempts - history.filter(({ error }) => error != null).length;
  return html`
    <div class="job stack">
      ${error && html`<div><${Failure} error=${error} /></div>`}
      ${state === "waiting" && wait?.failed > 0 && wait.on_failure === "wait" && html`
        <${Notice} tone="warning" title="${plural(wait.failed, "dependency has", "dependencies have")} failed.">
          Retry the failed jobs, and this one continues by itself. More workers would not help.
        <//>`}
      <${Card} title="Details"><${Facts} facts=${factsOf(job)} /><//>
      <${Graph} job=${job} />
      <div class="pair">
        ${job.payload_bytes > 0 && html`<${Arguments} job=${job} />`}
        ${(result ?? result_base64) != null && html`
          <${Card} title="Result">
            <div class="padded">
              <${Payload} what="Result" file="result-${id}" message=${{ payload: result, payload_base64: result_base64 }} />
            </div>
          <//>`}
      </div>
      ${history.length > 0 && html`
        <${Card} title="Attempts" description=${omitted > 0 && `${plural(omitted, "other attempt is", "other attempts are")} not kept.`}>
          <${Table} label="Attempts" columns=${ATTEMPT_COLUMNS} rows=${history} rowKey=${(row) => history.indexOf(row)} />
        <//>`}
    </div>`;
}

export function Job({ name: id }) {
  const resource = useResource(id, { read: (get) => findJobs(get, id), intervalMs: 1000 });
  const job = resource.data?.length === 1 ? resource.data[0] : undefined;
  const parent = job ? { title: `Jobs of ${job.queue}`, href: searchHref(job.queue) } : { title: "Jobs", href: href("jobs") };
  if (job && job.state !== "forgotten") {
    return html`
      <${PageHeader} title=${job.task ?? `${job.wait?.is_barrier ? "Barrier" : "Job"} ${job.id}`} parent=${parent}
        badges=${html`<${JobState} state=${job.state} />`}><${JobActions} job=${job} /><//>
      <${JobDetails} job=${job} />`;
  }
  const choices = (jobs) => html`
    <${Empty} icon="layers" title="Several queues have this job"
      action=${jobs.map(({ queue, id }) => html`<a href=${jobHref(queue, id)}>${queue}</a>`)} />`;
  const forgotten = () => html`
    <${Empty} icon="search" title="This queue knows nothing of job ${job.id}" action=${html`<a href=${href("jobs", job.id)}>Look in all queues</a>`}>
      It was deleted, was sent to another queue, or has ended. An ended job is known for as long as “Keep results for” says.
    <//>`;
  return html`
    <${PageHeader} title="Job ${id}" parent=${parent}><${JobLookup} /><//>
    <${Card}><${Loaded} resource=${resource}>${job ? forgotten : choices}<//><//>`;
}
