// The tests share one cluster and one administrator's window, and run in order.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, afterEach, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import mqtt from "mqtt";
import { TIMEOUT_MS, until } from "../../harness/harness.mjs";
import { BASE, TOKEN, Window, api, call, cluster, eventually, hub, start, stop } from "./support.mjs";
import { Worker } from "./worker.mjs";

const PASSWORD = "correct hörse";
const HOSTILE = `<img src=x onerror=alert(1)> a/b?c#d%e ${"w".repeat(120)}`;
/** Some tests leave stuck work behind, which degrades the work but not the servers. */
const SERVERS_HEALTHY = /Cluster healthy|Work degraded/;
let admin, page, renderer;

const send = (to, payloads, options) =>
  api("POST", "messages/batch", { messages: payloads.map((payload) => ({ to, payload, ...options })) });
const numbered = (from, to) => Array.from({ length: to - from + 1 }, (_, index) => `number ${from + index}`);
const stats = async (queue) => (await api("GET", `queues/${queue}`)).stats;
const statusOf = async (path, token) => (await call("GET", path, undefined, token)).status;
const verdict = () => page.getByRole("region", { name: "Health" });
const problem = (text) => verdict().getByRole("listitem").filter({ hasText: text });
const why = () => page.getByRole("region", { name: /^Why|^What it is doing/ });
const jobRows = () => page.getByRole("table", { name: "Jobs", exact: true }).locator("tbody tr");
const orders = (customer, from, to) =>
  Array.from({ length: to - from + 1 }, (_, index) => JSON.stringify({ customer, order: from + index }));
const render = (group, payloads) => send({ queue: "renders" }, payloads, { group, headers: { task: "render_invoice" } });

/** Waits until the server reports this problem, which takes a minute for work that stands still. */
async function reported(queue, code) {
  const isReported = async () => (await api("GET", "cluster")).problems.some((it) => it.queue === queue && it.code === code);
  await until(isReported, { describe: () => `${code} in ${queue}`, intervalMs: 500, timeoutMs: 60_000 + TIMEOUT_MS });
}

before(async () => {
  await start();
  // This work stands still from now on, so that its tests need not wait for the server to report it.
  await api("PUT", "queues/forsaken");
  await send({ queue: "forsaken" }, numbered(1, 1000));
  await api("PUT", "queues/renders", { group_concurrency_limit: 2 });
  await render("acme", orders("acme", 1, 12));
  renderer = new Worker("renders", { slots: 4, hangsFor: "acme" });
  await api("PUT", "queues/invoices");
  await send({ queue: "invoices" }, numbered(1, 30));
  await api("POST", "queues/invoices/receive", { max_messages: 2, lease_ms: 3_600_000, name: "biller", pid: 7 });
  admin = await Window.open();
  page = admin.page;
});

afterEach(() => assert.deepEqual(admin.errors.splice(0), []));
after(async () => {
  await renderer?.stop();
  await stop();
});

test("an administrator logs in with a token, and sees the cluster's health first", async () => {
  await admin.logIn({ "API token or JWT": "rst_wrong" });
  await admin.see(/authentication failed/i, page.getByRole("alert"));
  await admin.logIn({ "API token or JWT": TOKEN });
  await admin.see(SERVERS_HEALTHY, verdict());
  await admin.see("3 of 3", verdict());
  await eventually(() => page.locator(".plot canvas").count(), 3);
  assert.deepEqual(await page.evaluate(() => [document.cookie, localStorage.length, sessionStorage.length]), [
    "",
    0,
    0,
  ]);
});

test("a queue is created, filled, browsed, changed, purged and deleted", async () => {
  const json = '{"id":12345678901234567890,"price":1.10,"tags":[],"note":"<script>alert(1)</script> \\"a\\":"}';
  await admin.go("queues", "Queues");
  await admin.act("Create queue", "Create queue", { Name: "jobs", Lease: "2m" });
  await admin.act("Send message", "Send", { Payload: json, Headers: "trace: <b>7</b>" });
  await admin.act("Send message", "Send", { Payload: "AP8QQQ==", Format: "Binary, written in base64" });
  await admin.act("Send message", "Send", { Payload: "later", Delay: "1h" });
  await admin.tab("Messages");
  await admin.messages([json, "Binary, 4 B"]);

  await admin.openMessage("12345678901234567890");
  const payload = () => page.locator(".payload pre").textContent();
  await eventually(
    payload,
    '{\n  "id": 12345678901234567890,\n  "price": 1.10,\n  "tags": [],\n  "note": "<script>alert(1)</script> \\"a\\":"\n}',
  );
  await admin.see("<b>7</b>");
  await admin.see("application/json");
  await admin.openMessage("Binary");
  await admin.see("00 ff 10 41");
  const [download] = await Promise.all([page.waitForEvent("download"), admin.click("Download the payload")]);
  assert.equal(readFileSync(await download.path(), "hex"), "00ff1041");
  await admin.act("Delete message", "Delete 1 message");
  await admin.messages([json]);

  await admin.tab("Delayed");
  await admin.openMessage("later");
  await admin.act("Cancel message", "Delete 1 delayed message");
  await admin.see("Nothing is delayed");

  await admin.tab("Settings");
  await admin.click("Edit settings");
  await admin.fill({ "Maximum size": "lots" });
  await admin.click("Save");
  await admin.see("Maximum size must be a size", admin.dialog);
  await admin.fill({ "Maximum size": "1.5 MiB", "When full": "Drop the oldest", "Attempts before dead-lettering": "" });
  await admin.confirm("Save");
  await admin.click("Pause");
  await admin.see(/^Paused$/, page.locator(".page-header"));
  const { lease_ms, max_bytes, overflow, max_attempts, paused } = (await api("GET", "queues/jobs")).settings;
  assert.deepEqual(
    [lease_ms, max_bytes, overflow, max_attempts, paused],
    [120_000, 1.5 * 2 ** 20, "drop-oldest", null, true],
  );
  await admin.click("Resume");
  await page.getByRole("button", { name: "Pause", exact: true }).waitFor();

  // Enter alone does not confirm a destructive action.
  await admin.figure("Backlog", "1");
  await admin.click("Purge");
  await admin.see("Purge 1 message", admin.dialog);
  await page.keyboard.press("Enter");
  await admin.dialog.waitFor({ state: "detached" });
  assert.equal((await stats("jobs")).ready, 1);
  await admin.act("Purge", "Purge 1 message");
  await admin.figure("Backlog", "0");
  await admin.act("Delete queue", "Delete queue and 0 messages");
  assert.equal(await statusOf("queues/jobs"), 404);
});

