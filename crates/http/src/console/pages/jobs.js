// The search and the failed jobs of all queues, and the page of one job.
import { path } from "../lib/api.js";
import { NONE, dateTime, duration, number, plural, relative, size } from "../lib/format.js";
import { findJobs } from "../lib/jobs.js";
import { parseStep } from "../lib/payload.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { href } from "../lib/router.js";
import { useMay } from "../lib/session.js";
import { delayedOf } from "../parts/backlog.js";
import { pauseJobs, resumeJobs } from "../parts/controls.js";
import { Link } from "../parts/detail.js";
import { Graph } from "../parts/graph.js";
import {
  ACTIONS,
  FAILURE_POLICIES,
  JobLookup,
  JobState,
  REASONS,
  RunNow,
  affectedJobs,
  cancel,
  jobHref,
  originOf,
  remove,
  requeue,
  retry,
  searchHref,
} from "../parts/jobs.js";
import { Failure, Payload } from "../parts/messages.js";
import { AllJobs, useFilter } from "../parts/search.js";
import { Failures } from "../parts/tasks.js";
import { WhyJobWaits } from "../parts/why.js";
import { Badge, Button, Card, Empty, Facts, Forbidden, Loaded, Notice, PageHeader, Value } from "../ui/basics.js";
import { Table } from "../ui/table.js";

/** Number of queues that are listed, and of those whose failures are counted. */
const QUEUES_LISTED = 50;
const QUEUES_COUNTED = 5;

function countColumn(title, kind, state, countOf = ({ stats }) => stats[state]) {
  function cell(queue) {
    const value = html`<${Value} of=${countOf(queue)} format=${number} />`;
    // A chosen dead-letter queue may hold the messages of other queues too, which only its own list has.
    const isShared = state === "dead_lettered" && originOf(queue.dead_letter_queue) !== queue.name;
    const list = isShared ? href("queues", queue.dead_letter_queue, "messages") : searchHref(queue.name, { state });
    return countOf(queue) > 0 ? html`<a href=${list}>${value}</a>` : value;
  }
  return { title, kind: `number ${kind}`, cell };
}

const QUEUE_COLUMNS = [
  { title: "Queue", kind: "name", cell: ({ name }) => html`<a href=${searchHref(name)}>${name}</a>` },
  countColumn("Waiting", "wide", "waiting", ({ waiting = 0 }) => waiting),
  countColumn("Delayed", "widest", "delayed", delayedOf),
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
  return mayConsume && html`<${Failures} queue=${name} title="Failures in ${name}" mayManage=${mayManage} />`;
}

export function Jobs() {
  const resource = useResource("queues", { read: readQueues });
  const filter = useFilter();
  const failing = (Object.keys(filter).length === 0 && resource.data?.filter(failedIn).slice(0, QUEUES_COUNTED)) || [];
  return html`
    <${PageHeader} title="Jobs"><${JobLookup} /><//>
    <${AllJobs} filter=${filter} />
    ${failing.map(({ name }) => html`<${QueueFailures} key=${name} name=${name} />`)}
    <${Card} title="Jobs by queue" description="Choose a queue to list and change its jobs." actions=${html`<a href=${href("queues")}>All queues</a>`}>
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
  const { queue, id, attempts, history = [], wait, replaced_by } = job;
  const instant = (at) => at != null && html`${dateTime(at)}<span class="muted line">${relative(at)}</span>`;
  const hasFirstAttempt = history.length > 0 && history.filter(({ error }) => error != null).length >= attempts;
  const filterBy = (name, text = job[name]) =>
    job[name] != null && html`<a href=${searchHref(queue, { [name]: job[name] })} title="Show all such jobs">${text}</a>`;
  return [
    ["Id", String(id)],
    ["Task", filterBy("task")],
    ["Queue", html`<${Link} kind="queue" name=${queue} />`],
    ["Group", filterBy("group")],
    ["Ordering key", filterBy("key")],
    ["Priority", filterBy("priority")],
    ["Unique key hash", filterBy("unique_key")],
    ["Reason for waiting", filterBy("reason", REASONS[job.reason])],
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
  const step = parseStep(payload);
  const description = step?.input
    ? `The worker adds the argument “${step.input.name}”: ${step.input.source}.`
    : payload_truncated && !isHidden && `Only the start of ${size(payload_bytes)} is shown.`;
  return html`
    <${Card} title="Arguments" description=${description}>
      ${isHidden
        ? html`<${Forbidden} permission="consume queue:${queue}" />`
        : html`<div class="padded"><${Payload} key=${payload_truncated} what="Arguments" file="job-${id}" message=${step ? { payload: step.arguments } : job} /></div>`}
    <//>`;
}

function Cancelled({ job }) {
  const { retry_until: until, affected, replaced_by } = job;
  if (replaced_by) return null;
  if (!until) return html`<${Notice} title="This job cannot be retried.">Its queue does not keep it any more.<//>`;
  return html`
    <${Notice} title="This job can be retried until ${dateTime(until)}.">
      That is ${relative(until)}.${affected > 0 && ` A retry also brings back ${affectedJobs(job)}.`}
    <//>`;
}

function JobActions({ job }) {
  const { queue, id, state, ended, cause, retry_until } = job;
  const mayManage = useMay("manage", "queue", queue);
  const { data, error } = useResource(mayManage ? path`queues/${queue}` : null);
  const { pauses = [], settings } = data ?? {};
  function pauseButton(kind) {
    const target = { [kind]: job[kind] };
    return pauses.some((pause) => pause[kind] === job[kind])
      ? html`<${Button} icon="play" onClick=${() => resumeJobs(queue, target)}>Resume ${kind}<//>`
      : html`<${Button} icon="pause" onClick=${() => pauseJobs(queue, target)}>Pause ${kind}<//>`;
  }
  return mayManage && Boolean(data ?? error) && html`
    ${!ended && ["task", "group"].filter((kind) => job[kind] != null).map(pauseButton)}
    ${ACTIONS.run_now.states.includes(state) && html`<${RunNow} queue=${queue} job=${id} kind="" />`}
    ${!ended && html`<${Button} kind="danger" icon="x" onClick=${() => cancel(job, settings)}>Cancel job<//>`}
    ${state === "in_flight" && cause !== "stopping" && html`<${Button} icon="undo-2" onClick=${() => requeue(job)}>Requeue job<//>`}
    ${(state === "dead_lettered" || retry_until) && html`
      <${Button} kind="danger" icon="trash" onClick=${() => remove(job)}>Delete job<//>
      <${Button} kind="primary" icon="undo-2" onClick=${() => retry(job)}>Retry job<//>`}`;
}

function JobDetails({ job }) {
  const { id, state, error, attempts, history = [], result, result_base64 } = job;
  const omitted = attempts - history.filter(({ error }) => error != null).length;
  return html`
    <div class="job stack">
      ${error && html`<div><${Failure} error=${error} /></div>`}
      ${state === "cancelled" && html`<${Cancelled} job=${job} />`}
      ${!job.ended && html`<${WhyJobWaits} job=${job} />`}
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
        badges=${html`<${JobState} state=${job.state} />${job.cause === "stopping" && html`<${Badge} tone="warning">Stopping<//>`}`}><${JobActions} job=${job} /><//>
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
