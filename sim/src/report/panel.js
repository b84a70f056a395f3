// The side panel: run summary, selection details and plan.

/** Creates an element. String children become text nodes, never markup. */
function make(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (key === "onclick") element.addEventListener("click", value);
    else if (key === "style") element.style.cssText = value;
    else element.setAttribute(key, value);
  }
  element.append(...children.filter((child) => child !== null && child !== undefined));
  return element;
}

const pane = (name) => document.getElementById(`${name}-pane`);
const own = (lane) => (lane < 0 ? "" : `--own: ${run.lanes[lane][1] ? `var(--server${lane % 7})` : "var(--client)"}`);

function showTab(name) {
  for (const tab of document.querySelectorAll('[role="tab"]')) {
    const chosen = tab.id === `tab-${name}`;
    tab.setAttribute("aria-selected", String(chosen));
    tab.tabIndex = chosen ? 0 : -1;
    document.getElementById(tab.getAttribute("aria-controls")).hidden = !chosen;
  }
}

/** A list of events; clicking one selects it in the diagram. */
function listOf(indexes, most) {
  const list = make("ol", { class: "list" });
  for (const n of indexes.slice(0, most)) {
    const lane = moments.lane[n];
    const name = run.kinds[moments.kind[n]];
    const text = run.texts[moments.text[n]];
    const label = name.startsWith("fault") ? `${name}: ${text}` : text;
    list.append(
      make(
        "li",
        {},
        make(
          "button",
          { type: "button", onclick: () => pick({ moment: n }, true) },
          make("time", {}, seconds(moments.at[n])),
          make("b", { style: own(lane) }, laneName(lane)),
          make("span", {}, label),
        ),
      ),
    );
  }
  if (indexes.length > most) list.append(make("li", { class: "quiet" }, `and ${indexes.length - most} more`));
  return list;
}

function facts(rows) {
  const list = make("dl", { class: "facts" });
  for (const [name, value] of rows) if (value !== null) list.append(make("dt", {}, name), make("dd", {}, value));
  return list;
}

function fillRun() {
  const target = pane("run");
  target.replaceChildren();
  const focus = run.focuses[view.focus];
  if (focus) {
    target.append(make("div", { class: "card" }, make("h2", {}, `At ${seconds(focus.at)} s`), facts(focus.facts)));
    target.append(make("h3", {}, "History"), listOf(focus.events, 250));
    if (focus.sends.length) {
      target.append(make("div", { class: "row" }, ...focus.sends.slice(0, 4).map(followButton)));
    }
  }
  const keyEvents = [];
  // Omit the initial start of each host.
  const isKeyEvent = (n) => KEY_EVENTS.has(moments.kind[n]) && !(moments.kind[n] === KIND.start && moments.at[n] === 0);
  for (let n = 0; n < moments.count; n++) if (isKeyEvent(n)) keyEvents.push(n);
  target.append(make("h3", {}, "Key events"), listOf(keyEvents, 250));
  target.append(make("h3", {}, "Legend"), legend());
  target.append(make("h3", {}, "Replay"), command());
  target.append(
    facts([
      ["Trace", run.hash],
      ["Events", run.events.toLocaleString("en")],
      ["Messages", messages.count.toLocaleString("en")],
      ["Simulated", `${seconds(run.end)} s`],
      ["Omitted", run.left_out.length ? run.left_out.join("; ") : "nothing"],
    ]),
  );
}

function command() {
  const button = make(
    "button",
    {
      type: "button",
      class: "small",
      onclick: async () => {
        try {
          await navigator.clipboard.writeText(run.command);
          button.textContent = "Copied";
        } catch {
          getSelection().selectAllChildren(text);
          button.textContent = "Selected";
        }
      },
    },
    "Copy",
  );
  const text = make("pre", { class: "wrap" }, run.command);
  return make("div", { class: "command" }, text, button);
}

function legend() {
  const sign = (inner, text) => {
    const box = make("span", {});
    // `innerHTML` is safe here: `inner` is always one of the constants below.
    box.innerHTML = `<svg viewBox="0 0 34 16" aria-hidden="true">${inner}</svg>`;
    return [box.firstChild, make("span", {}, text)];
  };
  const client = 'fill="var(--client)" stroke="var(--client)"';
  const arrow =
    '<path d="M2 3 L28 13" stroke="var(--server0)" fill="none"/><path d="M30 14 l-7 0 l3 -5z" fill="var(--server0)"/>';
  return make(
    "div",
    { class: "legend" },
    ...sign(arrow, "a message, in its sender's colour"),
    ...sign(
      '<path d="M2 3 L18 9" stroke="var(--server0)"/><path d="M15 6 l7 7 m-7 0 l7 -7" stroke="var(--fault)" stroke-width="1.6"/>',
      "a lost message",
    ),
    ...sign('<rect x="0" y="4" width="34" height="8" fill="var(--server0)"/>', "leader; thin: follower"),
    ...sign(
      '<path d="M17 1 l7 7 l-7 7 l-7 -7z" fill="var(--server0)"/>',
      "elected; hollow: election started",
    ),
    ...sign(
      `<path d="M5 12 l4 -8 l4 8z" fill="none" stroke="var(--client)"/><path d="M20 12 l4 -8 l4 8z" ${client}/>`,
      "send; filled: publish ack",
    ),
    ...sign(
      `<path d="M5 4 l4 8 l4 -8z" ${client}/><path d="M24 3 v10" ${client} stroke-width="1.6"/>`,
      "delivery; ack",
    ),
    ...sign(
      `<circle cx="9" cy="8" r="3.4" ${client}/><circle cx="24" cy="8" r="3.4" fill="none" stroke="var(--client)"/>`,
      "consumer attach or detach; hollow: other call",
    ),
    ...sign(
      '<rect width="34" height="16" fill="var(--fault)" opacity=".16"/><path d="M.5 0 v16" stroke="var(--fault)"/>',
      "injected fault",
    ),
    ...sign(
      '<path d="M1 8 h32" stroke="var(--soft)" stroke-dasharray="1 4"/>',
      "down; dashes: paused",
    ),
    ...(run.focuses.length
      ? sign(
          '<circle cx="17" cy="8" r="6.5" fill="none" stroke="var(--danger)" stroke-width="2"/>',
          "involved in the violation",
        )
      : []),
  );
}