test("dead letters show their reason, and are redriven", async () => {
  await api("PUT", "queues/payments", { lease_ms: 5000, max_attempts: null });
  await send({ queue: "payments" }, numbered(1, 3));
  await eventually(async () => {
    const { messages } = await api("POST", "queues/payments/receive", { max_messages: 3 });
    for (const { lease } of messages)
      await call("POST", `leases/${lease}/nack`, { action: "dead_letter", reason: "card <declined>" });
    return (await stats("payments")).counters.dead_lettered;
  }, 3);
  await admin.go("queues", "Queues");
  await admin.row("payments").getByRole("link", { name: "3", exact: true }).waitFor();
  await page.getByRole("link", { name: "payments.dlq" }).click();
  await admin.see("card <declined>");
  await admin.openMessage("number 2");
  await admin.see(/card <declined>\s*Dead-lettered from queue payments after/);
  await admin.act("Redrive message", "Redrive 1 message");
  await admin.figure("Backlog", "2");
  await admin.act("Redrive", "Redrive 2 messages");
  await admin.see("The queue is empty");
  assert.equal((await stats("payments")).ready, 3);
});

test("a queue gets limits, and its jobs are looked up, run now and cancelled", async () => {
  await admin.go("queues", "Queues");
  await admin.act("Create queue", "Create queue", { Name: "reports", "Keep results for": "1h" });
  await admin.tab("Settings");
  await admin.act("Edit settings", "Save", { "Maximum jobs in flight": "1", "Rate limit in jobs": "50" });
  assert.deepEqual((await api("GET", "queues/reports")).settings.rate_limit, { count: 50, per_ms: 1000, burst: 10 });
  const [{ message_id: later }] = (await send({ queue: "reports" }, ["later"], { delay_ms: 3_600_000 })).outcomes;
  await admin.go("queues", "Queues");
  await eventually(async () => (await admin.row("reports").getByRole("cell").allTextContents()).slice(2, 5).map((text) => text.trim()), ["0", "0", "1"]);

  await send({ queue: "reports" }, ["now"]);
  const worker = { name: "reporter", host: "web-1", pid: 4711, lease_ms: 3_600_000 };
  const [job] = (await api("POST", "queues/reports/receive?wait=30", worker)).messages;
  await api("POST", `leases/${job.lease}/progress`, { progress: "page <17>" });
  await admin.go("queues/reports", "reports");
  await admin.see("web-1, pid 4711", admin.row("reporter"));
  async function show(id) {
    await admin.go("queues/reports/jobs", "reports");
    await admin.fill({ "Job id": String(id) }, page);
    await admin.click("Show job");
  }
  await show(later);
  // The page's own button has the same name, and appears earlier.
  await admin.click("Run now", page.getByRole("list", { name: "What helps" }));
  await admin.go("queues/reports", "reports");
  await admin.see("1 Queue limit", why());
  await show(later);
  await admin.act("Cancel job", "Cancel the job");
  await admin.see(/^Cancelled$/, page.locator(".page-header"));
  await show(job.message_id);
  await admin.see("page <17>");
  await api("POST", `leases/${job.lease}/ack`, { result_json: { pages: 40 } });
  await eventually(() => page.locator("pre[aria-label=Result]").allTextContents(), ['{\n  "pages": 40\n}']);
  await admin.go("queues/reports.dlq", "reports.dlq");
  await admin.see("No dead letters");
});

/** Sends `count` jobs of a task to a queue that has no ready ones, and fails each once. */
async function fail(queue, task, count, reason, options) {
  const payloads = Array.from({ length: count }, (_, order) => JSON.stringify({ order }));
  await send({ queue }, payloads, { headers: { task }, ...options });
  await eventually(async () => {
    const { messages } = await api("POST", `queues/${queue}/receive`, { max_messages: 50, name: "clerk" });
    await Promise.all(messages.map(({ lease, offset }) => call("POST", `leases/${lease}/nack`, { reason: `${reason} ${offset}` })));
    const { ready, in_flight } = await stats(queue);
    return ready + in_flight;
  }, 0);
}

const jobCounts = async (queue, state) =>
  (await api("GET", `queues/${queue}/job-counts?state=${state}`)).counts.map(({ task, jobs }) => [task, jobs]);

