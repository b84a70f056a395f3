// Bulk actions: count the jobs that match a filter, ask, and change them in steps.
import { ensure, path, withQuery } from "../lib/api.js";
import { number, plural } from "../lib/format.js";
import { countJobs, sum } from "../lib/jobs.js";
import { html, store, useLayoutEffect, useState } from "../lib/preact.js";
import { Button, Notice } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { explain } from "../ui/form.js";
import { ACTIONS, JobState, TaskName } from "./jobs.js";

const GROUPS_SHOWN = 5;

function Counting({ url, onCounted }) {
  const [found, setFound] = useState(0);
  const [error, setError] = useState();
  useLayoutEffect(() => {
    let isOpen = true;
    const get = (url) => (isOpen ? ensure("GET", url) : Promise.reject(new Error("the dialog was closed")));
    const onPage = ({ total }) => setFound((found) => found + total);
    countJobs(get, url, { onPage }).then((count) => isOpen && onCounted(count), setError);
    return () => {
      isOpen = false;
    };
  }, []);
  if (error) return html`<${Notice} tone="bad" role="alert">${explain({ message: error.message })}<//>`;
  return html`<p>${plural(found, "job")} so far. Nothing changes before you confirm.</p>`;
}

function Progress({ progress, total }) {
  const { changed, skipped, isRunning } = progress.use();
  const done = Math.min(changed + skipped, total);
  if (!isRunning && done === 0) return null;
  return html`
    <div class="progress">
      <progress aria-label="Progress" value=${done} max=${total} />
      <span>${number(done)} of ${number(total)}</span>
      ${isRunning && html`<${Button} kind="small" onClick=${() => progress.set({ ...progress.get(), isRunning: false })}>Stop<//>`}
    </div>`;
}

function confirm(queue, action, { state, ...conditions }, { groups, start }) {
  const { verb, past, effect, danger } = ACTIONS[action];
  const total = sum(groups);
  if (total === 0) {
    const body = html`<p>No job that matches is in a state that allows it.</p>`;
    return ask({ title: `Nothing to ${verb.toLowerCase()}`, body, confirm: "Close" });
  }
  const filter = { ...conditions, states: state?.split(","), priority: conditions.priority && Number(conditions.priority) };
  // After an error, confirming again continues at the cursor.
  const progress = store({ changed: 0, skipped: 0, cursor: start });
  const update = (changes) => progress.set({ ...progress.get(), ...changes });
  const warnOfLeaving = (event) => event.preventDefault();
  async function run() {
    update({ isRunning: true });
    addEventListener("beforeunload", warnOfLeaving);
    try {
      while (progress.get().cursor && progress.get().isRunning) {
        const { changed, skipped, cursor } = progress.get();
        const step = await ensure("POST", path`queues/${queue}/job-actions`, { action, filter, cursor });
        update({ changed: changed + step.changed, skipped: skipped + step.skipped, cursor: step.next });
      }
    } finally {
      update({ isRunning: false });
      removeEventListener("beforeunload", warnOfLeaving);
    }
    const { changed, skipped, cursor } = progress.get();
    const left = `${plural(skipped, "job was", "jobs were")} skipped: the state has changed, the queue is full, a dependency has failed, or a cancelled job is no longer kept.`;
    if (changed === 0 && skipped > 0) throw new Error(left);
    const rest = cursor ? "Stopped before the rest." : changed + skipped < total && "The others no longer match.";
    return [`${past} ${plural(changed, "job")}.`, skipped > 0 && left, rest].filter(Boolean).join(" ");
  }
  const others = groups.slice(GROUPS_SHOWN);
  ask({
    title: `${verb} ${plural(total, "job")} of ${queue}?`,
    body: html`
      <ul class="breakdown">
        ${groups.slice(0, GROUPS_SHOWN).map(({ task, state, error, jobs }) => html`
          <li>
            <strong>${number(jobs)}</strong>
            <p><${TaskName} task=${task} /> <${JobState} state=${state} /><span class="muted line">${error}</span></p>
          </li>`)}
        ${others.length > 0 && html`<li><strong>${number(sum(others))}</strong><p class="muted">others</p></li>`}
      </ul>
      <p>${effect}</p>
      <p>Jobs that are sent or dead-lettered from now on are left alone.</p>
      <${Progress} progress=${progress} total=${total} />`,
    confirm: `${verb} ${plural(total, "job")}`,
    dismiss: danger ? "Keep the jobs" : undefined,
    danger,
    action: run,
  });
}

/** Starts one of the `ACTIONS` for the jobs of `queue` that match `filter`, which has the parameters of a search. */
export function changeMatching(queue, action, filter) {
  const url = withQuery(path`queues/${queue}/job-counts`, { ...filter, action });
  const body = html`<${Counting} url=${url} onCounted=${(count) => confirm(queue, action, filter, count)} />`;
  ask({ title: "Counting jobs", body, confirm: "Close" });
}
