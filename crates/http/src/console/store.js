// Cluster state for the views, and requests with failover. User data is always inserted as text, never as HTML.

/** A server is considered down after this many milliseconds without a status event. */
const LIVENESS_TIMEOUT_MS = 3000;
/** Request timeout in milliseconds. The server's own timeout is four seconds. */
const TIMEOUT_MS = 6000;

export const state = {
  /** By name: { name, address, status, at, feed, rates, history }. */
  servers: new Map(),
  /** The event log, newest first: { at, text, serious, server }. */
  log: [],
  /** Sampled messages, newest first. */
  passing: [],
  /** The server that served the page, its advertised address, and the server that requests currently go to. */
  originServer: null,
  originAddress: null,
  current: null,
  /** The response of `/v1/auth/identity`, once there is one. Its `user` is null if authentication is off. */
  identity: null,
  /** Whether the latest request for the identity was answered. */
  answers: true,
  /** Whether the server has asked for credentials. */
  needsLogin: false,
};

/** The namespace that an administrator of the cluster has selected, or null for the user's own. */
export const namespace = new URLSearchParams(location.search).get("namespace");

/** Adds query parameters to a URL. Null values are left out. */
function withQuery(url, parameters) {
  const added = Object.entries(parameters).filter(([, value]) => value != null).map(([name, value]) => `${name}=${encodeURIComponent(value)}`);
  return added.length ? `${url}${url.includes("?") ? "&" : "?"}${added.join("&")}` : url;
}

/** Asks for the identity to be checked again, because the session may have ended. */
export const doubts = new EventTarget();
const suspect = () => doubts.dispatchEvent(new Event("doubt"));

const listeners = new Set();