test("the 142 dead receipts among 252 dead jobs are retried in at most five clicks", async () => {
  await api("PUT", "queues/shop", { max_attempts: 1 });
  await fail("shop", "charge_card", 90, "CardDeclined: card");
  await fail("shop", "send_receipt", 142, "SMTPError: no answer for mail");
  await fail("shop", "resize", 20, "ValueError: bad image");
  await admin.go("", "Overview");
  await page.evaluate(() => {
    window.clicks = 0;
    addEventListener("click", () => window.clicks++, true);
  });
  await problem(/shop.*252|252.*shop/).getByRole("link", { name: "Show failures" }).click();
  await admin.act("Retry", "Retry 142 jobs", {}, admin.row("SMTPError: no answer for mail #"));
  assert.ok((await page.evaluate(() => window.clicks)) <= 5);
  assert.deepEqual(await jobCounts("shop", "ready"), [["send_receipt", 142]]);
  assert.deepEqual(await jobCounts("shop", "dead_lettered"), [["charge_card", 90], ["resize", 20]]);
});

test("jobs are searched, counted by task, and deleted in bulk through a lost response", async () => {
  await admin.tab("Jobs");
  await admin.fill({ Task: "charge_card", "Arguments contain": '"order":7}' }, page);
  await admin.see("1 job matches");
  await page.getByRole("table", { name: "Jobs" }).getByRole("link").click();
  await admin.see(/CardDeclined: card 8.*clerk/, page.getByRole("table", { name: "Attempts" }));
  await admin.see('"order": 7');
  await admin.go("queues/shop/tasks", "shop");
  await admin.see("100% in all", admin.row("resize"));
  await admin.row("resize").getByRole("link", { name: "20", exact: true }).click();
  await admin.click("Delete all");
  await admin.see("Delete 20 jobs", admin.dialog);
  await api("DELETE", "queues/shop/messages");
  await fail("shop", "resize", 1, "ValueError: after the count");
  async function loseResponse(route) {
    await admin.see("0 of 20", admin.dialog);
    await route.fetch();
    await route.abort();
  }
  await page.route("**/job-actions", loseResponse, { times: 1 });
  await admin.confirm("Delete 20 jobs");
  assert.deepEqual(await jobCounts("shop", "dead_lettered"), [["charge_card", 90], ["resize", 1]]);
});

test("a Django id leads to a job, whose graph leads to its failed dependency", async () => {
  const [{ message_id: id }] = (await send({ queue: "shop" }, ["{}"], { headers: { task: "join" }, wait: { expects: 9 } })).outcomes;
  const awaited_by = { queue: "shop", id };
  await send({ queue: "shop" }, numbered(1, 8), { awaited_by, delay_ms: 3_600_000 });
  await fail("shop", "last_part", 1, "OSError: part", { awaited_by });
  const result = "ab".repeat(16);
  await api("PUT", "topics/django.task-records/retention");
  await send({ topic: "django.task-records" }, [JSON.stringify({ queue: "shop", job: id })], { key: `enqueued:${result}` });

  await admin.go("jobs", "Jobs");
  await admin.fill({ "Job id": result }, page);
  await admin.click("Show job");
  await admin.see("0 of 9 acked, 1 failed");
  await admin.click("Failed");
  await page.getByRole("link", { name: "last_part" }).click();
  await admin.click("Retry job");
  await admin.see(/0 of 9 acked$/, page.getByRole("list", { name: "Dependents" }));
  for (const queue of ["shop", "shop.dlq"]) await call("DELETE", `queues/${queue}`);
});

test("retrying jobs need no consumers; their queue is paused for a time, and takes a unique job once", async () => {
  await api("PUT", "queues/hooks", { backoff_ms: 3_600_000, max_backoff_ms: 3_600_000, jitter_percent: 0 });
  await fail("hooks", "notify", 12, "TooManyRequests: hook");
  await admin.go("queues/hooks", "hooks");
  await admin.see("12 Next attempt", why());
  await admin.act("Pause for a time", "Pause", { Duration: "2h" });
  await admin.see(/Paused for another [12]h/);
  for (const Payload of ["1", "2"]) await admin.act("Send message", "Send", { Task: "sync", Payload, "Unique key": "k" });
  assert.deepEqual(await jobCounts("hooks", "ready"), [["sync", 1]]);
  await admin.click("Resume");
  await eventually(async () => (await api("GET", "queues/hooks")).paused_for_ms ?? null, null);
  await call("DELETE", "queues/hooks");
});

test("a schedule is created, edited, run, paused and deleted", async () => {
  await admin.go("schedules", "Schedules");
  const fields = { Name: "leap", "Queue or topic": "reports", "Cron expression": "0 3 29 2 *", Payload: "[1]" };
  await admin.act("Create schedule", "Create schedule", { ...fields, "Time zone": "Asia/Tokyo" });
  await admin.see(/-02-29 03:00:00/, page.getByRole("table", { name: "Next occurrences" }));
  await admin.act("Edit", "Save", { Group: "acme" });
  const { payload_json, group, zone } = await api("GET", "schedules/leap");
  assert.deepEqual([payload_json, group, zone], [[1], "acme", "Asia/Tokyo"]);
  await admin.act("Run now", "Send the message");
  await admin.figure("Sent", "1");
  await admin.go("schedules", "Schedules");
  await admin.click("Pause leap");
  await admin.see("Paused", admin.row("leap"));
  await page.getByRole("link", { name: "leap" }).click();
  await admin.act("Delete schedule", "Delete schedule");
  await admin.see("No schedules");
});

