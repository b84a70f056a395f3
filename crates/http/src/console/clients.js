// The paginated list of clients.
import { request, element, number, size } from "./store.js";

const ROWS = 50;
const REFRESH_INTERVAL_MS = 2000;
const NAME_BYTES_MAX = 255;
/** The character before each gap in those that names may contain, by the code point after the gap. */
const BEFORE_GAP = new Map([[0xa0, 0x7e], [0xe000, 0xd7ff]]);

/** Returns a name that sorts just before the prefix `start`, or "" if there is none. */
export function before(start) {
  const characters = [...start], last = characters.pop()?.codePointAt(0) ?? 0;
  if (last <= 0x20) return characters.join("");
  const front = characters.join("") + String.fromCodePoint(BEFORE_GAP.get(last) ?? last - 1);
  const room = NAME_BYTES_MAX - new TextEncoder().encode(front).length;
  return front + "\u{10ffff}".repeat(Math.max(0, Math.floor(room / 4)));
}

function seen(client) {
  return client.online ? "connected" : client.backlog ? "offline, has backlog" : "offline";
}

export function clientsView() {
  const find = document.getElementById("find-name");
  const form = document.getElementById("register");
  const note = document.getElementById("clients-note");
  const back = document.getElementById("page-back"), on = document.getElementById("page-on"), words = document.getElementById("page-words");
  const body = document.getElementById("client-rows");
  // `stack` holds the `after` cursor of each page visited.
  let stack = [before(find.value)], timer, over = false, lost = false, asked = 0;

  async function load() {
    clearTimeout(timer);
    const turn = ++asked;
    const after = stack.at(-1);
    try {
      const page = await request("GET", `/clients?local=true&limit=${ROWS}${after ? `&after=${encodeURIComponent(after)}` : ""}`);
      if (over || turn !== asked) return;
      draw(page);
      // Clear only load errors; leave other errors visible.
      if (lost) say("");
      lost = false;
    } catch (error) {
      if (!over && turn === asked) { lost = true; say(error.message, true); }
    }
    if (!over && turn === asked) timer = setTimeout(load, REFRESH_INTERVAL_MS);
  }

  function draw(page) {
    page.clients.forEach((client, place) => {
      let row = body.children[place];
      if (!row) { row = element("tr", {}, element("td", {}, element("a", {})), element("td"), element("td"), element("td", { class: "n" }), element("td", { class: "n" })); body.append(row); }
      const link = row.querySelector("a");
      set(link, client.name);
      const target = `#/client/${encodeURIComponent(client.name)}`;
      if (link.getAttribute("href") !== target) link.setAttribute("href", target);
      set(row.children[1], client.server);
      set(row.children[2], seen(client));
      row.children[2].className = client.online ? "" : "dim";
      set(row.children[3], number(client.backlog));
      set(row.children[4], size(client.backlog_bytes));
    });
    while (body.childElementCount > page.clients.length) body.lastChild.remove();
    back.disabled = stack.length < 2;
    on.disabled = !page.more;
    const names = page.clients;
    words.textContent = names.length ? `${names[0].name} to ${names.at(-1).name}` : "No clients. Register one above.";
  }

  function set(node, text) { if (node.textContent !== text) node.textContent = text; }
  function say(text, bad = false) { note.textContent = text; note.classList.toggle("bad", bad); }

  const search = () => { stack = [before(find.value)]; load(); };
  const prevent = (event) => { event.preventDefault(); search(); };
  const forward = () => { const last = body.lastElementChild?.querySelector("a")?.textContent; if (last && last !== stack.at(-1)) { stack.push(last); load(); } };
  const backward = () => { if (stack.length > 1) { stack.pop(); load(); } };
  const register = async (event) => {
    event.preventDefault();
    const field = document.getElementById("register-name");
    try {
      const client = await request("POST", "/clients", { name: field.value }, true);
      say(`${client.name} is registered, assigned to ${client.server}.`);
      field.value = "";
      load();
    } catch (error) { say(error.message, true); }
  };
  find.addEventListener("input", search);
  find.form.addEventListener("submit", prevent);
  form.addEventListener("submit", register);
  back.addEventListener("click", backward);
  on.addEventListener("click", forward);
  load();
  return () => {
    over = true;
    clearTimeout(timer);
    find.removeEventListener("input", search);
    find.form.removeEventListener("submit", prevent);
    form.removeEventListener("submit", register);
    back.removeEventListener("click", backward);
    on.removeEventListener("click", forward);
    say("");
  };
}
