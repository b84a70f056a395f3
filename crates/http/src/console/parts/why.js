// Why messages wait. The server writes the steps and the advice; the console adds links, and buttons for the advised commands.
import { path, request } from "../lib/api.js";
import { parseCommand } from "../lib/command.js";
import { dateTime, durations, number } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { href } from "../lib/router.js";
import { useMay } from "../lib/session.js";
import { Button, Card, CopyButton, Icon, Loaded, Prose } from "../ui/basics.js";
import { perform } from "../ui/dialog.js";
import { disconnect } from "./consumers.js";
import { pauseJobs, resumeJobs, setQueuePaused, setTimeoutOf } from "./controls.js";
import { REASONS, jobHref, requeue, retry, runNow, searchHref } from "./jobs.js";
import { Message } from "./problems.js";

const INSTANT = /(?<=until )\d{4}-\d\d-\d\dT[\d:.]+Z/;

/** How the console does what a command does, as `{ queue, text, run }` or `{ text, link }`. `steps` are those of its wait. */
function remedy(command, steps) {
  const { words, flags } = parseCommand(command);
  const [, noun, verb, queue, id] = words;
  const kind = ["task", "group"].find((kind) => flags[kind] != null);
  const target = kind && { [kind]: flags[kind] };
  const withJob = (action) => () => perform(async () => action(await request("GET", path`queues/${queue}/jobs/${id}`)));
  const forJob = (text, run) => /^\d+$/.test(id) && { queue, text, run };
  switch (`${noun} ${verb}`) {
    case "job requeue":
      return forJob("Requeue job", withJob(requeue));
    case "job retry":
      return forJob("Retry job", withJob(retry));
    case "job run-now":
      return forJob("Run now", () => runNow(queue, id));
    case "queue pause":
      return target && { queue, text: `Pause ${kind}`, run: () => pauseJobs(queue, target) };
    case "queue resume":
      return { queue, text: `Resume ${kind ?? "queue"}`, run: () => (target ? resumeJobs(queue, target) : setQueuePaused(queue, false)) };
    case "queue set":
      return flags["job-timeout"]
        ? { queue, text: "Set timeout", run: () => setTimeoutOf(queue, durations.parse(flags["job-timeout"]) || null) }
        : { text: "Open settings", link: href("queues", queue, "settings") };
    case "worker list":
      return { text: "Show workers", link: href("workers") };
    case "worker disconnect": {
      const step = steps.find(({ consumer }) => String(consumer?.id) === words[3]);
      return step && { queue: step.queue, text: "Disconnect", run: () => disconnect(step.queue, step.consumer) };
    }
    default:
      return undefined;
  }
}

const Remedy = ({ queue, text, run }) => useMay("manage", "queue", queue) && html`<${Button} kind="small" onClick=${run}>${text}<//>`;

function Advice({ text, command, steps }) {
  const button = command && remedy(command, steps);
  return html`
    <li>
      <p><span><${Message} text=${text} /></span>${command && html`<code>${command}</code>`}</p>
      <div class="actions">
        ${button?.link && html`<a class="button small" href=${button.link}>${button.text}</a>`}
        ${button?.run && html`<${Remedy} ...${button} />`}
        ${command && html`<${CopyButton} text=${command} label="Copy the command" />`}
      </div>
    </li>`;
}

/** A step's text, in which the id of its job is a link unless that is `currentJob`. Its time is in the browser's zone. */
function Step({ step, currentJob, hasLinks }) {
  const { queue, job, task, due } = step;
  const text = due == null ? step.text : step.text.replace(INSTANT, () => dateTime(due));
  if (!hasLinks || job == null || job === currentJob) return html`<${Message} text=${text} names=${[task]} />`;
  const link = (text) => html`<a href=${jobHref(queue, job)}>${text}</a>`;
  const at = text.search(new RegExp(`\\b${job}\\b`));
  if (at < 0) return html`<${Message} text=${text} names=${[task]} /> (${link(`job ${job}`)})`;
  return html`<${Message} text=${text.slice(0, at)} names=${[task]} />${link(job)}<${Prose} text=${text.slice(at + String(job).length)} />`;
}

/** One cause: its chain from the first step to the root, and the advice for that root. */
function Chain({ wait: { steps, advice }, ...links }) {
  return html`
    <ol class="chain">
      ${steps.map((step, index) => html`
        <li>${index > 0 && html`<${Icon} name="corner-down-right" />`}<p><${Step} step=${step} ...${links} /></p></li>`)}
    </ol>
    ${advice.length > 0 && html`
      <ul class="advice" aria-label="What helps">
        ${advice.map((advice) => html`<${Advice} key=${advice.command ?? advice.text} ...${advice} steps=${steps} />`)}
      </ul>`}`;
}

/** Groups the waits by reason. Several causes often have one root, whose advice is kept only for the first. */
function byReason(waits) {
  const seen = new Set();
  const isNew = ({ text, command }) => !seen.has(command ?? text) && seen.add(command ?? text);
  const reasons = [...new Set(waits.map(({ reason }) => reason))];
  return reasons.map((reason) => {
    const own = waits.filter((wait) => wait.reason === reason).map((wait) => ({ ...wait, advice: wait.advice.filter(isNew) }));
    return { reason, waits: own, messages: own.reduce((total, { messages }) => total + messages, 0) };
  });
}

/** The counts by reason at `url`. With `queue`, the steps link to its jobs, and with `isListed` each count links to its list. */
export function WhyMessagesWait({ url, queue, isListed }) {
  const resource = useResource(url);
  const { waits = [], is_estimate } = resource.data ?? {};
  // The state `in_flight` includes the prefetched jobs, which have a reason, so its list would be longer than the count.
  const hasPrefetched = waits.some(({ steps }) => steps[0].cause === "prefetched");
  function row({ reason, messages, waits }) {
    const filter = reason ? { reason } : !hasPrefetched && { state: "in_flight" };
    const count = html`<strong>${number(messages)}</strong> ${reason ? REASONS[reason] : "Running"}`;
    return html`
      <li key=${reason}>
        ${isListed && filter ? html`<a class="reason" href=${searchHref(queue, filter)}>${count}</a>` : html`<span class="reason">${count}</span>`}
        <div>${waits.map((wait) => html`<${Chain} key=${wait.steps[0].cause} wait=${wait} hasLinks=${Boolean(queue)} />`)}</div>
      </li>`;
  }
  const rows = waits.length > 0 ? byReason(waits).map(row) : html`<li class="muted">No message waits.</li>`;
  return html`
    <${Card} title="Why messages wait" description=${is_estimate && "There are too many to examine them all, so the split is an estimate."}>
      <${Loaded} resource=${resource}>${() => html`<ul class="why">${rows}</ul>`}<//>
    <//>`;
}

export function WhyJobWaits({ job: { queue, id } }) {
  const [wait] = useResource(path`queues/${queue}/jobs/${id}/why`).data?.waits ?? [];
  return wait && html`
    <${Card} title=${wait.reason ? "Why it waits" : "What it is doing"}>
      <div class="padded"><${Chain} wait=${wait} currentJob=${id} hasLinks /></div>
    <//>`;
}
