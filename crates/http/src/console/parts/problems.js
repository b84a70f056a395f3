// The server's list of problems. The console only shows it, and finds no problems of its own.
import { ensure, path, withQuery } from "../lib/api.js";
import { duration, label } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { href } from "../lib/router.js";
import { identity, useMay } from "../lib/session.js";
import { Button, Icon, Prose, TONE_ICONS } from "../ui/basics.js";
import { ask, perform } from "../ui/dialog.js";
import { originOf } from "./jobs.js";

const INTERVAL_MS = 3000;
const MUTE_MS = 8 * 3_600_000;
/** The codes of the problems that the errors of a queue's jobs explain. */
const FAILURE_CODES = ["dead_letters", "dead_letters_high", "jobs_failing"];
/** The problems that are muted together with another, under its code. */
const MUTED_AS = { subscriber_filling: "queue_full", when_full_unstated: "messages_skipped" };

export const SEVERITY_TONES = { critical: "bad", warning: "warning", info: "info" };

/** Returns a function that gives the problems of a queue in the current namespace, the worst first. */
export function useQueueProblems() {
  const problems = useResource("status/namespace", { intervalMs: INTERVAL_MS }).data?.problems ?? [];
  return (name) => problems.filter(({ queue }) => queue === name);
}

export const problemTone = ({ severity, muted }) => (muted ? "" : SEVERITY_TONES[severity]);

const isElsewhere = ({ namespace }) => namespace != null && namespace !== identity().namespace;

/** The options of a request in the problem's namespace. */
const inNamespace = (problem) => (isElsewhere(problem) ? { headers: { "Restante-Namespace": encodeURIComponent(problem.namespace) } } : {});

/** The link to a queue in the problem's namespace, if the user can go there. */
function queueHref(problem, ...segments) {
  if (!isElsewhere(problem)) return href("queues", ...segments);
  return identity().administers_cluster && `./?namespace=${encodeURIComponent(problem.namespace)}${href("queues", ...segments)}`;
}

const mutesUrl = ({ queue, code }, duration_ms) =>
  withQuery(path`queues/${queue}/mutes`, { problem: MUTED_AS[code] ?? code, duration_ms });

function mute(problem) {
  const what = `“${label(problem.code)}” in ${problem.queue}`;
  ask({
    title: `Mute ${what}?`,
    body: "The problem stays in the list, but no longer affects the health or raises an alert. No job is changed.",
    fields: [{ name: "duration_ms", label: "Duration", type: "duration", unset: "Until it is unmuted" }],
    initial: { duration_ms: MUTE_MS },
    confirm: "Mute the problem",
    async action({ duration_ms }) {
      await ensure("PUT", mutesUrl(problem, duration_ms), undefined, inNamespace(problem));
      return `Muted ${what}${duration_ms ? ` for ${duration(duration_ms)}` : ""}.`;
    },
  });
}

/** Mutes or unmutes `problem`, which needs only `queue`, `code` and `muted`. */
export function MuteButton({ problem }) {
  const unmute = async () => {
    await ensure("DELETE", mutesUrl(problem), undefined, inNamespace(problem));
    return `Unmuted “${label(problem.code)}” in ${problem.queue}.`;
  };
  return problem.muted
    ? html`<${Button} kind="small" icon="bell" onClick=${() => perform(unmute)}>Unmute<//>`
    : html`<${Button} kind="small" icon="bell-off" onClick=${() => mute(problem)}>Mute<//>`;
}

/** The link to the page that explains a queue's problem, unless that is the tab `currentTab`, and the button that mutes it. */
function QueueActions({ problem, currentTab }) {
  const { queue, code } = problem;
  const mayManage = useMay("manage", "queue", queue);
  if (!queueHref(problem, queue)) return null;
  const [text, target, tab] = FAILURE_CODES.includes(code)
    ? ["Show failures", originOf(queue) ?? queue, "failures"]
    : ["Show why", queue, "activity"];
  return html`
    <div class="actions">
      ${tab !== currentTab && html`<a class="button small" href=${queueHref(problem, target, tab)}>${text}</a>`}
      ${mayManage && html`<${MuteButton} problem=${problem} />`}
    </div>`;
}

/** Capitalizes a message of the cluster, unless it starts with one of the `names`. */
export function Message({ text, names = [] }) {
  const startsWithName = names.some((name) => name && text.startsWith(name) && !/\w/.test(text.charAt(name.length)));
  return html`<${Prose} text=${startsWithName ? text : text.charAt(0).toUpperCase() + text.slice(1)} />`;
}

/** A problem's message, in which the name of its queue is a link. */
function LinkedMessage({ problem }) {
  const { message, queue } = problem;
  const at = message.indexOf(`queue ${queue}`) + "queue ".length;
  const link = queueHref(problem, queue);
  if (at < "queue ".length || !link) return html`<${Message} text=${message} />`;
  return html`<${Message} text=${message.slice(0, at)} /><a href=${link}>${queue}</a><${Prose} text=${message.slice(at + queue.length)} />`;
}

/**
 * One problem in a list. `servers` are the names that its message may start with. On the page of its queue, whose tab is `currentTab`,
 * it leaves the advice to the explanation.
 */
export function ProblemItem({ problem, servers, currentTab }) {
  const { severity, muted, message, action, namespace, queue } = problem;
  const hasQueue = queue != null && Boolean(identity());
  const advice = html`<p class="muted"><${Prose} text=${action} /></p>`;
  return html`
    <li class=${problemTone(problem)}>
      <${Icon} name=${muted ? "bell-off" : TONE_ICONS[SEVERITY_TONES[severity]]} />
      <div class="text">
        <strong class=${muted ? "muted" : ""}>
          ${muted && "Muted: "}
          ${hasQueue && !currentTab
            ? html`<${LinkedMessage} problem=${problem} />`
            : html`<${Message} text=${message} names=${namespace == null ? servers : []} />`}
        </strong>
        ${!currentTab && !muted && (hasQueue ? html`<details><summary>What to do</summary>${advice}</details>` : advice)}
      </div>
      ${hasQueue && html`<${QueueActions} problem=${problem} currentTab=${currentTab} />`}
    </li>`;
}
