// A cluster of three servers behind the proxy, and a browser that uses the console as a person would.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { inspect, isDeepStrictEqual } from "node:util";
import { chromium } from "playwright-core";
import { Cluster, TIMEOUT_MS, until } from "../../harness/harness.mjs";

const { CHROMIUM, PROXY_URL, SCREENSHOTS, SERVERS, WORK } = process.env;

export const BASE = `${PROXY_URL}/mq/`;
export const TOKEN = readFileSync(`${WORK}/cluster/admin.toml`, "utf8").match(/rst_\w+/)[0];

export const cluster = new Cluster({ servers: SERVERS.split(","), basePath: "/mq", token: TOKEN });
/** The remote of bridges. */
export const hub = new Cluster({ names: ["hub"] });
let browser;

export async function start() {
  await hub.start();
  const remote = `name=hub,url=restante://${hub.servers[0]}`;
  await cluster.start((name) => ["--config", `${WORK}/cluster/servers/${name}/restante.toml`, "--remote", remote]);
  browser = await chromium.launch({ executablePath: CHROMIUM });
}

export async function stop() {
  await browser?.close();
  await cluster.close();
  await hub.close();
}

/** Waits until `read()` returns `expected`. */
export async function eventually(read, expected) {
  let actual;
  const matches = async () => {
    actual = await read();
    return isDeepStrictEqual(actual, expected);
  };
  await until(matches, { describe: () => `${inspect(expected)}; the last value was ${inspect(actual)}`, intervalMs: 50 });
}

/** Sends a request through the proxy until a server gives a definite answer, and returns its status and body. */
export async function call(method, path, body, token = TOKEN) {
  const headers = { Authorization: `Bearer ${token}`, "Content-Type": "application/json" };
  if (method === "POST" && path.startsWith("messages")) headers["Idempotency-Key"] = randomUUID();
  let answer;
  const isDefinite = async () => {
    answer = await fetch(`${BASE}v1/${path}`, { method, headers, body: JSON.stringify(body) })
      .then(async (response) => ({ status: response.status, text: await response.text() }))
      .catch((error) => ({ status: 599, text: String(error.cause) }));
    return answer.status < 500;
  };
  await until(isDefinite, { describe: () => `an answer to ${method} ${path}: ${answer.text}`, intervalMs: 100 });
  return { status: answer.status, body: answer.text && JSON.parse(answer.text) };
}

/** Like `call`, for a request that must succeed. A repeated creation may find that the first attempt did. */
export async function api(method, path, request) {
  const { status, body } = await call(method, path, request);
  assert.ok(status < 300 || body.code === "already_exists", `${method} ${path}: ${JSON.stringify(body)}`);
  return body;
}

/** A browser window with its own cookies. It records what must never happen in `errors`. */
export class Window {
  errors = [];