test("a cancel names the dependents that it ends, and a retry brings them back", async () => {
  await api("PUT", "queues/exports");
  const [{ message_id: id }] = (await send({ queue: "exports" }, ['{"order":87}'], { headers: { task: "fetch" } })).outcomes;
  const step = '[{"order":87},{"input":"result","into":"total"}]';
  await send({ queue: "exports" }, [step, step], { headers: { task: "charge" }, wait: { depends_on: [{ queue: "exports", id }] } });
  await admin.go("queues/exports", "exports");
  await admin.figure("Waiting", "2");
  await why().getByRole("link", { name: "2 Dependency" }).click();
  await admin.see("2 jobs match");
  await admin.see('{"order":87} and total = the previous result', jobRows().first().locator("td.text"));
  await jobRows().first().getByRole("link", { name: "charge" }).click();
  await admin.see("The worker adds the argument “total”");
  await eventually(() => page.locator("pre[aria-label=Arguments]").allTextContents(), ['{\n  "order": 87\n}']);
  await why().waitFor();
  await admin.capture("step");
  await why().getByRole("link", { name: String(id) }).click();
  await page.getByRole("heading", { level: 1, name: "fetch" }).waitFor();

  await admin.click("Cancel job");
  await admin.see(/also cancels 2 jobs that depend on it.*can be retried for 1h/, admin.dialog);
  assert.deepEqual(await admin.dialog.getByRole("button").allTextContents(), ["Keep the job", "Cancel 3 jobs"]);
  await admin.capture("cancel");
  await admin.confirm("Cancel 3 jobs");
  await admin.see(/can be retried until .* brings back 2 jobs/);
  await admin.capture("cancelled");
  await admin.act("Retry job", "Retry 3 jobs");
  await eventually(() => jobCounts("exports", "ready,waiting"), [["charge", 2], ["fetch", 1]]);

  await admin.go("jobs", "Jobs");
  await api("PUT", "queues/reports");
  await send({ queue: "reports" }, ['{"order":87}'], { priority: 2, key: "order-87" });
  await admin.fill({ "Arguments contain": '"order":87' }, page);
  await eventually(() => jobRows().locator("td:nth-child(2)").allTextContents(), ["exports", "exports", "exports", "reports"]);
  await admin.capture("search");
  await admin.act("More filters", "Filter", { Priority: "2", "Ordering key": "order-87" });
  await eventually(() => jobRows().locator("td:nth-child(2)").allTextContents(), ["reports"]);
  for (const queue of ["exports", "reports"]) await call("DELETE", `queues/${queue}`);
});

test("the overview lists the server's problems, which are muted and unmuted", async () => {
  await api("POST", "clients", { name: "absent" });
  await send("absent", numbered(1, 1000));
  await reported("forsaken", "no_consumer");
  await admin.go("", "Overview");
  await admin.see("Work degraded", verdict());
  await admin.see("absent", page.getByRole("table", { name: "Fullest inboxes" }));
  assert.equal(await problem("absent").count(), 0, "a client may be offline");
  await admin.act("Mute", "Mute the problem", { Duration: "2h" }, problem("forsaken"));
  await admin.see("Muted:", problem("forsaken"));
  await admin.see("forsaken", verdict().getByRole("listitem").last());
  await admin.capture("muted");
  await admin.click("Unmute", problem("forsaken"));
  await problem("forsaken").getByRole("button", { name: "Mute", exact: true }).waitFor();
  await problem("forsaken").getByRole("link", { name: "Show why" }).click();
  await admin.see("1,000 No consumer", why());
  await call("DELETE", "queues/forsaken");
  await call("DELETE", "clients/absent");
});

test("one customer's hung task is found from the overview and resolved, while the others' jobs flow", async (context) => {
  await page.setViewportSize({ width: 1366, height: 800 });
  context.after(() => page.setViewportSize({ width: 1440, height: 900 }));
  const sent = orders("acme", 1, 12);
  let isSending = true;
  const sending = (async () => {
    for (let order = 100; isSending; order++) {
      const customer = ["globex", "initech", "umbrella"][order % 3];
      sent.push(...orders(customer, order, order));
      await Promise.all([render(customer, sent.slice(-1)), sleep(200)]);
    }
  })();
  const stopSending = () => {
    isSending = false;
    return sending;
  };
  context.after(stopSending);
  async function othersFlow() {
    const before = renderer.done.length;
    await eventually(() => renderer.done.length >= before + 3, true);
  }

  await reported("renders", "job_stuck");
  await othersFlow();
  await admin.go("", "Overview");
  await admin.see("Work degraded", verdict());
  await problem("renders").getByText("What to do").click();
  await admin.see("restante job requeue renders", problem("renders"));
  await admin.capture("1-overview");
  await problem("renders").getByRole("link", { name: "renders" }).click();
  await admin.see("acme", why());
  await admin.see("10 Behind its group", why());
  await admin.figure("Consumers", "1");
  await eventually(() => page.getByRole("table", { name: "Consumers" }).locator("tbody tr").count(), 1);
  await admin.capture("2-why");

  // The count leads to the same jobs, five of which are visible without scrolling.
  await why().getByRole("link", { name: "10 Behind its group" }).click();
  await admin.see("10 jobs match");
  await eventually(() => jobRows().locator(".labels a").allTextContents(), Array(10).fill("acme"));
  await admin.capture("3-jobs");
  const fifth = await jobRows().nth(4).boundingBox();
  assert.ok(fifth.y + fifth.height <= 800 && (await page.evaluate(() => scrollY)) === 0, JSON.stringify(fifth));

  await jobRows().first().getByRole("link", { name: "render_invoice" }).click();
  await why().waitFor();
  await admin.capture("4-blocked-job");
  await why().getByRole("link", { name: /^\d+$/ }).click();
  await admin.see(/^In flight$/, page.locator(".page-header"));
  await admin.click("Pause group", page.locator(".page-header"));
  await admin.capture("5-pause");
  await admin.confirm("Pause the group");
  await admin.click("Requeue job", why());
  await admin.see("no other job ends", admin.dialog);
  await admin.capture("6-requeue");
  await admin.confirm("Requeue the job");
  await admin.see(/^Blocked$/, page.locator(".page-header"));

  await admin.go("queues/renders/jobs?group=acme&state=in_flight", "renders");
  await admin.act("Requeue all", "Requeue 1 job");
  await admin.tab("Activity");
  await admin.see("12 Paused", why());
  await page.getByRole("list", { name: /problem/ }).waitFor({ state: "detached" });
  await othersFlow();
  await admin.capture("7-paused");

  renderer.hangsFor = null;
  await admin.click("Resume group", why());
  await stopSending();
  await eventually(() => renderer.done.toSorted(), sent.toSorted());
  const { counters } = await stats("renders");
  assert.deepEqual([counters.acked, counters.cancelled, counters.dead_lettered], [sent.length, 0, 0]);
  await admin.figure("Backlog", "0");
  await admin.capture("8-resolved");
  await renderer.stop();
});

