// The list of topics, and one topic's subscribers.
import { Rejected, request, element, number } from "./store.js";

const ROWS = 50;
const REFRESH_INTERVAL_MS = 2000;

function set(node, text) { if (node.textContent !== text) node.textContent = text; }
function say(note, text, bad = false) { note.textContent = text; note.classList.toggle("bad", bad); }

export function topicsView() {
  const form = document.getElementById("make-topic"), note = document.getElementById("topics-note");
  const back = document.getElementById("topics-back"), on = document.getElementById("topics-on"), words = document.getElementById("topics-words");
  const body = document.getElementById("topic-rows");
  // `stack` holds the `after` cursor of each page visited.
  let stack = [""], timer, over = false, lost = false, asked = 0;

  async function load() {
    clearTimeout(timer);
    const turn = ++asked, after = stack.at(-1);
    try {
      const page = await request("GET", `/topics?limit=${ROWS}${after ? `&after=${encodeURIComponent(after)}` : ""}`);
      if (over || turn !== asked) return;
      draw(page);
      // Clear only load errors; leave other errors visible.
      if (lost) say(note, "");
      lost = false;
    } catch (error) {
      if (!over && turn === asked) { lost = true; say(note, error.message, true); }
    }
    if (!over && turn === asked) timer = setTimeout(load, REFRESH_INTERVAL_MS);
  }

  function draw({ topics, more }) {
    topics.forEach((topic, place) => {
      let row = body.children[place];
      if (!row) { row = element("tr", {}, element("td", {}, element("a", {})), element("td", { class: "n" })); body.append(row); }
      const link = row.querySelector("a"), target = `#/topic/${encodeURIComponent(topic.name)}`;
      set(link, topic.name);
      if (link.getAttribute("href") !== target) link.setAttribute("href", target);
      set(row.children[1], number(topic.subscribers));
    });
    while (body.childElementCount > topics.length) body.lastChild.remove();
    back.disabled = stack.length < 2;
    on.disabled = !more;
    words.textContent = topics.length ? `${topics[0].name} to ${topics.at(-1).name}` : "No topics. Create one above.";
  }

  const make = async (event) => {
    event.preventDefault();
    const field = document.getElementById("make-name");
    try {
      const topic = await request("POST", "/topics", { name: field.value }, true);
      say(note, topic.created ? `Created ${topic.name}.` : `${topic.name} already exists.`);
      field.value = "";
      load();
    } catch (error) { say(note, error.message, true); }
  };
  const forward = () => { const last = body.lastElementChild?.querySelector("a")?.textContent; if (last && last !== stack.at(-1)) { stack.push(last); load(); } };
  const backward = () => { if (stack.length > 1) { stack.pop(); load(); } };
  form.addEventListener("submit", make);
  back.addEventListener("click", backward);
  on.addEventListener("click", forward);
  load();
  return () => {
    over = true;
    clearTimeout(timer);
    form.removeEventListener("submit", make);
    back.removeEventListener("click", backward);
    on.removeEventListener("click", forward);
    say(note, "");
  };
}

export function topicView(name) {
  const form = document.getElementById("join"), note = document.getElementById("topic-note"), words = document.getElementById("topic-words");
  const body = document.getElementById("subscriber-rows"), ending = document.getElementById("end-topic");
  const back = document.getElementById("subscribers-back"), on = document.getElementById("subscribers-on");
  const whole = `/topics/${encodeURIComponent(name)}`, path = `${whole}/subscribers`;
  // `stack` holds the `after` cursor of each page visited, and `last` that of the next page.
  let stack = [0], last = 0, timer, over = false, lost = false, asked = 0;
  document.getElementById("topic-name").textContent = `#${name}`;
  body.replaceChildren();

  async function load() {
    clearTimeout(timer);
    const turn = ++asked, after = stack.at(-1);
    try {
      const page = await request("GET", `${path}?limit=${ROWS}${after ? `&after=${after}` : ""}`);
      if (over || turn !== asked) return;
      // Every subscriber on this page has unsubscribed.
      if (!page.subscribers.length && stack.length > 1) return backward();
      draw(page);
      if (lost) say(note, "");
      lost = false;
    } catch (error) {
      if (over || turn !== asked) return;
      // The cursor is no longer valid, so return to the first page.
      if (error instanceof Rejected && error.problem.code === "registration_ended") { stack = [0]; return load(); }
      lost = true;
      const gone = error instanceof Rejected && error.problem.code === "no_such_topic";
      say(note, gone ? `Topic ${name} does not exist. Create it on the Topics page.` : error.message, true);
    }
    if (!over && turn === asked) timer = setTimeout(load, REFRESH_INTERVAL_MS);
  }

  function draw({ subscribers, more }) {
    subscribers.forEach((subscriber, place) => {
      let row = body.children[place];
      if (!row) {
        const leave = element("button", { type: "button" }, "Unsubscribe");
        leave.addEventListener("click", () => change("DELETE", row.dataset.client, "unsubscribed"));
        row = element("tr", {}, element("td", {}, element("a", {})), element("td", { class: "n" }, leave));
        body.append(row);
      }
      row.dataset.client = subscriber.client;
      const link = row.querySelector("a"), target = `#/client/${encodeURIComponent(subscriber.client)}`;
      set(link, subscriber.client);
      if (link.getAttribute("href") !== target) link.setAttribute("href", target);
      row.querySelector("button").setAttribute("aria-label", `Unsubscribe ${subscriber.client}`);
    });
    while (body.childElementCount > subscribers.length) body.lastChild.remove();
    last = subscribers.at(-1)?.registration ?? 0;
    back.disabled = stack.length < 2;
    on.disabled = !more;
    const before = (stack.length - 1) * ROWS, count = subscribers.length;
    set(words, more || before ? `subscribers ${number(before + 1)} to ${number(before + count)}` : count ? `${count} ${count === 1 ? "subscriber" : "subscribers"}` : "no subscribers");
  }
  function forward() { if (last && last !== stack.at(-1)) { stack.push(last); load(); } }
  function backward() { if (stack.length > 1) { stack.pop(); load(); } }

  async function change(method, client, done) {
    try {
      await request(method, `${path}/${encodeURIComponent(client)}`, undefined, true);
      if (over) return true;
      say(note, `${client} ${done}.`);
      load();
      return true;
    } catch (error) {
      if (!over) say(note, error.message, true);
      return false;
    }
  }

  const join = async (event) => {
    event.preventDefault();
    const field = document.getElementById("join-name"), client = field.value;
    // Keep the name after an error, so that it can be corrected.
    if (await change("PUT", client, "subscribed") && field.value === client) field.value = "";
  };
  const end = async () => {
    if (!window.confirm(`Delete topic ${name}? Its retained messages and cursors are deleted too. Copies in inboxes and queues stay.`)) return;
    try {
      await request("DELETE", whole, undefined, true);
    } catch (error) {
      // Already gone, possibly through an earlier attempt whose response was lost.
      const ended = error.problem?.code === "no_such_topic";
      if (!ended && !over) say(note, error.message, true);
      if (!ended) return;
    }
    if (!over) location.hash = "#/topics";
  };
  form.addEventListener("submit", join);
  ending.addEventListener("click", end);
  back.addEventListener("click", backward);
  on.addEventListener("click", forward);
  load();
  return () => {
    over = true;
    clearTimeout(timer);
    form.removeEventListener("submit", join);
    ending.removeEventListener("click", end);
    back.removeEventListener("click", backward);
    on.removeEventListener("click", forward);
    say(note, "");
  };
}
