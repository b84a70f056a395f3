// Shows where a publish would go, and why not elsewhere.
import { ensure } from "../lib/api.js";
import { plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { Notice } from "../ui/basics.js";

const place = ({ kind, name }) => (name ? `${kind} ${name}` : "the default exchange");

function Section({ title, items, note }) {
  if (items.length === 0) return null;
  return html`
    <h3>${title}</h3>
    <ul aria-label=${title}>
      ${items.map(({ subject, text, tone }) => html`<li>${subject}: <span class=${tone}>${text}</span></li>`)}
      ${note && html`<li class="muted">${note}</li>`}
    </ul>`;
}

/** Runs `request`, which is the body of `POST /v1/dry-run`, and returns the view of its result. */
export async function dryRun(request) {
  const { summary, rejection, unroutable, targets, more_targets, routes, misses } = await ensure("POST", "dry-run", request);
  const isStored = ({ outcome }) => outcome === "delivered" || outcome === "retained";
  const target = (it) => ({ subject: place(it.place), text: it.text, tone: isStored(it) ? "good" : "bad" });
  const route = (tone) => (it) => ({ subject: `${it.title} → ${place(it.to)}`, text: it.text, tone: it.status === "followed" ? "muted" : tone });
  const tone = rejection ? "bad" : unroutable || !targets.every(isStored) ? "warning" : "info";
  return html`
    <div class="dry-run" role="status" ref=${(element) => element?.scrollIntoView({ block: "nearest" })}>
      <${Notice} tone=${tone} title="Nothing was published.">${summary}<//>
      <${Section} title="Targets" items=${targets.map(target)} note=${more_targets > 0 && plural(more_targets, "further target")} />
      <${Section} title="Routes that match" items=${routes.map(route("bad"))} />
      <${Section} title="Nearest routes that do not match" items=${misses.map(route("muted"))} />
    </div>`;
}