test("a family is retained, and searched by key", async () => {
  await admin.go("topics", "Topics");
  await admin.act("Create topic", "Create topic", { Name: "users.>" });
  await send({ topic: "users.new" }, ["first"], { key: "ann" });
  await send({ topic: "users.moved" }, ["second"], { key: "bob" });
  await admin.tab("Messages");
  await admin.messages(["second", "first"]);
  await admin.see("users.moved");
  await admin.act("Key…", "Show", { Key: "ann" });
  await admin.messages(["first"]);
});

test("a topic is subscribed to, published to and browsed, and its cursor is moved", async () => {
  await api("PUT", "queues/audit");
  await admin.go("topics", "Topics");
  await admin.act("Create topic", "Create topic", {
    Name: "orders.new",
    "Retain its messages": true,
    "Maximum age": "7d",
  });
  await admin.tab("Subscriptions");
  await admin.act("Add subscription", "Subscribe", { Name: "audit" });
  await admin.act("Publish message", "Publish", { Payload: "number 1" });
  await admin.act("Unsubscribe", "Unsubscribe", {}, admin.row("audit"));
  await admin.see("No subscriptions");
  await send({ topic: "orders.new" }, numbered(2, 30));
  assert.equal((await stats("audit")).ready, 1);

  await admin.tab("Messages");
  await admin.messages(numbered(6, 30).reverse());
  await admin.click("Next page");
  await admin.messages(numbered(1, 5).reverse());
  await admin.act("Offset…", "Show", { Offset: "28" });
  await admin.messages(numbered(28, 30));

  const cursor = "topics/orders.new/cursors/billing";
  await api("PUT", cursor, { start: "earliest" });
  await admin.tab("Activity");
  await admin.act("Move billing", "Continue", { "Continue at": "An offset", Offset: "21" });
  await admin.confirm("Move and skip 20 messages");
  assert.equal((await api("GET", cursor)).lag, 10);
  await admin.figure("Cursor lag", "10");
  await admin.act("Move billing", "Continue", { "Continue at": "A time", Time: "2020-01-01T00:00" });
  await admin.confirm("Move and replay 20 messages");
  assert.equal((await api("GET", cursor)).lag, 30);
});

test("two clients are registered at chosen servers and exchange messages", async () => {
  for (const [name, server] of [
    ["bob", "c"],
    ["alice", "b"],
  ]) {
    await admin.go("clients", "Clients");
    await admin.act("Register client", "Register client", { Name: name, Server: server });
    await admin.see(`Server ${server}`);
  }
  await admin.click("Send as this client");
  await admin.fill({ Name: "nobody", Payload: "hello <b>bob</b>" });
  await admin.click("Send");
  await admin.see(/registered/, admin.dialog.getByRole("alert"));
  await admin.fill({ Name: "bob" });
  await admin.confirm("Send");

  await admin.go("clients/bob", "bob");
  await admin.openMessage("hello <b>bob</b>");
  await admin.act("Reply", "Send", { Payload: "hello alice" });
  await admin.act("Ack this page", "Ack 1 message");
  await admin.see("The inbox is empty");
  await admin.go("clients/alice", "alice");
  await admin.messages(["hello alice"]);
  await send("alice", ["it arrives by itself"]);
  await admin.messages(["hello alice", "it arrives by itself"]);
  await admin.figure("Backlog", "2");
  await admin.act("Deregister client", "Deregister and delete 2 messages");
  assert.equal(await statusOf("clients/alice"), 404);
});

