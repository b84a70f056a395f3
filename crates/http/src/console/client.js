// One client's inbox, and a form to send as that client. Sends use a producer, so a retry at another server is deduplicated.
import { Inbox, Rejected, request, element, number, shown, size, state } from "./store.js";

const REFRESH_INTERVAL_MS = 2000;
/** Maximum number of messages on the page. Older ones remain in the inbox. */
const SHOWN = 300;
/** Number of unacked messages loaded at a time. The backlog may hold millions. */
const PAGE = 200;

/** The producer, send queue and sent messages of each sender. Kept across views. */
const senders = new Map();

function hex() {
  return [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

function sender(name) {
  if (!senders.has(name)) senders.set(name, { request_id: hex(), producer: null, next: 1, collected: 0, collecting: false, queue: Promise.resolve(), shown: [] });
  return senders.get(name);
}

// Warn before closing the window would silently lose unconfirmed sends.
addEventListener("beforeunload", (event) => {
  const flies = [...senders.values()].some((own) => own.shown.some((sent) => !sent.ack && !sent.error));
  if (flies) event.preventDefault();
});

/** Writes a name for `destination`, as a JSON string if it could be misread. */
function quoted(name) {
  return /^[#*"\s]|,|\s$/.test(name) ? JSON.stringify(name) : name;
}

/** The inverse of `quoted`. */
function unquoted(text) {
  try { return text.startsWith('"') ? JSON.parse(text) : text; } catch { return text; }
}

/** Parses a destination: a client, a comma-separated list, `#topic`, or `*` for a broadcast. */
export function destination(line) {
  const text = line.trim();
  if (text === "*") return { all: "clients" };
  if (text.startsWith("#")) return { topic: unquoted(text.slice(1)) };
  const names = (text.match(/\s*"(?:[^"\\]|\\.)*"\s*(?=,|$)|[^,]+/g) ?? []).map((name) => unquoted(name.trim())).filter(Boolean);
  return names.length === 1 ? names[0] : names;
}

/** Polls a producer's delivery receipts while any of its messages lack one. */
async function collect(own) {
  if (own.collecting) return;
  own.collecting = true;
  const waits = (sent) => sent.sequence && sent.producer === own.producer && !sent.outcome && !sent.error;
  // Collect each batch of receipts exactly once: uncollected ones go to the inbox when the producer closes, and collecting costs a log entry.
  let came = false;
  while (came || own.shown.some(waits)) {
    try {
      const { receipts } = await request("GET", `/producers/${own.producer}/receipts${came ? `?collected=${own.collected}` : ""}`);
      came = receipts.length > 0;
      for (const receipt of receipts) {
        own.collected = Math.max(own.collected, receipt.index);
        const sent = own.shown.find((known) => waits(known) && known.sequence === receipt.sequence);
        if (sent) { sent.outcome = receipt.outcome; sent.draw(); }
      }
    } catch (error) {
      // A closed producer's receipts go to the inbox.
      if (error instanceof Rejected) break;
    }
    // A long poll would hold one of the browser's six connections to the server, leaving two open windows none for sending.
    await new Promise((done) => setTimeout(done, 1000));
    await shown();
  }
  own.collecting = false;
}

/** Describes a delivery outcome. */
function describeOutcome({ acked, expired, ended, dropped, dead_lettered }) {
  const parts = [acked && `acked${acked > 1 ? ` by ${number(acked)}` : ""}`, expired && `${number(expired)} expired`, ended && `${number(ended)} ended`, dropped && `${number(dropped)} dropped`, dead_lettered && `${number(dead_lettered)} dead-lettered`];
  return parts.filter(Boolean).join(", ") || "no recipients";
}

/** Describes a client's subscriptions. */
function describeSubscriptions({ topics, filters }) {
  const all = [...topics.map((topic) => `#${topic}`), ...filters];
  return all.length ? `; subscribed to ${all.slice(0, 3).join(", ")}${all.length > 3 ? ` and ${number(all.length - 3)} more` : ""}` : "";
}

/** Formats a message's headers, truncated to 200 characters. */
function formatHeaders(headers) {
  const text = Object.entries(headers).map(([name, value]) => `${name}=${value}`).join(" ");
  return text && ` · ${text.length > 200 ? `${text.slice(0, 200)}…` : text}`;
}

/** Queues a send. Sends go one at a time and are retried until they have an outcome. */
function send(name, to, text, sent) {
  const own = sender(name);
  const sending = own.queue.then(async () => {
    let doubt = false;
    for (;;) {
      try {
        if (own.producer === null) {
          const opened = await request("POST", "/producers", { client: name, request_id: own.request_id }, true);
          [own.producer, own.next, own.collected] = [opened.producer, opened.next, 0];
        }
        const sequence = own.next;
        // The delivery receipt can arrive before the publish ack, if that was lost in a failover.
        [sent.producer, sent.sequence] = [own.producer, sequence];
        try {
          const receipt = await request("PUT", `/producers/${own.producer}/${sequence}?confirmed=${sequence - 1}&receipt=delivered`, { to: destination(to), payload: text }, true);
          own.next = sequence + 1;
          return receipt;
        } catch (error) {
          doubt ||= error.doubt;
          // A rejected message consumes its sequence.
          if (error instanceof Rejected && error.problem.outcome === "rejected") own.next = sequence + 1;
          throw error;
        }
      } catch (error) {
        if (!(error instanceof Rejected)) {
          sent.retryReason = error.message;
          sent.draw();
          await new Promise((done) => setTimeout(done, 500));
          continue;
        }
        if (error.problem.code !== "producer_closed") throw error;
        own.producer = null;
        own.request_id = hex();
        // The message may have been stored before the producer closed; resending on a new one could duplicate it.
        if (doubt) throw new Error("outcome unknown: the producer closed before the send was confirmed");
      }
    }
  });
  own.queue = sending.catch(() => {});
  return sending;
}

export function clientView(name) {
  const list = document.getElementById("messages");
  const note = document.getElementById("client-note");
  const ack = document.getElementById("ack");
  const to = document.getElementById("send-to"), text = document.getElementById("send-text"), form = document.getElementById("send");
  document.getElementById("client-name").textContent = name;
  const more = document.getElementById("more"), on = document.getElementById("more-on"), leave = document.getElementById("deregister");
  const path = `/clients/${encodeURIComponent(name)}`;
  let over = false, lost = false, timer, inbox = null, last = 0, follows = null, acked = 0, registration = null;
  /** The backlog after the last loaded message, and the offset at which the current page of messages starts. */
  let behind = 0, from = 0;
  const rows = new Map();
  list.replaceChildren(element("li", { class: "none" }, "The inbox is empty."));

  function atEnd() { return list.scrollHeight - list.scrollTop - list.clientHeight < 60; }
  function add(row) {
    const stay = atEnd();
    list.querySelector(".none")?.remove();
    list.append(row);
    while (list.childElementCount > SHOWN) {
      rows.delete(Number(list.firstChild.dataset.offset));
      list.firstChild.remove();
    }
    if (stay) list.scrollTop = list.scrollHeight;
  }
  function bubble(kind, says, ...about) {
    return element("li", { class: `message ${kind}` }, element("div", { class: "says" }, says), element("div", { class: "about" }, ...about));
  }
  function say(words, bad = false) { note.textContent = words; note.classList.toggle("bad", bad); }
  /** Shows the backlog size, if known, and enables the ack button if acking is allowed. */
  function backlog(count) {
    const words = document.getElementById("backlog-words");
    if (count !== null) words.textContent = count === 0 ? "no unacked messages" : `${number(count)} ${count === 1 ? "unacked message" : "unacked messages"}`;
    ack.disabled = !(inbox && last > acked && (inbox.consumer === "none"));
    ack.title = !inbox || inbox.consumer === "none" ? "" : `${inbox.consumer === "http" ? "An HTTP consumer" : "A native session"} is attached, and only it can ack.`;
  }
  function marked() {
    for (const [offset, row] of rows) row.classList.toggle("done", offset <= acked);
  }

  /** Pauses the stream once a page of messages is loaded and more remain. */
  function pause() {
    const unread = [...rows.keys()].filter((offset) => offset > Math.max(from, acked)).length;
    if (behind === 0 || unread < PAGE) return;
    follows.hold();
    document.getElementById("more-words").textContent = `${number(behind)} more in the backlog`;
    more.hidden = false;
  }
  function goOn() {
    from = last;
    more.hidden = true;
    follows?.go();
  }

  async function load() {
    clearTimeout(timer);
    try {
      const client = await request("GET", path), gets = await request("GET", `${path}/subscriptions`);
      if (over) return;
      registration = client.registration;
      leave.disabled = false;
      const words = `assigned to ${client.server}, ${client.online ? "connected" : "not connected"}; ${number(client.backlog)} unacked, ${size(client.backlog_bytes)}${describeSubscriptions(gets)}`;
      const place = document.getElementById("client-words");
      if (place.textContent !== words) place.textContent = words;
      backlog(client.backlog);
      if (!follows) {
        const allowed = await mayConsume();
        if (over) return;
        if (allowed) follow();
        else list.querySelector(".none")?.replaceChildren(`You may not read this inbox. That needs the permission "consume client:${name}".`);
      }
      // Another consumer has acked messages meanwhile.
      else if (!more.hidden && client.backlog < behind) follows.go();
      // Clear only load errors; leave other errors visible.
      if (lost) say("");
      lost = false;
    } catch (error) {
      if (over) return;
      lost = true;
      const gone = error instanceof Rejected && error.problem.code === "not_registered";
      if (gone) leave.disabled = true;
      document.getElementById("client-words").textContent = gone ? "not registered" : "";
      say(gone ? `${name} is not registered. Register it on the Clients page.` : error.message, true);
    }
    if (!over) timer = setTimeout(load, REFRESH_INTERVAL_MS);
  }

  /** An `EventSource` does not reveal why it was rejected, so the permission is checked first. */
  async function mayConsume() {
    if (!state.identity?.user) return true;
    return (await request("GET", `/auth/check?permission=${encodeURIComponent(`consume client:${name}`)}`).catch(() => ({ allowed: true }))).allowed;
  }

  function follow() {
    follows ??= new Inbox(name, {
      inbox(news) {
        inbox = news;
        behind = news.backlog;
        more.hidden = true;
        acked = Math.max(acked, news.acked);
        marked();
        // The event counts only messages not yet streamed, so add those on the page. Once rows are evicted, only `load` knows the total.
        const older = [...rows.keys()].filter((offset) => offset > acked).length;
        backlog(list.childElementCount < SHOWN ? news.backlog + older : null);
      },
      message(message) {
        last = Math.max(last, message.offset);
        const says = message.receipt ? `Your message ${number(message.receipt.sequence)}: ${describeOutcome(message.receipt.outcome)}` : message.payload ?? `${size(message.payload_base64.length * 0.75)} of data`;
        const row = bubble(message.receipt ? "notice" : "", says, element("b", {}, message.receipt ? "receipt" : message.from), message.topic ? ` to #${message.topic}` : "", ` · ${new Date(message.timestamp).toLocaleTimeString()} · offset ${message.offset}${message.redelivered ? " · redelivered" : ""}${formatHeaders(message.headers)}`);
        row.dataset.offset = message.offset;
        rows.set(message.offset, row);
        add(row);
        // Prefill the reply address unless the user is editing it.
        if (!to.value && !message.receipt && document.activeElement !== to) to.value = message.topic ? `#${quoted(message.topic)}` : quoted(message.from);
        ack.disabled = !(inbox && inbox.consumer === "none");
        behind = Math.max(0, behind - 1);
        pause();
      },
      ended() {
        rows.clear();
        inbox = null;
        last = acked = behind = from = 0;
        more.hidden = true;
        ack.disabled = true;
        list.replaceChildren(element("li", { class: "none" }, "The inbox is empty."));
      },
    });
  }

  function showSent(sent) {
    const row = bubble("mine", sent.text, "");
    const about = row.querySelector(".about");
    sent.draw = () => {
      const safe = sent.ack && (sent.ack.offset ? `accepted at offset ${sent.ack.offset}` : `accepted, in ${number(sent.ack.inboxes)} ${sent.ack.inboxes === 1 ? "inbox" : "inboxes"}${sent.ack.full ? `, ${number(sent.ack.full)} full` : ""}`);
      const seen = Boolean(sent.outcome?.delivered && sent.outcome.acked);
      row.classList.toggle("seen", seen);
      const way = sent.retryReason ? `sending: ${sent.retryReason}` : "sending";
      about.textContent = `to ${sent.to} · ${safe ? (sent.outcome ? `${describeOutcome(sent.outcome)}${seen ? " ✓" : ""}` : safe) : (sent.error ?? way)}`;
      row.classList.toggle("failed", Boolean(sent.error));
    };
    sent.draw();
    add(row);
  }

  const submit = (event) => {
    event.preventDefault();
    if (!form.reportValidity()) return;
    const sent = { to: to.value, text: text.value, draw() {} };
    const { shown: all } = sender(name);
    all.push(sent);
    if (all.length > SHOWN) all.shift();
    showSent(sent);
    list.scrollTop = list.scrollHeight;
    text.value = "";
    text.focus();
    // `not_registered` refers to the sender; an unknown recipient is `no_such_client`.
    const why = (error) => (error.problem?.code === "not_registered" ? `${name} is not registered` : error.message);
    send(name, sent.to, sent.text, sent).then((receipt) => { sent.ack = receipt; collect(sender(name)); }, (error) => { sent.error = why(error); }).then(() => sent.draw());
  };
  const keys = (event) => { if (event.key === "Enter" && !event.shiftKey && !event.isComposing) { event.preventDefault(); form.requestSubmit(); } };
  const confirm = async () => {
    ack.disabled = true;
    const { registration, epoch } = inbox;
    try {
      const done = await request("POST", `${path}/inbox/acks`, { registration, epoch, up_to: last }, true);
      if (over || inbox?.registration !== registration) return;
      acked = Math.max(acked, done.acked);
      say("");
      marked();
      backlog(behind);
      if (!more.hidden) goOn();
      load();
    } catch (error) {
      if (over) return;
      say(error.message, true);
      // Another consumer may have attached while the stream was paused.
      if (!more.hidden) follows.go();
    }
  };
  const deregister = async () => {
    if (!window.confirm(`Deregister ${name}? Its unacked messages will be discarded.`)) return;
    try {
      await request("DELETE", `${path}?registration=${registration}`, undefined, true);
    } catch (error) {
      // Already gone, possibly through an earlier attempt whose response was lost.
      const ended = ["not_registered", "registration_ended"].includes(error.problem?.code);
      if (!ended && !over) say(error.message, true);
      if (!ended) return;
    }
    if (!over) location.hash = "#/clients";
  };
  leave.disabled = true;
  form.addEventListener("submit", submit);
  text.addEventListener("keydown", keys);
  ack.addEventListener("click", confirm);
  on.addEventListener("click", goOn);
  leave.addEventListener("click", deregister);
  sender(name).shown.forEach(showSent);
  load();
  return () => {
    over = true;
    clearTimeout(timer);
    follows?.close();
    form.removeEventListener("submit", submit);
    text.removeEventListener("keydown", keys);
    ack.removeEventListener("click", confirm);
    on.removeEventListener("click", goOn);
    leave.removeEventListener("click", deregister);
    more.hidden = true;
    to.value = "";
    text.value = "";
    say("");
  };
}