function followButton(send) {
  return make(
    "button",
    { type: "button", class: "small", onclick: () => follow(run.sends[send]) },
    `Follow ${run.sends[send]}`,
  );
}

/** Describes the faults that affected `lanes` between `from` and `to`. */
function faultsDuring(from, to, lanes) {
  const on = run.faults.filter(
    ([began, ended, , , of]) => began <= to && ended >= from && of.some((lane) => lanes.includes(lane)),
  );
  return on.length ? on.map((fault) => fault[3]).join("; ") : null;
}

let shownFor = 0;

async function fillPicked() {
  const target = pane("picked");
  const turn = ++shownFor;
  if (!view.picked) {
    target.replaceChildren(
      make(
        "p",
        { class: "quiet" },
        "Click a message or marker to see its details and trace lines. Follow a send to see its whole path.",
      ),
    );
    return;
  }
  const ordinals = [];
  if (view.picked.message !== undefined) {
    const n = view.picked.message;
    const from = messages.from[n];
    const to = messages.to[n];
    const sent = messages.sent[n],
      took = messages.took[n];
    const readAt =
      took >= 0 ? `${seconds(sent + took)} s, after ${span(took)}` : took === -1 ? "never" : "in flight when the run ended";
    target.replaceChildren(
      make("h2", {}, run.texts[messages.text[n]]),
      facts([
        ["From", laneName(from)],
        ["To", laneName(to)],
        ["Sent", `${seconds(sent)} s`],
        ["Read", readAt],
        ["Kind", run.categories[messages.category[n]]],
        ["Length", `${messages.bytes[n]} bytes, at ${messages.offset[n]}`],
        ["Connection", run.texts[messages.wire[n]]],
        ["Active faults", faultsDuring(sent, endOf(n), [from, to])],
      ]),
    );
    if (messages.sends[n].length) {
      target.append(make("div", { class: "row" }, ...messages.sends[n].slice(0, 8).map(followButton)));
    }
    ordinals.push(["Written", messages.written[n]]);
    if (took >= 0) ordinals.push(["Read", messages.written[n] + messages.read[n]]);
  } else {
    const n = view.picked.moment;
    const lane = moments.lane[n];
    target.replaceChildren(
      make("h2", {}, `${laneName(lane)} ${run.texts[moments.text[n]]}`),
      facts([
        ["Time", `${seconds(moments.at[n])} s`],
        ["Kind", run.kinds[moments.kind[n]]],
        ["Active faults", lane < 0 ? null : faultsDuring(moments.at[n], moments.at[n], [lane])],
      ]),
    );
    if (moments.send[n] >= 0) target.append(make("div", { class: "row" }, followButton(moments.send[n])));
    ordinals.push(["Event", moments.ordinal[n]]);
  }
  for (const [name, ordinal] of ordinals) {
    const lines = make("pre", { class: "wrap" });
    target.append(make("h3", {}, `${name}, in the trace`), lines);
    // Reserve space, so that the layout does not shift when the lines load.
    lines.style.minHeight = "calc(7 * 1.55em + 18px)";
    try {
      for (const [nth, text] of await traceLines(ordinal - 2, ordinal + 2)) {
        if (turn !== shownFor) return;
        // Collapse the trace file's column padding to fit the panel.
        const narrow = text.trim().replace(/ +/g, " ");
        lines.append(make("span", {}, nth === ordinal ? make("mark", {}, narrow) : narrow));
      }
      if (!lines.firstChild) lines.textContent = "these lines are not in the report";
    } catch (error) {
      problems.push(String(error));
      lines.textContent = "this browser cannot decompress the trace";
    }
  }
}

function fillPlan() {
  pane("plan").replaceChildren(
    make("p", { class: "quiet" }, "The plan determines the whole run. Save it to a file and replay it with:"),
    make("div", { style: "height: 8px" }),
    command(),
    make("h3", {}, "Plan"),
    make("pre", { class: "wrap" }, run.plan),
  );
}