test("a table is searched, sorted and paged, also by keyboard, and its URL keeps that", async () => {
  const name = (number) => `sensor-${String(number).padStart(2, "0")}`;
  const names = (from, to) => Array.from({ length: to - from + 1 }, (_, index) => name(from + index));
  const shown = () => page.locator("tbody .name > a").allTextContents();
  await Promise.all(names(1, 60).map((name) => api("POST", "clients", { name })));
  await send(name(42), ["one"]);
  await admin.go("clients", "Clients");
  await eventually(async () => (await shown())[0], name(42));

  await eventually(async () => {
    await page.keyboard.press("/");
    return page.evaluate(() => document.activeElement.type);
  }, "search");
  await page.keyboard.type("SENSOR");
  await admin.see("1–50 of 60");
  await page.getByRole("button", { name: "Name" }).press("Enter");
  await eventually(shown, names(1, 50));
  await admin.click("Next page");
  await eventually(shown, names(51, 60));
  await admin.load(page.url(), page.getByText("51–60 of 60"));
  await admin.click("With a backlog");
  await eventually(shown, [name(42)]);
});

test("a restricted user sees only what it may, until it is disabled", async () => {
  await admin.go("access/roles", "Access");
  await admin.act("Create role", "Create role", {
    Name: "auditor",
    Permissions: "consume queue:audit\nconsume queue:payments",
  });
  await admin.tab("Users");
  await admin.act("Create user", "Create user", { Name: "ann", auditor: true, Password: PASSWORD });

  const ann = await Window.open();
  await ann.logIn({ User: "ann", Password: PASSWORD });
  await ann.see("consume queue:audit");
  const links = await ann.page.getByRole("navigation", { name: "Main" }).getByRole("link").allTextContents();
  assert.deepEqual(links, ["Overview", "Queues", "Jobs", "Workers", "Schedules", "Topics", "Clients", "AMQP", "MQTT", "Bridges", "Usage", "Quotas", "API reference"]);
  await ann.go("quotas", "Quotas");
  await ann.row("default").waitFor();
  await ann.go("queues", "Queues");
  await eventually(() => ann.page.locator("tbody .name > a").allTextContents(), ["payments", "audit", "payments.dlq"]);
  await ann.go("queues/audit/messages", "audit");
  await ann.messages(["number 1"]);
  assert.equal(await ann.page.locator(".page-header button").count(), 0);
  assert.deepEqual(ann.errors, []);
  await ann.go("queues/invoices", "invoices");
  await ann.see("monitor queue:invoices");

  await admin.act("Edit ann", "Save", { Disabled: true });
  await ann.see("Your session has ended");
  assert.doesNotMatch(await ann.page.textContent("body"), /invoices/);
  await ann.page.context().close();
});

test("a token is shown once, and revoked", async () => {
  await api("POST", "users", { name: "robot", roles: ["app"] });
  await admin.go("access/tokens", "Access");
  await admin.act("Create token", "Create token", { User: "robot" });
  const token = await admin.dialog.locator(".secret").textContent();
  await admin.confirm("Done");
  await eventually(() => statusOf("queues", token), 200);
  for (const { id } of (await api("GET", "tokens?user=robot")).tokens)
    await admin.act(`Revoke the token ${id} of robot`, "Revoke");
  await eventually(() => statusOf("queues", token), 401);
});

test("deleting a user names its objects, and hands them over", async () => {
  await api("POST", "users", { name: "carol", roles: ["app"] });
  const { token } = await api("POST", "tokens", { user: "carol" });
  await call("PUT", "queues/audit/subscriptions/ledger", undefined, token);
  await admin.go("access/users", "Access");
  await admin.act("Edit carol", "Save", { Disabled: true });
  await admin.see("These have stopped: subscription of queue audit to ledger");
  await admin.act("Delete the user carol", "Delete", { "Hand its objects to": "robot" });
  const owners = async () => (await api("GET", "topics/ledger/subscriptions")).subscriptions.map((it) => it.owners);
  await eventually(owners, [[{ user: "robot", is_active: true }]]);
});

test("quotas are changed, and another namespace is selected", async () => {
  await admin.go("quotas", "Quotas");
  await admin.act("Edit cluster quotas", "Save", { "Size of an inbox or queue": "2 GiB" });
  assert.equal((await api("GET", "quotas")).inbox_bytes, 2 ** 31);
  await admin.act("Create namespace", "Create namespace", { Name: "shop", Storage: "64 MiB" });
  await admin.see("of 64 MiB", admin.row("shop"));
  await admin.act("Edit the quotas of shop", "Save", { "Topics meet amq.topic": false });
  await eventually(async () => (await api("GET", "namespaces/shop")).crosses_topics, false);
  await api("PUT", "queues/baskets?namespace=shop");

  await admin.go("queues", "Queues");
  await page.getByLabel("Namespace").selectOption("shop");
  await page.waitForURL(`${BASE}?namespace=shop#/queues`);
  await eventually(() => page.locator("tbody .name > a").allTextContents(), ["baskets"]);

  await admin.go("usage", "Usage");
  await page.getByRole("table", { name: "Accounts" }).getByRole("link", { name: "Queues" }).click();
  await admin.act("Delete baskets", "Delete");
  await admin.see("No queues");
  await admin.load(BASE, verdict());
});

