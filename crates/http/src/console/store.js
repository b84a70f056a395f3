// What the servers tell, for the views to draw; and how they are asked. Nothing is made of HTML that somebody sent: all text
// goes in as text.

/** A server that said nothing for so long does not answer, in milliseconds. */
const SILENCE = 3000;
/** How long an answer may take. The server itself gives up after four seconds. */
const PATIENCE = 6000;

export const state = {
  /** By name: { name, address, status, at, feed, rates, history }. */
  servers: new Map(),
  /** What happened, the newest first: { at, text, serious, server }. */
  log: [],
  /** Messages that passed, the newest first. */
  passing: [],
  /** The server that served the page, and where it said that it is reached; the one that is asked now. */
  home: null,
  homeAddress: null,
  current: null,
};

const listeners = new Set();

/** Calls `listener` about once a second, and whenever something is new. */
export function onNews(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

let drawing = false;
export function news() {
  if (drawing) return;
  drawing = true;
  const draw = () => { drawing = false; for (const listener of [...listeners]) listener(); };
  // A window that is not seen draws nothing, and no frame comes for it.
  if (document.hidden) setTimeout(draw, 250); else requestAnimationFrame(draw);
}

export function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) if (value != null) made.setAttribute(key, value);
  made.append(...children.filter((child) => child != null));
  return made;
}

export const number = (value) => (value == null ? "–" : Math.round(value).toLocaleString("en-US"));
export function size(bytes) {
  if (bytes == null) return "–";
  let unit = 0;
  while (bytes >= 1000 && unit < 4) { bytes /= 1024; unit += 1; }
  return `${unit && bytes < 10 ? bytes.toFixed(1) : Math.round(bytes)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
}
export const rate = (value) => (value == null ? "–" : value < 10 ? String(Math.round(value * 10) / 10) : number(value));

/** Waits until the window is seen. */
export async function shown() {
  while (document.hidden) await new Promise((done) => document.addEventListener("visibilitychange", done, { once: true }));
}

/* ---- feeds: one from each server, so that the page knows what each says of itself ---- */

/**
 * What this window listens to. Browsers have six connections to a server, for all windows together: one that nobody sees leaves its
 * own to the others, and goes on where it was.
 */
const feeds = new Set();
let hidden = document.hidden ? performance.now() : null, unheard = 0;
/** The time, which stands still while nobody listens: no server is silent then. */
const heard = () => (hidden ?? performance.now()) - unheard;

document.addEventListener("visibilitychange", () => {
  const now = heard();
  hidden = document.hidden ? performance.now() : null;
  unheard = performance.now() - now;
  for (const feed of feeds) feed.open();
});

/** Where a page or a request for the server at that address goes. */
export function origin(address) {
  // The page may have come by another name of the same server.
  return address === state.homeAddress ? location.origin : `${location.protocol}//${address}`;
}

class Feed {
  constructor(url) {
    this.url = url;
    this.seen = 0;
    feeds.add(this);
    this.open();
  }
  open() {
    this.source?.close();
    clearTimeout(this.timer);
    if (document.hidden) return;
    const source = new EventSource(`${this.url}/v1/events?after=${this.seen}`);
    this.source = source;
    source.addEventListener("status", (event) => told(this, JSON.parse(event.data)));
    source.addEventListener("happening", (event) => happened(this, JSON.parse(event.data)));
    source.addEventListener("passing", (event) => passed(this, JSON.parse(event.data)));
    source.addEventListener("end", () => this.again());
    source.onerror = () => this.again();
  }
  again() {
    this.source.close();
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.open(), 1000);
    news();
  }
  close() { feeds.delete(this); clearTimeout(this.timer); this.source?.close(); }
}

/** It is for whoever answers where the page came from, and is never closed: another server may be there one day. */
const first = new Feed(location.origin);

function leave(server) {
  if (server.feed !== first) server.feed?.close();
  server.feed = null;
}

/** Listens to a server where it is now. */
function listen(server) {
  const url = origin(server.address);
  if (server.feed?.url === url) return;
  leave(server);
  server.feed = url === location.origin ? first : new Feed(url);
}

