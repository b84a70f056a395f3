// What the views of jobs share: their states, their links and the actions on them.
import { change, ensure, path, withQuery } from "../lib/api.js";
import { label, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { go, href } from "../lib/router.js";
import { useMay } from "../lib/session.js";
import { Badge, Button, Icon } from "../ui/basics.js";
import { ask, perform } from "../ui/dialog.js";

/** The states that a search accepts, in the order of a job's life. */
export const STATES = {
  waiting: { title: "Waiting", meaning: "It waits for the jobs that it depends on" },
  delayed: { title: "Delayed", meaning: "It is not due yet" },
  blocked: { title: "Blocked", meaning: "It waits for an earlier job with its key, or for its group's concurrency limit" },
  ready: { title: "Ready", meaning: "It waits for a worker" },
  in_flight: { title: "In flight", tone: "info", meaning: "A worker has it" },
  retrying: { title: "Retrying", tone: "warning", meaning: "It has failed or was postponed, and will run again" },
  acked: { title: "Acked", tone: "good", meaning: "It has succeeded" },
  dead_lettered: { title: "Dead-lettered", tone: "bad", meaning: "It has failed, and runs again only if you retry it" },
  cancelled: { title: "Cancelled" },
  expired: { title: "Expired", tone: "warning", meaning: "Its time to live has ended" },
};

/** What a waiting job can do when a dependency fails. */
export const FAILURE_POLICIES = { wait: "Wait until it is retried", fail: "Fail at once", run: "Run anyway" };

const UNLEASED = ["waiting", "delayed", "blocked", "ready", "retrying"];

/** The actions of the API, with the `states` that they change. */
export const ACTIONS = {
  retry: {
    verb: "Retry",
    all: "Retry all",
    past: "Retried",
    icon: "undo-2",
    states: ["retrying", "dead_lettered"],
    effect: "A dead-lettered job gets all its attempts again. A retrying job stops waiting.",
  },
  run_now: {
    verb: "Run",
    all: "Run all now",
    past: "Ended the wait of",
    icon: "play",
    states: ["delayed", "retrying"],
    effect: "A delayed or retrying job becomes ready at once.",
  },
  cancel: {
    verb: "Cancel",
    all: "Cancel all",
    past: "Cancelled",
    icon: "x",
    danger: true,
    states: [...UNLEASED, "in_flight"],
    effect: "It cannot be undone. A running job loses its lease, but may have done some of its work.",
  },
  delete: {
    verb: "Delete",
    all: "Delete all",
    past: "Deleted",
    icon: "trash",
    danger: true,
    states: [...UNLEASED, "dead_lettered"],
    effect: "It cannot be undone, and leaves no record. A deleted dependency counts as failed.",
  },
};

export const jobHref = (queue, job) => href("jobs", `${queue}:${job}`);

export const searchHref = (queue, filter = {}) => withQuery(href("queues", queue, "jobs"), filter);

/** The queue whose default dead-letter queue has this name, if it is such a name. */
export const originOf = (name) => (name.endsWith(".inbox.dlq") ? undefined : name.match(/^(.+)\.dlq$/s)?.[1]);

export function JobState({ state }) {
  const { title = label(state), tone, meaning } = STATES[state] ?? {};
  return html`<span title=${meaning}><${Badge} tone=${tone}>${title}<//></span>`;
}

export const TaskName = ({ task, wait }) => task ?? html`<span class="muted">${wait?.is_barrier ? "Barrier" : "No task"}</span>`;

/** Ends the wait of a job that is delayed or retrying. */
export function RunNow({ queue, job, kind = "small" }) {
  const run = async () => {
    await ensure("POST", path`queues/${queue}/jobs/${job}/run`);
    return `Job ${job} no longer waits.`;
  };
  return html`<${Button} kind=${kind} icon="play" onClick=${() => perform(run)}>Run now<//>`;
}

/** Asks before ending the wait of the `count` jobs that are retrying. */
export function runRetries(queue, count) {
  ask({
    title: "Retry now?",
    body: html`<p>This ends the wait of <strong>${plural(count, "job")}</strong> that failed or were postponed.</p>`,
    confirm: `Retry ${plural(count, "job")}`,
    async action() {
      const { readied } = await ensure("POST", path`queues/${queue}/retries/run`);
      return `${plural(readied, "job is", "jobs are")} ready.`;
    },
  });
}

function cancel(queue, { id, state }) {
  ask({
    title: `Cancel job ${id}?`,
    body: html`
      <p>This removes the job from ${queue}. It cannot be undone.</p>
      ${state === "in_flight" && html`<p>Its worker loses the lease, but may already have done some of the work.</p>`}`,
    confirm: "Cancel the job",
    danger: true,
    async action() {
      await change("POST", path`queues/${queue}/jobs/${id}/cancel`);
      return `Cancelled job ${id}.`;
    },
  });
}

async function changeOne({ queue, id }, action) {
  const { changed } = await change("POST", path`queues/${queue}/job-actions`, { action, jobs: [id] });
  if (changed === 0)
    throw new Error(`job ${id} was skipped: it has left the dead-letter queue, its queue is full, or a dependency has failed`);
  return `${ACTIONS[action].past} job ${id}.`;
}

export function JobActions({ job }) {
  const { queue, id, state, ended } = job;
  const remove = () =>
    ask({
      title: `Delete job ${id}?`,
      body: ACTIONS.delete.effect,
      confirm: "Delete the job",
      danger: true,
      async action() {
        const text = await changeOne(job, "delete");
        go("queues", queue, "jobs");
        return text;
      },
    });
  if (!useMay("manage", "queue", queue)) return null;
  return html`
    ${ACTIONS.run_now.states.includes(state) && html`<${RunNow} queue=${queue} job=${id} kind="" />`}
    ${!ended && html`<${Button} kind="danger" icon="x" onClick=${() => cancel(queue, job)}>Cancel job<//>`}
    ${state === "dead_lettered" && html`
      <${Button} kind="danger" icon="trash" onClick=${remove}>Delete job<//>
      <${Button} kind="primary" icon="undo-2" onClick=${() => perform(() => changeOne(job, "retry"))}>Retry job<//>`}`;
}

/** Opens a job by any of its ids. A number is looked up in `queue` if that is given, which works at every feature level. */
export function JobLookup({ queue }) {
  function submit(event) {
    event.preventDefault();
    const id = event.target.elements.job.value.trim();
    if (id) go("jobs", queue && /^\d{1,19}$/.test(id) ? `${queue}:${id}` : id);
  }
  return html`
    <form class="lookup" onSubmit=${submit}>
      <div class="search">
        <${Icon} name="search" />
        <input name="job" type="search" aria-label="Job id" placeholder="Job or Django result id" spellcheck=${false} autocapitalize="off" />
      </div>
      <${Button} type="submit">Show job<//>
    </form>`;
}