/** Calls `listener` about once a second, and on every change. */
export function onNews(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

let drawing = false;
export function news() {
  if (drawing) return;
  drawing = true;
  const draw = () => { drawing = false; for (const listener of [...listeners]) listener(); };
  // Hidden windows get no animation frames.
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

/** Waits until the window is visible. */
export async function shown() {
  while (document.hidden) await new Promise((done) => document.addEventListener("visibilitychange", done, { once: true }));
}

/* ---- Event streams: one per server, so that each reports its own status ---- */

/**
 * This window's event streams. Browsers allow six connections per server across all windows, so a hidden window closes its
 * streams and resumes them when it is shown.
 */
const feeds = new Set();
let hidden = document.hidden ? performance.now() : null, unheard = 0;
/** A clock that pauses while the window is hidden, so that servers do not appear to time out meanwhile. */
const heard = () => (hidden ?? performance.now()) - unheard;

document.addEventListener("visibilitychange", () => {
  const now = heard();
  hidden = document.hidden ? performance.now() : null;
  unheard = performance.now() - now;
  for (const feed of feeds) feed.open();
});

/** Returns the origin to use for the server at `address`. */
export function origin(address) {
  // The page may have been loaded through another name of the same server.
  return address === state.originAddress ? location.origin : `${location.protocol}//${address}`;
}

/** How long a ticket is reused, in milliseconds. It is valid for 30 seconds, and creating one costs a log entry. */
const TICKET_REUSE_MS = 15_000;
let ticket = null;

/** Resolves to the ticket for a stream from `url`: null if it needs none, and undefined if none could be created. */
function ticketFor(url) {
  if (!state.identity?.user || url === location.origin) return null;
  if (!ticket || performance.now() - ticket.at > TICKET_REUSE_MS) {
    const value = request("POST", "/auth/tickets", undefined, true).then((created) => created.ticket, () => { ticket = null; });
    ticket = { at: performance.now(), value };
  }
  return ticket.value;
}

class Feed {
  constructor(url) {
    this.url = url;
    this.seen = 0;
    feeds.add(this);
    this.open();
  }
  async open() {
    this.source?.close();
    clearTimeout(this.timer);
    const attempt = (this.attempt = {});
    if (document.hidden) return;
    const ticket = await ticketFor(this.url);
    if (this.attempt !== attempt) return;
    if (ticket === undefined) return this.again();
    const source = new EventSource(withQuery(`${this.url}/v1/events`, { after: this.seen, ticket, namespace }));
    this.source = source;
    source.addEventListener("status", (event) => told(this, JSON.parse(event.data)));
    source.addEventListener("event", (event) => onLogEvent(this, JSON.parse(event.data)));
    source.addEventListener("traffic", (event) => passed(this, JSON.parse(event.data)));
    source.addEventListener("end", () => { suspect(); this.again(); });
    source.onerror = () => this.again();
  }
  again() {
    this.source?.close();
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.open(), 1000);
    news();
  }
  close() { feeds.delete(this); this.attempt = null; clearTimeout(this.timer); this.source?.close(); }
}

/** The stream from the page's own origin. Never closed, because another server may take over that address. */
const first = new Feed(location.origin);

/** Closes the streams of all servers permanently, because the user may not read them. */
export function stopWatching() {
  for (const feed of feeds) if (feed instanceof Feed) feed.close();
  state.servers.clear();
  state.originServer = state.originAddress = state.current = null;
  forget();
}

function leave(server) {
  if (server.feed !== first) server.feed?.close();
  server.feed = null;
}

/** Opens a stream to the server's current address. */
function listen(server) {
  const url = origin(server.address);
  if (server.feed?.url === url) return;
  leave(server);
  server.feed = url === location.origin ? first : new Feed(url);
}

/* ---- The server list is stored, so that a reload works while the page's own server is down ---- */

const KNOWN = "servers";

/** A server list must not outlive the login that revealed it. */
export function forget() {
  try { localStorage.removeItem(KNOWN); } catch { /* Storage is optional. */ }
}

function remember() {
  if (state.identity?.user !== null) return;
  const servers = [...state.servers.values()].map(({ name, address }) => ({ name, address }));
  const text = JSON.stringify({ originServer: state.originServer, originAddress: state.originAddress, servers });
  try { if (localStorage.getItem(KNOWN) !== text) localStorage.setItem(KNOWN, text); } catch { /* Storage is optional. */ }
}

function recall() {
  try {
    const known = JSON.parse(localStorage.getItem(KNOWN) ?? "null");
    if (!known) return;
    state.originServer = known.originServer;
    state.originAddress = known.originAddress ?? known.servers.find((server) => server.name === known.originServer)?.address;
    for (const { name, address } of known.servers) {
      const server = { name, address, history: [] };
      state.servers.set(name, server);
      listen(server);
    }
  } catch { /* Ignore an unreadable list. */ }
}

recall();

function told(feed, status) {
  const name = status.server;
  if (feed === first) {
    state.originServer = name;
    state.originAddress = status.servers.find((row) => row.name === name)?.address ?? state.originAddress;
  }
  // A server without a leader may have a stale member list. Use it only if the stored list seems to be of another cluster.
  if (status.leader || (!state.servers.has(name) && ![...state.servers.values()].some(isLive))) {
    for (const { name, address } of status.servers) {
      const known = state.servers.get(name);
      if (known) known.address = address; else state.servers.set(name, { name, address, history: [] });
    }
    for (const [known, server] of state.servers) {
      if (!status.servers.some((row) => row.name === known) && known !== name) { leave(server); state.servers.delete(known); }
    }
  }
  if (state.originServer) state.servers.forEach(listen);
  const server = state.servers.get(name);
  if (server && server.feed === feed) {
    server.rates = rates(server.status, status);
    // Only some status events include the disk.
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

/** Returns per-second rates between two status events. */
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
  return state.originServer ?? "";
}

function onLogEvent(feed, logged) {
  feed.seen = logged.id;
  const entry = { at: Date.parse(logged.time), text: logged.text, serious: logged.serious, kind: logged.kind, server: nameOf(feed) };
  // Every server reports the same election; keep one entry.
  const same = state.log.find((known) => known.text === entry.text && Math.abs(known.at - entry.at) < 5000);
  if (same) return;
  state.log.push(entry);
  state.log.sort((one, other) => other.at - one.at);
  state.log.length = Math.min(state.log.length, 200);
  news();
}

function passed(feed, list) {
  const server = nameOf(feed);
  for (const message of list) state.passing.unshift({ ...message, recipientServer: message.server, server, at: performance.now() });
  state.passing.length = Math.min(state.passing.length, 40);
  news();
}

/** Whether a server sent a status event recently. */
export const isLive = (server) => server.at != null && heard() - server.at < LIVENESS_TIMEOUT_MS;

/** Keeps the current server while it is up and ready, and otherwise fails over. */
export function choose() {
  if (state.identity?.user) { state.current = state.originServer; return; }
  const serves = (server) => server && isLive(server) && server.status.ready;
  if (serves(state.servers.get(state.current))) return;
  const order = [state.servers.get(state.originServer), ...state.servers.values()];
  const next = order.find(serves);
  state.current = next ? next.name : null;
}

/* ---- Requests ---- */

export class Rejected extends Error {
  constructor(problem) { super(problem.detail); this.problem = problem; }
}

/**
 * Sends a request to the current server, failing over to the others unless a user is logged in. `safe` means that the request is idempotent and may be
 * retried after an unknown outcome. An error has `doubt` set if an attempt may have taken effect.
 */
export async function request(method, path, body, safe = method === "GET") {
  // The browser would resolve such a segment, and the request would reach another resource.
  if (/\/\.\.?(\/|\?|$)/.test(path)) throw new Error('A browser cannot put the names "." and ".." in a URL. Use the command line.');
  const tried = new Set();
  let doubt = false, why = "no server is available";
  for (;;) {
    choose();
    const candidates = state.identity?.user ? [] : [state.servers.get(state.current), ...state.servers.values()];
    const server = candidates.find((known) => known && isLive(known) && !tried.has(known.name));
    if (!server && tried.size) throw Object.assign(new Error(why), { doubt });
    const base = server ? origin(server.address) : location.origin;
    tried.add(server ? server.name : "");
    const before = doubt;
    doubt = true;
    try {
      const response = await fetch(withQuery(`${base}/v1${path}`, { namespace }), {
        method,
        headers: body === undefined ? {} : { "Content-Type": "application/json" },
        body: body === undefined ? undefined : JSON.stringify(body),
        signal: AbortSignal.timeout(TIMEOUT_MS),
      });
      if (response.ok) return response.status === 204 ? null : await response.json();
      const problem = await response.json();
      if (problem.status === 401) suspect();
      if (problem.status !== 504) doubt = before;
      if (problem.status === 503 || (problem.status === 504 && safe)) {
        why = problem.detail;
        throw Object.assign(new Error(why), { lives: true });
      }
      throw new Rejected(problem);
    } catch (error) {
      if (error instanceof Rejected || !safe) throw Object.assign(error, { doubt });
      // A server that responds with 503 is still up: with a full disk, for example, it can still serve reads.
      if (server && !error.lives) server.at = null;
    }
  }
}

/** Streams an inbox, failing over when its server goes down. */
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
    const base = state.identity?.user ? location.origin : server && origin(server.address);
    if (!base) { this.timer = setTimeout(() => this.open(), 500); return; }
    const cursor = this.after ? `?after=${this.after}&registration=${this.registration}` : "";
    const source = new EventSource(withQuery(`${base}/v1/clients/${encodeURIComponent(this.client)}/inbox/events${cursor}`, { namespace }));
    this.source = source;
    source.addEventListener("inbox", (event) => {
      const inbox = JSON.parse(event.data);
      if (this.registration !== null && this.registration !== inbox.registration) { this.ended(); this.open(); return; }
      this.registration = inbox.registration;
      this.handlers.inbox(inbox);
    });
    source.addEventListener("message", (event) => {
      const message = JSON.parse(event.data);
      if (message.offset === undefined || message.offset <= this.after) return;
      this.after = message.offset;
      this.handlers.message(message);
    });
    const again = () => { source.close(); clearTimeout(this.timer); this.timer = setTimeout(() => this.open(), 700); };
    source.addEventListener("end", (event) => {
      const problem = JSON.parse(event.data);
      if (problem.code === "registration_ended") this.ended(); else suspect();
      again();
    });
    source.onerror = () => {
      // The browser gives up only on a permanent error, which means that the cursor was rejected.
      if (source.readyState === EventSource.CLOSED && this.after) this.ended();
      again();
    };
  }
  /** Pauses the stream until `go` resumes it. */
  hold() { this.held = true; this.open(); }
  go() { this.held = false; this.open(); }
  /** The registration has ended. Offsets restart if the name is registered again. */
  ended() { this.after = 0; this.registration = null; this.handlers.ended(); }
  close() { feeds.delete(this); clearInterval(this.watch); clearTimeout(this.timer); this.source?.close(); }
}