/* ---- which servers there were, for a page that is loaded again while its own is down ---- */

const KNOWN = "servers";

function remember() {
  const servers = [...state.servers.values()].map(({ name, address }) => ({ name, address }));
  const text = JSON.stringify({ home: state.home, homeAddress: state.homeAddress, servers });
  try { if (localStorage.getItem(KNOWN) !== text) localStorage.setItem(KNOWN, text); } catch { /* Then it forgets. */ }
}

function recall() {
  try {
    const known = JSON.parse(localStorage.getItem(KNOWN) ?? "null");
    if (!known) return;
    state.home = known.home;
    state.homeAddress = known.homeAddress ?? known.servers.find((server) => server.name === known.home)?.address;
    for (const { name, address } of known.servers) {
      const server = { name, address, history: [] };
      state.servers.set(name, server);
      listen(server);
    }
  } catch { /* What is not understood is not known. */ }
}

recall();

function told(feed, status) {
  const name = status.server;
  if (feed === first) {
    state.home = name;
    state.homeAddress = status.servers.find((row) => row.name === name)?.address ?? state.homeAddress;
  }
  // One that is out of touch does not know who has come, moved or gone. But what was known before may be of another cluster.
  if (status.leader || (!state.servers.has(name) && ![...state.servers.values()].some(isLive))) {
    for (const { name, address } of status.servers) {
      const known = state.servers.get(name);
      if (known) known.address = address; else state.servers.set(name, { name, address, history: [] });
    }
    for (const [known, server] of state.servers) {
      if (!status.servers.some((row) => row.name === known) && known !== name) { leave(server); state.servers.delete(known); }
    }
  }
  if (state.home) state.servers.forEach(listen);
  const server = state.servers.get(name);
  if (server && server.feed === feed) {
    server.rates = rates(server.status, status);
    // A disk is looked at now and then.
    if (!status.disk && server.status) status.disk = server.status.disk;
    server.status = status;
    server.at = heard();
    server.history.push(server.rates.accepted);
    if (server.history.length > 60) server.history.shift();
  }
  choose();
  remember();
  news();
}

/** What was done each second since the status before. */
function rates(before, now) {
  const spent = before ? (now.counts.uptime_ms - before.counts.uptime_ms) / 1000 : 0;
  if (spent <= 0) return { accepted: 0, delivered: 0, received: 0, sent: 0, links: {} };
  const each = (of) => Math.max(0, (of(now) - of(before)) / spent);
  const links = {};
  for (const row of now.servers) {
    const was = before.servers.find((known) => known.name === row.name);
    links[row.name] = was ? Math.max(0, (row.sent_bytes + row.received_bytes - was.sent_bytes - was.received_bytes) / spent) : 0;
  }
  return {
    accepted: each((status) => status.counts.accepted),
    delivered: each((status) => status.counts.delivered),
    received: each((status) => status.counts.received_bytes),
    sent: each((status) => status.counts.sent_bytes),
    links,
  };
}

function nameOf(feed) {
  for (const server of state.servers.values()) if (server.feed === feed) return server.name;
  return state.home ?? "";
}

function happened(feed, happening) {
  feed.seen = happening.number;
  const entry = { at: happening.unix_ms, text: happening.text, serious: happening.serious, kind: happening.kind, server: nameOf(feed) };
  // An election is told by all who see it: once is enough.
  const same = state.log.find((known) => known.text === entry.text && Math.abs(known.at - entry.at) < 5000);
  if (same) return;
  state.log.push(entry);
  state.log.sort((one, other) => other.at - one.at);
  state.log.length = Math.min(state.log.length, 200);
  news();
}

function passed(feed, list) {
  const server = nameOf(feed);
  for (const message of list) state.passing.unshift({ ...message, server, at: performance.now() });
  state.passing.length = Math.min(state.passing.length, 40);
  news();
}

/** Whether a server said something lately. */
export const isLive = (server) => server.at != null && heard() - server.at < SILENCE;

