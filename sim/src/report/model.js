"use strict";
// Decodes the embedded run into typed columns, with indexes by lane, send and time.

const problems = [];
addEventListener("error", (event) => problems.push(String(event.message)));
addEventListener("unhandledrejection", (event) => problems.push(String(event.reason)));

const run = JSON.parse(document.getElementById("run").textContent);

/** Decodes a delta-encoded column. */
function undelta(differences) {
  const all = new Float64Array(differences.length);
  let sum = 0;
  for (let i = 0; i < all.length; i++) all[i] = sum += differences[i];
  return all;
}

const messages = run.messages;
messages.count = messages.sent.length;
messages.sent = undelta(messages.sent);
messages.written = undelta(messages.written);
messages.took = Float64Array.from(messages.took);
for (const column of ["from", "to", "category"]) messages[column] = Uint16Array.from(messages[column]);
for (const column of ["text", "wire"]) messages[column] = Uint32Array.from(messages[column]);

const moments = run.moments;
moments.count = moments.at.length;
moments.at = undelta(moments.at);
moments.ordinal = undelta(moments.ordinal);

const KIND = Object.fromEntries(run.kinds.map((name, n) => [name, n]));
const CATEGORY = Object.fromEntries(run.categories.map((name, n) => [name, n]));
const TRAFFIC = new Set(
  ["call", "result", "send", "publish-ack", "delivery", "ack", "confirmation"].map((name) => KIND[name]),
);
// The event kinds listed under "Key events".
const KEY_EVENTS = new Set(
  [
    "phase",
    "fault begins",
    "fault ends",
    "start",
    "down",
    "panic",
    "leader",
    "members",
    "snapshot",
    "damage",
    "warning",
  ].map((name) => KIND[name]),
);

/** The time at which a message was read, or at which the arrow of a lost one ends. */
function endOf(n) {
  const took = messages.took[n];
  return messages.sent[n] + (took >= 0 ? took : 12000);
}

// Messages are sorted by send time, so the longest latency bounds how far back a search must start.
messages.longest = 0;
for (let n = 0; n < messages.count; n++) messages.longest = Math.max(messages.longest, endOf(n) - messages.sent[n]);
// The few messages slower than 200 ms are listed separately, which keeps that bound tight.
const SLOW_LATENCY_US = 200000;
messages.slow = [];
for (let n = 0; n < messages.count; n++) if (endOf(n) - messages.sent[n] > SLOW_LATENCY_US) messages.slow.push(n);

messages.bySend = run.sends.map(() => []);
for (let n = 0; n < messages.count; n++) for (const send of messages.sends[n]) messages.bySend[send].push(n);
moments.bySend = run.sends.map(() => []);
for (let n = 0; n < moments.count; n++) if (moments.send[n] >= 0) moments.bySend[moments.send[n]].push(n);
moments.byLane = run.lanes.map(() => []);
// Details, such as coverage probes, appear only in the trace lines.
const isOnLane = (n) => moments.lane[n] >= 0 && moments.kind[n] !== KIND.detail;
for (let n = 0; n < moments.count; n++) if (isOnLane(n)) moments.byLane[moments.lane[n]].push(n);

/** The first index in the sorted `column` whose value is at least `value`. */
function lowerBound(column, value, from = 0, to = column.length) {
  while (from < to) {
    const middle = (from + to) >> 1;
    if (column[middle] < value) from = middle + 1;
    else to = middle;
  }
  return from;
}

/** The sorted send and read times on each lane, for the histograms. */
function loads(isShown) {
  const times = run.lanes.map(() => []);
  for (let n = 0; n < messages.count; n++) {
    if (!isShown(n)) continue;
    times[messages.from[n]].push(messages.sent[n]);
    if (messages.took[n] >= 0) times[messages.to[n]].push(messages.sent[n] + messages.took[n]);
  }
  return times.map((lane) => Float64Array.from(lane).sort());
}

function seconds(micros, digits = 3) {
  return (micros / 1e6).toFixed(digits);
}

/** Formats a duration with a suitable unit. */
function span(micros) {
  if (micros < 1000) return `${Math.round(micros)} µs`;
  return micros < 1e6 ? `${+(micros / 1000).toFixed(1)} ms` : `${+(micros / 1e6).toFixed(2)} s`;
}

const laneName = (lane) => (lane < 0 ? "run" : run.lanes[lane][0]);

// Trace lines are compressed in chunks, which are decompressed on demand and cached.
const unpacked = new Map();

async function unpack(chunk) {
  const bytes = Uint8Array.from(atob(run.trace.chunks[chunk]), (letter) => letter.charCodeAt(0));
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate-raw"));
  return (await new Response(stream).text()).split("\n");
}

/** The trace lines with ordinals `from` to `to`, inclusive. Skips lines that the report omits. */
async function traceLines(from, to) {
  const { first, per_chunk: per, chunks } = run.trace;
  const lines = [];
  for (let ordinal = Math.max(from, first); ordinal <= to; ordinal++) {
    const chunk = Math.floor((ordinal - first) / per);
    if (chunk >= chunks.length) break;
    if (!unpacked.has(chunk)) unpacked.set(chunk, unpack(chunk));
    const line = (await unpacked.get(chunk))[(ordinal - first) % per];
    if (line) lines.push([ordinal, line]);
  }
  return lines;
}
