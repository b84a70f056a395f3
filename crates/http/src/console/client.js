// One client: what waits in its inbox, and a form to send. What is sent goes on a numbered stream, so that a message whose
// server dies is put again at another one, and is still one message.
import { Inbox, Refused, ask, element, number, shown, size } from "./store.js";

const AGAIN = 2000;
/** Messages on the page. Older ones are still in the inbox. */
const SHOWN = 300;
/** So many come by themselves that nobody has acknowledged. There may be a million: the next ones come when somebody wants them. */
const PAGE = 200;

/** What was sent from this page, by sender: the stream, what is on its way, and what is shown. It outlives a change of view. */
const senders = new Map();

function hex() {
  return [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

function sender(name) {
  if (!senders.has(name)) senders.set(name, { nonce: hex(), stream: null, next: 1, collected: 0, collecting: false, queue: Promise.resolve(), shown: [] });
  return senders.get(name);
}

// What nobody has accepted yet would be gone with the window, and without a word.
addEventListener("beforeunload", (event) => {
  const flies = [...senders.values()].some((own) => own.shown.some((sent) => !sent.receipt && !sent.error));
  if (flies) event.preventDefault();
});

/** Whom a line names: a client, several with commas between them, `#` and a channel, or `*` for everybody. */
export function destination(line) {
  const text = line.trim();
  if (text === "*") return { all: "clients" };
  if (text.startsWith("#")) return { channel: text.slice(1) };
  const names = text.split(",").map((name) => name.trim()).filter(Boolean);
  return names.length === 1 ? names[0] : names;
}

/** Asks for the delivered receipts of a sender's stream, as long as some of its messages wait for theirs. */
async function collect(own) {
  if (own.collecting) return;
  own.collecting = true;
  const waits = (sent) => sent.number && sent.stream === own.stream && !sent.fate && !sent.error;
  // Those that came are to be named once, or they come into the inbox as well when the stream closes. That is written to the log.
  let came = false;
  while (came || own.shown.some(waits)) {
    try {
      const { receipts } = await ask("GET", `/streams/${own.stream}/receipts${came ? `?collected=${own.collected}` : ""}`);
      came = receipts.length > 0;
      for (const receipt of receipts) {
        own.collected = Math.max(own.collected, receipt.sequence);
        const sent = own.shown.find((known) => waits(known) && known.number === receipt.number);
        if (sent) { sent.fate = receipt.fate; sent.draw(); }
      }
    } catch (error) {
      // A stream that is closed tells into the inbox.
      if (error instanceof Refused) break;
    }
    // A question that waits would keep one of the six connections that all windows have to a server: two windows beside each other
    // would have none left to send.
    await new Promise((done) => setTimeout(done, 1000));
    await shown();
  }
  own.collecting = false;
}

/** What became of a message at its recipients. */
function fated({ acknowledged, expired, ended, dropped }) {
  const parts = [acknowledged && `acknowledged${acknowledged > 1 ? ` by ${number(acknowledged)}` : ""}`, expired && `${number(expired)} expired`, ended && `${number(ended)} ended`, dropped && `${number(dropped)} dropped`];
  return parts.filter(Boolean).join(", ") || "nobody to get it";
}

/** What a client gets besides what is sent to itself. */
function enlisted({ channels, patterns }) {
  const all = [...channels.map((channel) => `#${channel}`), ...patterns];
  return all.length ? `; gets ${all.slice(0, 3).join(", ")}${all.length > 3 ? ` and ${number(all.length - 3)} more` : ""}` : "";
}

/** The headers of a message, as far as there is room for them. */
function headed(headers) {
  const text = headers.map(([name, value]) => `${name}=${value}`).join(" ");
  return text && ` · ${text.length > 200 ? `${text.slice(0, 200)}…` : text}`;
}

/** Sends, one after the other, however long it takes. */
function send(name, to, text, sent) {
  const own = sender(name);
  const sending = own.queue.then(async () => {
    let doubt = false;
    for (;;) {
      try {
        if (own.stream === null) {
          const opened = await ask("POST", "/streams", { client: name, nonce: own.nonce }, true);
          [own.stream, own.next, own.collected] = [opened.stream, opened.next, 0];
        }
        const number = own.next;
        // Its delivered receipt may come before the answer does, which may have died with a server.
        [sent.stream, sent.number] = [own.stream, number];
        try {
          const receipt = await ask("PUT", `/streams/${own.stream}/${number}?confirmed=${number - 1}&receipt=delivered`, { to: destination(to), text }, true);
          own.next = number + 1;
          return receipt;
        } catch (error) {
          doubt ||= error.doubt;
          // Refused for good, it has used its number up.
          if (error instanceof Refused && error.problem.outcome === "refused") own.next = number + 1;
          throw error;
        }
      } catch (error) {
        if (!(error instanceof Refused)) {
          sent.trouble = error.message;
          sent.draw();
          await new Promise((done) => setTimeout(done, 500));
          continue;
        }
        if (error.problem.code !== "stream_closed") throw error;
        own.stream = null;
        own.nonce = hex();
        // It may have been taken before the stream was closed. Sent on another one it would arrive twice.
        if (doubt) throw new Error("nobody knows whether it arrived: there was no answer for too long");
      }
    }
  });
  own.queue = sending.catch(() => {});
  return sending;
}

export function clientView(name) {
  const list = document.getElementById("messages");
  const note = document.getElementById("client-note");
  const acknowledge = document.getElementById("acknowledge");
  const to = document.getElementById("send-to"), text = document.getElementById("send-text"), form = document.getElementById("send");
  document.getElementById("client-name").textContent = name;
  const more = document.getElementById("more"), on = document.getElementById("more-on"), leave = document.getElementById("deregister");
  const path = `/clients/${encodeURIComponent(name)}`;
  let over = false, lost = false, timer, inbox = null, last = 0, follows = null, acknowledged = 0, registration = null;
  /** How many wait behind the last one here, and behind which position the page began to count. */
  let behind = 0, from = 0;
  const rows = new Map();
  list.replaceChildren(element("li", { class: "none" }, "Nothing waits."));

  function atEnd() { return list.scrollHeight - list.scrollTop - list.clientHeight < 60; }
  function add(row) {
    const stay = atEnd();
    list.querySelector(".none")?.remove();
    list.append(row);
    while (list.childElementCount > SHOWN) {
      rows.delete(Number(list.firstChild.dataset.position));
      list.firstChild.remove();
    }
    if (stay) list.scrollTop = list.scrollHeight;
  }
  function bubble(kind, says, ...about) {
    return element("li", { class: `message ${kind}` }, element("div", { class: "says" }, says), element("div", { class: "about" }, ...about));
  }
  function say(words, bad = false) { note.textContent = words; note.classList.toggle("bad", bad); }
  /** Says how many wait, if that is known, and whether they can be acknowledged here. */
  function waiting(count) {
    const words = document.getElementById("waiting-words");
    if (count !== null) words.textContent = count === 0 ? "nothing waits" : `${number(count)} ${count === 1 ? "message waits" : "messages wait"}`;
    acknowledge.disabled = !(inbox && last > acknowledged && (inbox.reader === "nobody"));
    acknowledge.title = !inbox || inbox.reader === "nobody" ? "" : `${inbox.reader === "http" ? "A program that attached by HTTP" : "A session"} reads this inbox, and acknowledges for itself.`;
  }
  function marked() {
    for (const [position, row] of rows) row.classList.toggle("done", position <= acknowledged);
  }

  /** Shows no more for now, if enough is here and more waits. */
  function pause() {
    const unread = [...rows.keys()].filter((position) => position > Math.max(from, acknowledged)).length;
    if (behind === 0 || unread < PAGE) return;
    follows.hold();
    document.getElementById("more-words").textContent = `${number(behind)} more ${behind === 1 ? "waits" : "wait"}`;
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
      const client = await ask("GET", path), gets = await ask("GET", `${path}/subscriptions`);
      if (over) return;
      registration = client.registration;
      leave.disabled = false;
      const words = `at home at ${client.home}, ${client.online ? "connected" : "not connected"}; ${number(client.waiting)} waiting, ${size(client.waiting_bytes)}${enlisted(gets)}`;
      const place = document.getElementById("client-words");
      if (place.textContent !== words) place.textContent = words;
      waiting(client.waiting);
      if (!follows) follow();
      // Somebody else has read on meanwhile.
      else if (!more.hidden && client.waiting < behind) follows.go();
      // What went wrong with something else is left there to be read.
      if (lost) say("");
      lost = false;
    } catch (error) {
      if (over) return;
      lost = true;
      const gone = error instanceof Refused && error.problem.code === "not_registered";
      if (gone) leave.disabled = true;
      document.getElementById("client-words").textContent = gone ? "not registered" : "";
      say(gone ? `Nobody is registered as ${name}: register it on the page of the clients.` : error.message, true);
    }
    if (!over) timer = setTimeout(load, AGAIN);
  }

  function follow() {
    follows = new Inbox(name, {
      inbox(news) {
        inbox = news;
        behind = news.waiting;
        more.hidden = true;
        acknowledged = Math.max(acknowledged, news.acknowledged);
        marked();
        // It counts only what is new: what is on the page waits besides. Once some has left the page, `load` alone knows.
        const older = [...rows.keys()].filter((position) => position > acknowledged).length;
        waiting(list.childElementCount < SHOWN ? news.waiting + older : null);
      },
      message(message) {
        last = Math.max(last, message.position);
        const says = message.notice ? `Your message ${number(message.notice.number)}: ${fated(message.notice.fate)}` : message.text ?? `${size(message.base64.length * 0.75)} of data`;
        const row = bubble(message.notice ? "notice" : "", says, element("b", {}, message.notice ? "receipt" : message.from), message.channel ? ` to #${message.channel}` : "", ` · position ${message.position}${message.redelivered ? " · perhaps seen before" : ""}${headed(message.headers)}`);
        row.dataset.position = message.position;
        rows.set(message.position, row);
        add(row);
        // Whoever is in the field has something else in mind.
        if (!to.value && !message.notice && document.activeElement !== to) to.value = message.channel ? `#${message.channel}` : message.from;
        acknowledge.disabled = !(inbox && inbox.reader === "nobody");
        behind = Math.max(0, behind - 1);
        pause();
      },
      ended() {
        rows.clear();
        inbox = null;
        last = acknowledged = behind = from = 0;
        more.hidden = true;
        acknowledge.disabled = true;
        list.replaceChildren(element("li", { class: "none" }, "Nothing waits."));
      },
    });
  }

  function showSent(sent) {
    const row = bubble("mine", sent.text, "");
    const about = row.querySelector(".about");
    sent.draw = () => {
      const safe = sent.receipt && (sent.receipt.position ? `accepted at position ${sent.receipt.position}` : `accepted, in ${number(sent.receipt.inboxes)} ${sent.receipt.inboxes === 1 ? "inbox" : "inboxes"}${sent.receipt.full ? `, ${number(sent.receipt.full)} full` : ""}`);
      const seen = Boolean(sent.fate?.delivered && sent.fate.acknowledged);
      row.classList.toggle("seen", seen);
      const way = sent.trouble ? `on its way: ${sent.trouble}` : "on its way";
      about.textContent = `to ${sent.to} · ${safe ? (sent.fate ? `${fated(sent.fate)}${seen ? " ✓" : ""}` : safe) : (sent.error ?? way)}`;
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
    // It is the sender that is not registered: a recipient is `no_such_client`.
    const why = (error) => (error.problem?.code === "not_registered" ? `nobody is registered as ${name}` : error.message);
    send(name, sent.to, sent.text, sent).then((receipt) => { sent.receipt = receipt; collect(sender(name)); }, (error) => { sent.error = why(error); }).then(() => sent.draw());
  };
  const keys = (event) => { if (event.key === "Enter" && !event.shiftKey && !event.isComposing) { event.preventDefault(); form.requestSubmit(); } };
  const confirm = async () => {
    acknowledge.disabled = true;
    const { registration, epoch } = inbox;
    try {
      const done = await ask("POST", `${path}/inbox/acknowledgements`, { registration, epoch, up_to: last }, true);
      if (over || inbox?.registration !== registration) return;
      acknowledged = Math.max(acknowledged, done.acknowledged);
      say("");
      marked();
      waiting(behind);
      if (!more.hidden) goOn();
      load();
    } catch (error) {
      if (over) return;
      say(error.message, true);
      // Another one may read here by now, which is not heard while nothing is listened to.
      if (!more.hidden) follows.go();
    }
  };
  const deregister = async () => {
    if (!window.confirm(`End the registration of ${name}? What waits in its inbox is dropped.`)) return;
    try {
      await ask("DELETE", `${path}?registration=${registration}`, undefined, true);
    } catch (error) {
      // It has ended, be it by a copy whose answer was lost.
      const ended = ["not_registered", "registration_ended"].includes(error.problem?.code);
      if (!ended && !over) say(error.message, true);
      if (!ended) return;
    }
    if (!over) location.hash = "#/clients";
  };
  leave.disabled = true;
  form.addEventListener("submit", submit);
  text.addEventListener("keydown", keys);
  acknowledge.addEventListener("click", confirm);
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
    acknowledge.removeEventListener("click", confirm);
    on.removeEventListener("click", goOn);
    leave.removeEventListener("click", deregister);
    more.hidden = true;
    to.value = "";
    text.value = "";
    say("");
  };
}