  static async open() {
    const window = new Window();
    const page = await (
      await browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1440, height: 900 } })
    ).newPage();
    page.setDefaultTimeout(TIMEOUT_MS);
    page.on("pageerror", (error) => window.errors.push(error.stack));
    page.on("dialog", (dialog) => window.errors.push(`a script opened a ${dialog.type()}`));
    // Chromium also logs each failed request. Those are expected while servers fail, and are judged by their status.
    page.on(
      "console",
      (message) =>
        message.type() === "error" &&
        !message.text().startsWith("Failed to load resource") &&
        window.errors.push(message.text()),
    );
    page.on(
      "response",
      (response) =>
        [400, 403, 405].includes(response.status()) &&
        window.errors.push(`${response.status()} from ${response.url()}`),
    );
    page.on(
      "request",
      (request) =>
        request.url().startsWith("blob:") ||
        `${request.url()}/`.startsWith(BASE) ||
        window.errors.push(`a request to ${request.url()}`),
    );
    window.page = page;
    window.dialog = page.getByRole("dialog");
    await window.load(BASE.slice(0, -1), page.getByRole("heading", { name: "Log in" }));
    return window;
  }

  /** Loads `url` and waits for `expected`. The proxy has no server for a moment while its health checks catch up. */
  async load(url, expected) {
    const isLoaded = async () => {
      await this.page.goto("about:blank");
      const response = await this.page.goto(url);
      return (
        response.ok() &&
        (await this.page.evaluate(
          () =>
            !document.getElementById("starting") &&
            [...document.querySelectorAll("link[rel=stylesheet]")].every((link) => link.sheet?.cssRules.length > 0),
        ))
      );
    };
    await eventually(() => isLoaded().catch(String), true);
    await expected.waitFor();
  }

  async logIn(fields) {
    await this.click("API token or JWT" in fields ? "Token" : "Password");
    await this.fill(fields, this.page);
    await this.click("Log in");
  }

  /** Goes to a route, and waits for the page with this `title`. */
  async go(route, title) {
    await this.page.evaluate(
      (hash) =>
        location.hash === hash ||
        new Promise((resolve) => {
          addEventListener("hashchange", () => setTimeout(resolve), { once: true });
          location.hash = hash;
        }),
      `#/${route}`,
    );
    await this.page.getByRole("heading", { level: 1, name: title, exact: true }).waitFor();
  }

  click = (name, scope = this.page) => scope.getByRole("button", { name, exact: true }).click();

  see = (text, scope = this.page) => scope.getByText(text).first().waitFor();

  tab = (name) => this.page.getByRole("navigation", { name: "Sections" }).getByRole("link", { name }).click();

  row = (text) => this.page.getByRole("row").filter({ hasText: text });

  /** Waits until the key figure with this label has the value. */
  figure = (label, value) =>
    eventually(() => this.page.locator(`.figures dt:text-is("${label}") + dd`).allTextContents(), [value]);

  /** Waits until the message browser lists these payloads. */
  messages = (payloads) => eventually(() => this.page.locator(".summary code").allTextContents(), payloads);

  /** Saves a screenshot once the page has loaded, if `SCREENSHOTS` names a folder. */
  async capture(name) {
    if (!SCREENSHOTS) return;
    await eventually(() => this.page.locator(".loading, .toast").count(), 0);
    await this.page.screenshot({ path: `${SCREENSHOTS}/${name}.png` });
  }

  openMessage = (text) => this.page.locator(".summary").filter({ hasText: text }).click();

  /** Sets form fields by their labels. */
  async fill(fields, scope = this.dialog) {
    for (const [label, value] of Object.entries(fields)) {
      const control = scope.getByLabel(label, { exact: true });
      const [tag, isFolded] = await control.evaluate((element) => [
        element.tagName,
        element.closest("details:not([open])") !== null,
      ]);
      if (isFolded) await scope.getByText("More options").click();
      if (typeof value === "boolean") await control.setChecked(value);
      else if (tag === "SELECT") await control.selectOption({ label: value });
      else await control.fill(value);
    }
  }

  /** Opens a dialog with `button`, fills in its `fields` and confirms it. */
  async act(button, confirm, fields = {}, scope = this.page) {
    await this.click(button, scope);
    await this.fill(fields);
    await this.confirm(confirm);
  }

  /**
   * Presses a dialog's button, and waits until that dialog has closed.
   *
   * A slow machine may hold an election at any time, which leaves the outcome unknown. The action is then repeated as a
   * person would, and may find that it was done already. So each test checks the state afterwards.
   */
  async confirm(name) {
    const button = this.dialog.getByRole("button", { name, exact: true });
    for (let isRepeated = false; ; isRepeated = true) {
      const dialog = await this.dialog
        .filter({ has: this.page.getByRole("button", { name, exact: true }) })
        .elementHandle();
      await button.click();
      const outcome = await this.page.waitForFunction(
        (dialog) => (dialog.isConnected ? dialog.querySelector("[role=alert]")?.textContent : "closed"),
        dialog,
      );
      const text = await outcome.jsonValue();
      if (text === "closed") return;
      if (text.includes("may have taken effect")) continue;
      assert.ok(isRepeated, text);
      return this.dialog.locator(".cancel").click();
    }
  }
}