/** Stays with a server as long as it lives and serves; then goes on at another one. */
export function choose() {
  const serves = (server) => server && isLive(server) && server.status.serves;
  if (serves(state.servers.get(state.current))) return;
  const order = [state.servers.get(state.home), ...state.servers.values()];
  const next = order.find(serves);
  state.current = next ? next.name : null;
}

/* ---- asking ---- */

export class Refused extends Error {
  constructor(problem) { super(problem.detail); this.problem = problem; }
}

/**
 * Asks the current server, and others in its place while it cannot answer. `safe` says that the same may be asked again
 * although nobody knows what became of it. An error is in `doubt` if it may have been carried out before, and nobody said so.
 */
export async function ask(method, path, body, safe = method === "GET") {
  const tried = new Set();
  let doubt = false, why = "no server can answer now";
  for (;;) {
    choose();
    const server = [state.servers.get(state.current), ...state.servers.values()].find((known) => known && isLive(known) && !tried.has(known.name));
    if (!server && tried.size) throw Object.assign(new Error(why), { doubt });
    const base = server ? origin(server.address) : location.origin;
    tried.add(server ? server.name : "");
    const before = doubt;
    doubt = true;
    try {
      const response = await fetch(`${base}/v1${path}`, {
        method,
        headers: body === undefined ? {} : { "Content-Type": "application/json" },
        body: body === undefined ? undefined : JSON.stringify(body),
        signal: AbortSignal.timeout(PATIENCE),
      });
      if (response.ok) return response.status === 204 ? null : await response.json();
      const problem = await response.json();
      if (problem.status !== 504) doubt = before;
      if (problem.status === 503 || (problem.status === 504 && safe)) {
        why = problem.detail;
        throw Object.assign(new Error(why), { lives: true });
      }
      throw new Refused(problem);
    } catch (error) {
      if (error instanceof Refused || !safe) throw Object.assign(error, { doubt });
      // One that says "not now" is there all the same: its disk may be full, and it shows what waits.
      if (server && !error.lives) server.at = null;
    }
  }
}

/** Follows an inbox, at another server when the one that tells dies. */
export class Inbox {
  constructor(client, handlers) {
    this.client = client;
    this.handlers = handlers;
    this.after = 0;
    this.registration = null;
    feeds.add(this);
    this.open();
    this.watch = setInterval(() => { if (this.server !== state.current) this.open(); }, 500);
  }
  open() {
    this.source?.close();
    clearTimeout(this.timer);
    if (document.hidden || this.held) return;
    choose();
    this.server = state.current;
    const server = state.servers.get(this.server);
    if (!server) { this.timer = setTimeout(() => this.open(), 500); return; }
    const source = new EventSource(`${origin(server.address)}/v1/clients/${encodeURIComponent(this.client)}/inbox/events?after=${this.after}`);
    this.source = source;
    source.addEventListener("inbox", (event) => {
      const inbox = JSON.parse(event.data);
      if (this.registration !== null && this.registration !== inbox.registration) { this.ended(); this.open(); return; }
      this.registration = inbox.registration;
      this.handlers.inbox(inbox);
    });
    source.addEventListener("message", (event) => {
      const message = JSON.parse(event.data);
      if (message.position === undefined || message.position <= this.after) return;
      this.after = message.position;
      this.handlers.message(message);
    });
    const again = () => { source.close(); clearTimeout(this.timer); this.timer = setTimeout(() => this.open(), 700); };
    source.addEventListener("end", (event) => {
      const problem = JSON.parse(event.data);
      if (problem.code === "registration_ended") this.ended();
      again();
    });
    source.onerror = again;
  }
  /** Listens no more until `go`, and then goes on where it was. */
  hold() { this.held = true; this.open(); }
  go() { this.held = false; this.open(); }
  /** The name is somebody else's inbox from now on, whose positions begin anew. */
  ended() { this.after = 0; this.registration = null; this.handlers.ended(); }
  close() { feeds.delete(this); clearInterval(this.watch); clearTimeout(this.timer); this.source?.close(); }
}
