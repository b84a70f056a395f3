// Starts what the comment at the top of each example says, with other ports, and uses the pages as a person would.
import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { after, before, test } from "node:test";
import { chromium } from "playwright-core";
import { Cluster, Program, TIMEOUT_MS, freePort, until } from "../../harness/harness.mjs";

const pagePort = await freePort();
const ports = await Promise.all([freePort(), freePort(), freePort()]);
const servers = ports.map((port) => `127.0.0.1:${port}`);
const started = [];
let browser;

function instructions(name) {
  const top = readFileSync(`examples/browser/${name}`, "utf8").split("-->")[0].replaceAll("8000", pagePort);
  return { commands: [...top.matchAll(/^ {4}(.+) &$/gm)].map((match) => match[1]), url: top.match(/open (http\S+)/)[1] };
}

before(async () => {
  const { commands, url } = instructions("chat.html");
  assert.deepEqual(instructions("job_queue.html").commands, commands);
  // On SIGTERM, `restante cluster` also stops its servers.
  const options = { env: { RESTANTE_PORTS: ports.join(",") }, stopSignal: "SIGTERM" };
  for (const command of commands) started.push(new Program(command, ["sh", "-c", `exec env ${command}`], options).start());
  await until(() => fetch(url).then((response) => response.ok, () => false), { describe: () => url });
  await new Cluster({ servers }).untilReady();
  browser = await chromium.launch({ executablePath: process.env.CHROMIUM });
});

after(async () => {
  await browser?.close();
  await Promise.all(started.map((program) => program.stop()));
});

async function open(url) {
  const page = await browser.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  page.errors = [];
  page.on("pageerror", (error) => page.errors.push(error.message));
  page.on("console", (message) => message.text().includes("Content Security Policy") && page.errors.push(message.text()));
  page.on("request", (request) => /^(data:|blob:|http:\/\/(localhost|127\.0\.0\.1):)/.test(request.url()) || page.errors.push(request.url()));
  await page.goto(url);
  return page;
}

const openExample = (name) => open(`${instructions(name).url}?servers=${servers}`);

async function lines(page, count) {
  await page.locator("li").nth(count - 1).waitFor();
  return page.locator("li").allTextContents();
}

/** Kills the server of this test's cluster that listens on `address`. */
function kill(address) {
  const tasks = `/proc/${started[0].child.pid}/task`;
  const children = readdirSync(tasks).flatMap((task) => readFileSync(`${tasks}/${task}/children`, "utf8").match(/\d+/g) ?? []);
  process.kill(Number(children.find((child) => readFileSync(`/proc/${child}/cmdline`, "utf8").includes(`--listen\0${address}\0`))), "SIGKILL");
}

test("the API browser runs its own examples", async () => {
  const page = await open(`http://${servers[0]}/v1/docs`);
  await page.locator(".opblock-tag").first().waitFor();
  assert.ok((await page.evaluate(() => document.body.scrollHeight)) < 2500, "it starts as an overview");
  for (const tag of ["messages", "queues", "leases"]) await page.click(`#operations-tag-${tag}`);
  const execute = async (id) => {
    const operation = page.locator(`#operations-${id}`);
    await operation.locator(".opblock-summary-control").click();
    await operation.locator("button.execute").click();
    const row = operation.locator(".live-responses-table tr.response");
    return [await row.locator(".response-col_status").textContent(), JSON.parse(await row.locator(".highlight-code pre").textContent())];
  };
  assert.equal((await execute("queues-createQueue"))[0], "201");
  assert.equal((await execute("queues-sendToQueue"))[0], "201");
  assert.equal((await execute("messages-sendMessage"))[0], "201");
  const [, { messages }] = await execute("leases-receive");
  assert.deepEqual(messages.map((message) => message.payload_json), [{ resize: 17 }, { resize: 17 }]);
  assert.deepEqual(page.errors, []);
  await page.close();
});

test("the API browser explains an error code", async () => {
  const { type } = await (await fetch(`http://${servers[0]}/v1/queues/missing`)).json();
  assert.equal(type, "/v1/docs#problem-no_such_queue");
  const page = await open(`http://${servers[0]}${type}`);
  await page.locator("#problem").getByText("GET /v1/queues/{queue}", { exact: true }).click();
  await page.locator("#operations-queues-getQueue.is-open").waitFor();
  assert.deepEqual(page.errors, []);
  await page.close();
});

for (const run of [1, 2]) {
  test(`the job queue retries and dead-letters, run ${run}`, async () => {
    const page = await openExample("job_queue.html");
    await page.click("#submit");
    assert.deepEqual((await lines(page, 8)).sort(), [
      "cat.png, attempt 1: acked",
      "corrupt.png, attempt 1: retrying (not an image)",
      "corrupt.png, attempt 2: retrying (not an image)",
      "corrupt.png, attempt 3: dead_lettered (not an image)",
      "dog.png, attempt 1: acked",
      "flaky.png, attempt 1: retrying (the storage timed out)",
      "flaky.png, attempt 2: acked",
      "owl.png, attempt 1: acked",
    ]);
    assert.deepEqual(page.errors, []);
    await page.close();
  });
}

// The second run starts with the first server down, and shows the first run's messages as history.
const history = [];
for (const run of [1, 2]) {
  test(`the chat survives the death of its server, run ${run}`, async () => {
    const pages = { alice: await openExample("chat.html"), bob: await openExample("chat.html") };
    const say = async (author, text) => {
      await pages[author].fill("[name=author]", author);
      await pages[author].fill("[name=text]", text);
      await pages[author].click("button");
      history.push(`${author}: ${text}`);
    };
    const expectHistory = async () => {
      for (const page of Object.values(pages)) assert.deepEqual(await lines(page, history.length), history);
    };
    await say("alice", "hello");
    await expectHistory();
    await say("bob", "one");
    if (run === 1) kill(servers[0]);
    await say("bob", "two");
    await say("bob", "three");
    await expectHistory();
    await say("alice", "bye");
    await expectHistory();
    for (const page of Object.values(pages)) {
      assert.ok(!(await page.textContent("#status")).includes(servers[0]));
      assert.deepEqual(page.errors, []);
      await page.close();
    }
  });
}
