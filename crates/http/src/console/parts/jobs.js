// One job of a queue, found by its id. `?job=` holds the id.
import { change, ensure, path, withQuery } from "../lib/api.js";
import { dateTime, label, number, plural, relative, size } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { href, route, setQuery } from "../lib/router.js";
import { Badge, Button, Card, Empty, Facts, Icon, Loaded } from "../ui/basics.js";
import { ask, perform } from "../ui/dialog.js";
import { Failure, Payload } from "./messages.js";

const STATE_TONES = { in_flight: "info", retrying: "warning", acked: "good", dead_lettered: "bad", expired: "warning" };
const INTERVAL_MS = 1000;

export const jobHref = (queue, job) => withQuery(href("queues", queue, "jobs"), { job });

/** Ends the wait of a job that is delayed or retrying. */
export function RunNow({ queue, job }) {
  const run = async () => {
    await ensure("POST", path`queues/${queue}/jobs/${job}/run`);
    return `Job ${job} no longer waits.`;
  };
  return html`<${Button} kind="small" icon="play" onClick=${() => perform(run)}>Run now<//>`;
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

function Job({ queue: { name, settings, dead_letter_queue }, job, mayManage }) {
  const { id, state, ended, attempts, error, progress, due, consumer, ended_at, result, result_base64 } = job;
  if (state === "forgotten") {
    return html`
      <${Empty} icon="search" title="This queue knows nothing of job ${id}">
        ${settings.result_ttl_ms == null
          ? "It may have ended. To see how jobs end, set “Keep results for” in the settings."
          : "Its record has expired, it was purged or dropped, or it was sent to another queue."}
      <//>`;
  }
  const instant = (at) => at != null && `${dateTime(at)}, ${relative(at)}`;
  const deadLetters = html`<a href=${href("queues", dead_letter_queue, "messages")}>${dead_letter_queue}</a>`;
  const facts = [
    ["State", html`<${Badge} tone=${STATE_TONES[state]}>${label(state)}<//>`],
    ["Progress", progress],
    ["Failed attempts", number(attempts)],
    ["Due", instant(due)],
    ["Consumer", consumer != null && String(consumer)],
    ["Ended", instant(ended_at)],
    ["Moved to", state === "dead_lettered" && deadLetters],
  ];
  return html`
    <div class="details">
      ${error && html`<${Failure} error=${error}><br />The last delivery that failed gave this error.<//>`}
      ${(result ?? result_base64) == null
        ? html`<p class="muted">${ended ? "It has no result." : "It has no result yet."}</p>`
        : html`<${Payload} what="Result" file="result-${id}" message=${{ payload: result, payload_base64: result_base64 }} />`}
      <div class="properties">
        <${Facts} facts=${facts} />
        ${mayManage && !ended && html`
          <div class="actions">
            ${due != null && html`<${RunNow} queue=${name} job=${id} />`}
            <${Button} kind="small danger" icon="x" onClick=${() => cancel(name, job)}>Cancel job<//>
          </div>`}
      </div>
    </div>`;
}

export function JobLookup({ queue, mayManage }) {
  const id = route.use().query.job ?? "";
  const isValid = /^\d{1,18}$/.test(id);
  const resource = useResource(isValid ? path`queues/${queue.name}/jobs/${id}` : null, { intervalMs: INTERVAL_MS });
  function submit(event) {
    event.preventDefault();
    setQuery({ job: event.target.elements.job.value.trim() });
  }
  const { results, result_bytes, settings } = queue;
  const kept =
    settings.result_ttl_ms == null
      ? "This queue keeps no results."
      : `This queue keeps the results of ${plural(results, "ended job")}, in ${size(result_bytes)}.`;
  return html`
    <div class="job">
      <${Card}>
        <form class="toolbar" onSubmit=${submit}>
          <div class="search">
            <${Icon} name="search" />
            <input key=${id} name="job" type="search" inputmode="numeric" aria-label="Job id" placeholder="Job id" defaultValue=${id} />
          </div>
          <${Button} type="submit">Show job<//>
          <span class="muted">${kept}</span>
        </form>
        ${isValid
          ? html`<${Loaded} resource=${resource}>${(job) => html`<${Job} key=${id} queue=${queue} job=${job} mayManage=${mayManage} />`}<//>`
          : html`
            <${Empty} title=${id ? `${id} is not a job id` : "Look up a job"}>
              A job's id is the number that its sender got in the publish ack. Its state, progress, error and result appear here.
            <//>`}
      <//>
    </div>`;
}