test("MQTT sessions and retained messages are browsed and deleted", async () => {
  const options = { clientId: "lamp", clean: false, username: "admin", password: TOKEN };
  const lamp = await mqtt.connectAsync(`mqtt://${cluster.servers[0]}`, options);
  for (const topic of ["home/hall/lamp", "home/hall/door", "home/v1.2", HOSTILE.replace("#", "")])
    await lamp.publishAsync(topic, "on", { qos: 1, retain: true });
  await lamp.subscribeAsync("commands/#", { qos: 1 });
  await lamp.endAsync();
  const entries = () => page.locator("tbody .name > a").allTextContents();
  const open = (name) => page.getByRole("link", { name, exact: true }).click();

  await admin.go("mqtt", "MQTT");
  await admin.see("Offline", admin.row("lamp"));
  await admin.act("End the session of lamp", "End session");
  await admin.see("No sessions");

  await admin.tab("Retained messages");
  await open("home/#");
  await eventually(entries, ["home/hall/#", "home/v1.2"]);
  await open("home/v1.2");
  await eventually(() => page.locator(".payload pre").textContent(), "on");
  await admin.act("Delete home/hall/#", "Delete");
  await eventually(entries, ["home/v1.2"]);
  assert.equal(await statusOf("mqtt/retained/home.hall.lamp"), 404);
});

test("a bridge is created, says why it waits, and is edited, paused and deleted", async () => {
  await admin.go("bridges", "Bridges");
  await admin.see(hub.servers[0], admin.row("Restante"));
  const fields = { Name: "up", "Topic filters": "meters.>\nalarms", Target: "One queue", "Target topic or queue": "readings" };
  await admin.click("Create bridge");
  await admin.fill({ ...fields, "Buffer size": "1 MiB" });
  await admin.capture("bridge-form");
  await admin.confirm("Create bridge");
  await send({ topic: "meters.1" }, numbered(1, 3));
  await admin.see("Waiting: missing");
  await admin.figure("Unsent", "3");
  await admin.see("Create it on that side", why());
  await admin.capture("bridge");

  await hub.api("PUT", "/queues/all", {});
  await admin.act("Edit", "Save", { "Target topic or queue": "all" });
  await admin.figure("Unsent", "0");
  assert.equal((await hub.api("GET", "/queues/all")).stats.ready, 3);
  const { from, max_bytes } = (await api("GET", "bridges/up")).definition;
  assert.deepEqual([from, max_bytes], [{ topics: ["meters.>", "alarms"] }, 2 ** 20]);

  await api("PUT", "bridges/down", { remote: "hub", direction: "inbound", from: { topics: ["commands.>"] } });
  await admin.go("bridges", "Bridges");
  await admin.see("Running", admin.row("commands.>"));
  await admin.click("Pause up");
  await admin.see("Paused", admin.row("meters.>"));
  await send({ topic: "alarms" }, numbered(1, 2));
  await admin.capture("bridges");
  await admin.go("bridges/up", "up");
  await admin.act("Delete bridge", "Delete bridge");
  await admin.see("Deleting: paused", admin.row("meters.>"));
  await admin.go("bridges/up", "up");
  await admin.click("Delete at once");
  await admin.see(/restante bridge delete up@\w+ --force/, admin.dialog);
  await admin.confirm("Delete and drop 2 messages");
  await admin.go("bridges/down", "down");
  await admin.act("Delete bridge", "Delete bridge");
  await admin.see("No bridges");
});

test("a declared queue shows its policy, the sources of its arguments and those that it ignores", async () => {
  await api("PUT", "../api/policies/%2F/keep", { pattern: "^declared$", definition: { "max-length": 500 } });
  await api("PUT", "queues/declared/declaration", { arguments: { "x-queue-type": "quorum", "x-queue-mode": "lazy" } });
  await admin.go("queues/declared/settings", "declared");
  for (const text of ["keep", "500 Policy", "20 Default", "x-queue-mode"]) await admin.see(text);
  await api("DELETE", "../api/policies/%2F/keep");
  await api("DELETE", "queues/declared");
});

test("no page is wider than a phone, whatever the names are", async () => {
  const hostile = encodeURIComponent(HOSTILE);
  await api("PUT", `queues/${hostile}`);
  const { outcomes } = await send({ queue: HOSTILE }, [HOSTILE], { key: HOSTILE, group: HOSTILE, headers: { task: HOSTILE } });
  await api("PUT", `queues/${hostile}/pauses?group=${hostile}`);
  await api("PUT", `schedules/${hostile}`, { cron: "0 0 29 2 *", to: { queue: HOSTILE }, payload: HOSTILE });
  await api("PUT", "bridges/wide", { remote: "hub", direction: "inbound", from: { queue: HOSTILE }, to: { queue: HOSTILE } });
  await api("PUT", `exchanges/${hostile}`, { type: "direct" });
  await api("POST", "bindings", { source: HOSTILE, target: HOSTILE, key: HOSTILE });
  const tabs = (kind, name, title, ids) => ids.map((id) => [`${kind}/${name}/${id}`, title]);
  const routes = [
    ["", "Overview"],
    ["queues", "Queues"],
    ["jobs", "Jobs"],
    ["jobs?text=onerror", "Jobs"],
    ["workers", "Workers"],
    [`jobs/${outcomes[0].message_id}`, HOSTILE],
    ["schedules", "Schedules"],
    [`schedules/${hostile}`, HOSTILE],
    ["topics", "Topics"],
    ["clients", "Clients"],
    ["exchanges", "AMQP"],
    [`exchanges/${hostile}`, HOSTILE],
    ["connections", "AMQP"],
    ["mqtt", "MQTT"],
    ["mqtt/retained", "MQTT"],
    ["bridges", "Bridges"],
    ["bridges/wide", "wide"],
    ["servers", "Servers"],
    ["usage", "Usage"],
    ["quotas", "Quotas"],
    ["account", "admin"],
    ["access/users", "Access"],
    ["access/roles", "Access"],
    ["access/tokens", "Access"],
    ...tabs("topics", "orders.new", "orders.new", ["activity", "messages", "settings"]),
    ...tabs("clients", "bob", "bob", ["messages", "activity", "subscriptions", "settings"]),
    ...tabs("queues", hostile, HOSTILE, ["activity", "jobs", "failures", "tasks", "settings", "messages"]),
  ];
  const overflow = () =>
    page.evaluate(() =>
      document.querySelector(".loading")
        ? "loading"
        : Math.max(
            ...[document.documentElement, ...document.querySelectorAll(".card, .table")].map(
              (box) => box.scrollWidth - box.clientWidth,
            ),
          ),
    );
  await page.setViewportSize({ width: 390, height: 844 });
  for (const [route, title] of routes) {
    await admin.go(route, title);
    await eventually(async () => [route, await overflow()], [route, 0]);
  }
  await admin.openMessage("<img");
  await admin.see("Headers");
  assert.equal(await overflow(), 0);
  assert.equal(await page.locator("main img").count(), 0);
  await admin.click("Menu");
  await page.getByRole("link", { name: "Topics" }).click();
  await page.getByRole("heading", { name: "Topics" }).waitFor();
  await page.setViewportSize({ width: 1440, height: 900 });
});

