// The paginated list of queues.
import { request, element, number, size } from "./store.js";

const ROWS = 50;
const REFRESH_INTERVAL_MS = 2000;

/** The cells of a queue's row, in the order of the table's columns. */
function cells({ name, settings, stats }) {
  const counts = [stats.ready, stats.in_flight, stats.blocked, stats.retrying, stats.delayed, stats.counters.dead_lettered, stats.consumers];
  const oldest = stats.oldest_age_ms == null ? "–" : `${number(stats.oldest_age_ms / 1000)} s`;
  return [name, settings.paused ? "paused" : "running", ...counts.map(number), oldest, size(stats.bytes)];
}

export function queuesView() {
  const note = document.getElementById("queues-note"), body = document.getElementById("queue-rows");
  const back = document.getElementById("queues-back"), on = document.getElementById("queues-on"), words = document.getElementById("queues-words");
  // `stack` holds the `after` cursor of each page visited, and `last` that of the next page.
  let stack = [""], last, timer, over = false, asked = 0;

  async function load() {
    clearTimeout(timer);
    const turn = ++asked, after = stack.at(-1);
    try {
      const page = await request("GET", `/queues?limit=${ROWS}${after ? `&after=${encodeURIComponent(after)}` : ""}`);
      if (over || turn !== asked) return;
      draw(page);
      say("");
    } catch (error) {
      if (!over && turn === asked) say(error.message);
    }
    if (!over && turn === asked) timer = setTimeout(load, REFRESH_INTERVAL_MS);
  }

  function draw({ queues, more }) {
    queues.map(cells).forEach((texts, place) => {
      const row = body.children[place] ?? body.appendChild(element("tr", {}, ...texts.map((_, column) => element("td", column < 2 ? {} : { class: "n" }))));
      texts.forEach((text, column) => { if (row.children[column].textContent !== text) row.children[column].textContent = text; });
    });
    while (body.childElementCount > queues.length) body.lastChild.remove();
    last = queues.at(-1)?.name;
    back.disabled = stack.length < 2;
    on.disabled = !more;
    words.textContent = queues.length ? `${queues[0].name} to ${last}` : "No queues. Create one with restante queue create.";
  }

  function say(error) { note.textContent = error; note.classList.toggle("bad", error !== ""); }

  const forward = () => { if (last && last !== stack.at(-1)) { stack.push(last); load(); } };
  const backward = () => { if (stack.length > 1) { stack.pop(); load(); } };
  back.addEventListener("click", backward);
  on.addEventListener("click", forward);
  load();
  return () => {
    over = true;
    clearTimeout(timer);
    back.removeEventListener("click", backward);
    on.removeEventListener("click", forward);
    say("");
  };
}
