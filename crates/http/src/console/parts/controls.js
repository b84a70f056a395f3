// What the person on call can do to a queue without destroying work: pause some of its jobs, and give them a timeout.
import { ensure, path, withQuery } from "../lib/api.js";
import { age, duration, label, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { Button, Card } from "../ui/basics.js";
import { ask, perform } from "../ui/dialog.js";
import { Table } from "../ui/table.js";
import { MuteButton } from "./problems.js";

export const TIMEOUT_FIELD = { name: "job_timeout_ms", label: "Job timeout", type: "duration", unset: "No limit", half: true };

/** A target is `{ task }` or `{ group }`, as in the API. This returns a text such as "group acme". */
export const targetName = (target) => Object.entries(target)[0].join(" ");

const pausesUrl = (queue, target) => withQuery(path`queues/${queue}/pauses`, target);

const PAUSE_EFFECT = "The queue still accepts these jobs, but starts none until you resume them. Running jobs continue, and so do all others.";

async function pause(queue, target) {
  await ensure("PUT", pausesUrl(queue, target));
  return `Paused the ${targetName(target)}.`;
}

/** Asks before pausing the jobs of `target`. */
export function pauseJobs(queue, target) {
  ask({
    title: `Pause the ${targetName(target)} in ${queue}?`,
    body: html`<p>${PAUSE_EFFECT}</p><p>A later job with the same ordering key waits too.</p>`,
    confirm: `Pause the ${Object.keys(target)[0]}`,
    action: () => pause(queue, target),
  });
}

/** Asks which task or group to pause. */
export function pauseSome(queue) {
  ask({
    title: `Pause a task or a group in ${queue}`,
    body: PAUSE_EFFECT,
    fields: [
      { name: "kind", label: "Pause a", type: "select", options: { group: "Group", task: "Task" }, half: true },
      { name: "name", label: "Name", required: true, half: true },
    ],
    initial: { kind: "group" },
    confirm: "Pause these jobs",
    action: ({ kind, name }) => pause(queue, { [kind]: name }),
  });
}

export const resumeJobs = (queue, target) =>
  perform(async () => {
    await ensure("DELETE", pausesUrl(queue, target));
    return `Resumed the ${targetName(target)}.`;
  });

export const setQueuePaused = (queue, paused) =>
  perform(async () => {
    await ensure("PATCH", path`queues/${queue}`, { paused });
    return `${paused ? "Paused" : "Resumed"} ${queue}.`;
  });

/** Asks for a queue's timeout, and suggests `suggestedMs`. */
export function setTimeoutOf(queue, suggestedMs) {
  ask({
    title: `Set the job timeout of ${queue}`,
    body: html`
      <p>An attempt that runs for longer fails, and its worker is told to stop it. The job is then retried, or dead-lettered after its last attempt.</p>
      <p>This also ends the running attempts that are already older.</p>`,
    fields: [{ ...TIMEOUT_FIELD, half: false, required: true }],
    initial: { job_timeout_ms: suggestedMs },
    confirm: "Set the timeout",
    async action(settings) {
      await ensure("PATCH", path`queues/${queue}`, settings);
      return `Jobs of ${queue} time out after ${duration(settings.job_timeout_ms)}.`;
    },
  });
}

/** The paused tasks and groups of a queue, and its muted problems. Renders nothing if there are none. */
export function PausesAndMutes({ queue: { name, pauses = [], paused_jobs, mutes = [] }, mayManage }) {
  const rows = [
    ...pauses.map((target) => ({
      what: `The ${targetName(target)} is paused`,
      until: "Until it is resumed",
      button: html`<${Button} kind="small" icon="play" label="Resume the ${targetName(target)}" onClick=${() => resumeJobs(name, target)}>Resume<//>`,
    })),
    ...mutes.map(({ problem, remaining_ms }) => ({
      what: `“${label(problem)}” is muted`,
      until: remaining_ms == null ? "Until it is unmuted" : `For another ${age(remaining_ms)}`,
      button: html`<${MuteButton} problem=${{ queue: name, code: problem, muted: true }} />`,
    })),
  ];
  const columns = [
    { title: "What", kind: "name", cell: ({ what }) => what },
    { title: "How long", kind: "wide", cell: ({ until }) => html`<span class="muted">${until}</span>` },
    ...(mayManage ? [{ kind: "buttons", cell: ({ button }) => button }] : []),
  ];
  return rows.length > 0 && html`
    <${Card} title="Pauses and mutes" description=${pauses.length > 0 && `The pauses block ${plural(paused_jobs, "job")}.`}>
      <${Table} label="Pauses and mutes" columns=${columns} rows=${rows} rowKey=${({ what }) => what} />
    <//>`;
}