test("the console says when the proxy has no server, and a send is repeated but stored once", async () => {
  const badGateway = { status: 502, contentType: "text/html", body: "<h1>Bad Gateway</h1>" };
  await admin.go("", "Overview");
  await admin.row("invoices").first().waitFor();
  await page.route("**/v1/**", (route) => route.fulfill(badGateway));
  await admin.see(/Not updated since .* status 502/, page.getByRole("alert"));
  await admin.see("No contact", verdict());
  await admin.row("invoices").first().waitFor();
  await page.unroute("**/v1/**");
  await page.getByRole("alert").waitFor({ state: "detached" });

  // The server stores the message, but its response is lost.
  const statuses = [];
  await page.route(
    "**/v1/messages",
    async (route) => {
      statuses.push((await route.fetch()).status());
      await route.fulfill(badGateway);
    },
    { times: 1 },
  );
  await admin.go("queues/audit", "audit");
  await admin.act("Send message", "Send", { Payload: "once" });
  assert.equal((await stats("audit")).ready, 2);
  assert.match(statuses.join(), /^(201|5..)$/);
});

test("a server is drained and undrained", async () => {
  await admin.go("servers", "Servers");
  const card = page.getByRole("region", { name: "b", exact: true });
  await admin.act("Drain", "Drain server", {}, card);
  await admin.see("Drained", card);
  await admin.click("Undrain", card);
  await admin.see("Serving", card);
});

test("the console reports the leader's death and keeps working, and explains a lost quorum", async () => {
  await admin.go("", "Overview");
  await admin.see(SERVERS_HEALTHY, verdict());
  let leader;
  await eventually(async () => Boolean(({ leader } = await api("GET", "cluster")).leader), true);
  await cluster.kill(leader);
  await admin.see("Cluster degraded", verdict());
  await admin.see(`${leader} is unreachable`, verdict());
  await admin.see(`restante server remove ${leader}`, verdict());
  await admin.go("servers", "Servers");
  await admin.see("Unreachable", page.getByRole("region", { name: leader, exact: true }));
  await admin.see(new RegExp(`^[^${leader}] was elected leader`), page.getByRole("region", { name: "Events" }));
  await admin.go("queues/audit/messages", "audit");
  await admin.act("Send message", "Send", { Payload: "after the failover" });
  await admin.messages(["number 1", "once", "after the failover"]);

  // Without a leader the identity cannot be read, but a page that is loaded now must still say what is wrong.
  const [second] = cluster.running;
  await cluster.kill(second);
  await admin.see("Not updated since", page.getByRole("alert"));
  await admin.load(BASE, verdict().getByText("Cluster unavailable"));
  await cluster.heal();
  await page.getByRole("heading", { name: "Overview" }).waitFor();
  await admin.see(SERVERS_HEALTHY, verdict());
});

test("a stuck worker is listed first and disconnected, and its queue gets a timeout", async () => {
  await admin.go("queues", "Queues");
  await admin.see("Job stuck", admin.row("invoices").locator("td.wide"));
  await admin.capture("queues");
  await admin.go("workers", "Workers");
  await admin.see(/biller.*pid 7.*invoices.*No ack for/s, page.locator("tbody tr").first());
  await admin.capture("workers");
  await admin.click("Disconnect", admin.row("biller"));
  await admin.see("requeues the 2 jobs that it holds", admin.dialog);
  await admin.confirm("Disconnect the worker");
  await admin.go("queues/invoices/jobs?state=in_flight", "invoices");
  await eventually(() => jobRows().filter({ hasText: "Stopping" }).count(), 2);
  await admin.tab("Settings");
  await admin.act("Edit settings", "Save", { "Job timeout": "10m", "Keep cancelled jobs for": "2h" });
  const { job_timeout_ms, cancelled_ttl_ms } = (await api("GET", "queues/invoices")).settings;
  assert.deepEqual([job_timeout_ms, cancelled_ttl_ms], [600_000, 7_200_000]);
});

test("logging out ends the session", async () => {
  await admin.click("Log out");
  await page.getByRole("heading", { name: "Log in" }).waitFor();
  await admin.load(BASE, page.getByRole("heading", { name: "Log in" }));
});
