// The viewport and the message filters.

const MIN_SPAN_US = 4000;
const view = {
  from: 0,
  span: run.end * 1.02,
  // The plot's size and where its lanes are, in CSS pixels.
  width: 0,
  height: 0,
  lane: 44,
  scroll: 0,
  axis: 30,
  categories: run.categories.map((name) => !["heartbeats", "hellos"].includes(name)),
  hosts: new Set(),
  // The sends or texts that match the search. Everything else is dimmed.
  sends: null,
  texts: null,
  focus: -1,
  picked: null,
  hover: null,
  // The messages that pass the filters, and the lost and matching ones among them.
  loads: null,
  shown: null,
  lost: null,
  followed: null,
};

const x = (at) => ((at - view.from) / view.span) * view.width;
const timeAt = (px) => view.from + (px / view.width) * view.span;
const laneY = (lane) =>
  view.axis + (lane + 0.5) * view.lane + (run.lanes[lane] && run.lanes[lane][1] ? 0 : view.gap) - view.scroll;
const lanesHeight = () => view.axis + run.lanes.length * view.lane + view.gap + 10;
const servers = run.lanes.filter((lane) => lane[1]).length;
view.gap = servers && servers < run.lanes.length ? 14 : 0;

function isShown(n) {
  if (!view.categories[messages.category[n]]) return false;
  return view.hosts.size === 0 || view.hosts.has(messages.from[n]) || view.hosts.has(messages.to[n]);
}

/** Whether a message matches the search; `true` if there is no search. */
function isFollowed(n) {
  if (view.sends) return messages.sends[n].some((send) => view.sends.has(send));
  return !view.texts || view.texts.has(messages.text[n]);
}

/** Selects message indexes, with their send times for binary search. */
function select(isWanted, among) {
  const indexes = [];
  if (among) for (const n of among) isWanted(n) && indexes.push(n);
  else for (let n = 0; n < messages.count; n++) if (isWanted(n)) indexes.push(n);
  return { indexes, times: Float64Array.from(indexes, (n) => messages.sent[n]) };
}

/** The index range of a selection that may overlap the viewport. */
function part({ times }) {
  return [lowerBound(times, view.from - SLOW_LATENCY_US), lowerBound(times, view.from + view.span)];
}

const touches = (n) => endOf(n) >= view.from && messages.sent[n] <= view.from + view.span;

/** The messages of a selection that overlap the viewport. */
function visible(selection) {
  const [from, to] = part(selection);
  const usual = selection.indexes.slice(from, to).filter(touches);
  const early = from < selection.indexes.length ? selection.indexes[from] : Infinity;
  // Slow messages can overlap the viewport although they were sent long before it.
  return messages.slow.filter((n) => n < early && isShown(n) && touches(n)).concat(usual);
}

function refilter() {
  view.loads = loads(isShown);
  view.shown = select(isShown);
  view.lost = select((n) => messages.took[n] === -1, view.shown.indexes);
  view.followed = view.sends || view.texts ? select(isFollowed, view.shown.indexes) : null;
  redraw();
}

function setViewport(from, length) {
  view.span = Math.min(Math.max(length, MIN_SPAN_US), run.end * 1.1);
  // Leave room after the end, where most violations are.
  view.from = Math.min(Math.max(from, -run.end * 0.01 - view.span * 0.02), run.end - view.span * 0.85);
  redraw();
}

/** Zooms by `factor` around the x coordinate `px`. */
function zoom(factor, px = view.width / 2) {
  const at = timeAt(px);
  const length = Math.min(Math.max(view.span * factor, MIN_SPAN_US), run.end * 1.02);
  setViewport(at - (px / view.width) * length, length);
}

function scrollBy(px) {
  view.scroll = Math.min(Math.max(view.scroll + px, 0), Math.max(0, lanesHeight() - view.height));
  redraw();
}

/** Scrolls a time and a lane into view, changing the viewport only if needed. */
function reveal(at, lane, length = view.span) {
  const margin = length * 0.15;
  const inSight = length === view.span && at > view.from + margin && at < view.from + view.span - margin;
  if (!inSight) setViewport(at - length / 2, length);
  revealLane(lane);
}

function revealLane(lane) {
  if (!(lane >= 0)) return;
  const y = laneY(lane);
  if (y < view.axis + view.lane / 2) scrollBy(y - view.axis - view.lane / 2);
  if (y > view.height - view.lane / 2) scrollBy(y - view.height + view.lane / 2);
}

/** The event at which the current violation was detected. */
function focusMoment() {
  const { at, moments: all } = run.focuses[view.focus];
  return all.findLast((n) => moments.at[n] <= at) ?? all.at(-1);
}

/** Zooms to the period of a violation, and scrolls to the hosts involved. */
function showFocus(which) {
  if (run.focuses.length === 0) return;
  view.focus = (which + run.focuses.length) % run.focuses.length;
  const focus = run.focuses[view.focus];
  const length = Math.min(Math.max(focus.at - focus.from, 40000) * 1.4, run.end * 1.1);
  setViewport(focus.at - length * 0.85, length);
  // The sentence changes the height of the plot, so it must be in place before scrolling.
  onChange("focus");
  resize();
  // If not all lanes fit, the one on which the violation was detected takes precedence.
  for (const lane of [focus.lanes[0], focus.lanes.at(-1), moments.lane[focusMoment()]]) revealLane(lane);
}

function resize() {
  const plot = document.getElementById("plot");
  const box = plot.getBoundingClientRect();
  view.width = Math.max(box.width, 50);
  view.height = Math.max(box.height, 50);
  const room = view.height - view.axis - view.gap - 14;
  view.lane = Math.min(Math.max(room / run.lanes.length, 28), 78);
  view.scroll = Math.min(view.scroll, Math.max(0, lanesHeight() - view.height));
  for (const canvas of [plot, document.getElementById("overview")]) {
    const { width, height } = canvas.getBoundingClientRect();
    const dense = Math.min(devicePixelRatio || 1, 2.5);
    canvas.width = Math.round(width * dense);
    canvas.height = Math.round(height * dense);
    canvas.getContext("2d").setTransform(dense, 0, 0, dense, 0, 0);
  }
  redraw();
}

let drawing = false;
/** Schedules one redraw for the next animation frame. */
function redraw() {
  if (drawing) return;
  drawing = true;
  requestAnimationFrame(() => {
    drawing = false;
    drawAll();
  });
}
