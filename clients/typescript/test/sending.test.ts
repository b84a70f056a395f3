import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import {
  BatchError,
  ClosedError,
  connect,
  InvalidArgumentError,
  LimitExceededError,
  NotFoundError,
  OutcomeUnknownError,
  RejectedError,
  Tasks,
} from "restante";
import { Cluster, collect, freePort, range, setTimeoutMs, until } from "./cluster.js";
import { FaultyProxy } from "./proxy.js";

const cluster = await Cluster.start();
const [server] = cluster.servers as [string];
const isBatch = (request: string) => request.includes("/batch");

test("a wrong argument is named", async (t) => {
  const client = cluster.connect(t);
  const queue = client.queue("q");
  const cases: [() => unknown, RegExp][] = [
    [() => connect({ servers: "localhost" }), /"localhost" is not valid; use host:port/],
    [() => connect({ servers: "redis://localhost:6379" }), /redis:\/\/localhost:6379/],
    [() => connect({ servers: "example.com:80", token: "secret" }), /example.com without TLS/],
    [() => connect({ server: "a:1" } as never), /no option "server"/],
    [() => client.queue(""), /name of a queue/],
    [() => client.queue(".."), /cannot be named in a URL/],
    [() => queue.send("x", { delay: 5 } as never), /no option "delay"; use one of .*delayMs/],
    [() => queue.send("x", { priority: 4 }), /priority must be an integer from 0 to 3/],
    [() => queue.send(undefined as never), /payload cannot be written as JSON/],
    [() => queue.send(Promise.resolve({ id: 1 })), /payload is an instance of Promise/],
    [() => new Tasks(client).declare<object>("t").enqueue(new Map([["id", 1]])), /task "t" is an instance of Map/],
    [() => queue.declare({ maxAttempts: Number.NaN }), /maxAttempts/],
    [() => client.worker({ q: () => {} }, { concurrency: 0 }), /concurrency/],
    [() => client.topic("t").read({ start: "first" as never }), /start must be/],
    [() => client.schedule("s").put({ to: { queue: "q" } }), /either cron or everyMs/],
  ];
  for (const [call, message] of cases)
    await assert.rejects(async () => call(), { name: "InvalidArgumentError", message });
});

test("wrong addresses fail without waiting for the timeout, and are named", async (t) => {
  const other = createServer((_, response) => response.writeHead(404).end("<h1>Not Found</h1>")).listen(0, "127.0.0.1");
  await once(other, "listening");
  t.after(() => other.close());
  const servers = [`127.0.0.1:${await freePort()}`, `127.0.0.1:${(other.address() as AddressInfo).port}`];
  const client = cluster.connect(t, { servers, timeoutMs: 2 ** 30 });
  const message = new RegExp(`${servers[0]}: connect ECONNREFUSED.*${servers[1]}.*not from Restante`);
  await assert.rejects(client.queue("q").send("x"), { name: "UnavailableError", message });
  await assert.rejects(cluster.connect(t, { servers: servers[0] }).queues(), /knows only this address/);
  await cluster.connect(t, { servers: [...servers, server] }).queues();
});

test("a starting worker waits for an address that does not serve yet", async (t) => {
  let attempts = 0;
  const other = createServer((_, response) => response.writeHead(404).end(String(attempts++))).listen(0, "127.0.0.1");
  await once(other, "listening");
  t.after(() => other.close());
  const servers = `127.0.0.1:${(other.address() as AddressInfo).port}`;
  const worker = cluster.connect(t, { servers, timeoutMs: 2 ** 30 }).worker({ q: () => {} });
  await Promise.race([worker.run(), until(() => attempts >= 3)]);
  worker.stop();
  await worker.run();
});

test("payloads and options arrive as they were sent", async (t) => {
  const queue = cluster.connect(t).queue("options/ü");
  await queue.declare();
  const options = { key: "k", group: "g", priority: 2, ttlMs: 600_000, headers: { snake_case: "1" }, delayMs: 0 };
  const bytes = Uint8Array.from(range(20_000));
  await Promise.all([queue.send("héllo", options), queue.send({ some_key: [1] }), queue.send(bytes)]);
  const [text, json, binary] = await collect(queue.peek());
  assert.deepEqual([text?.text(), text?.key, text?.group, text?.priority], ["héllo", "k", "g", 2]);
  assert.equal(text?.headers.snake_case, "1");
  assert.ok(text?.ttlMs);
  assert.deepEqual([json?.json(), json?.headers], [{ some_key: [1] }, { "content-type": "application/json" }]);
  assert.deepEqual(binary?.bytes(), bytes);

  const deliverAt = new Date("2100-01-01T00:00:00Z");
  assert.deepEqual((await queue.send("later", { deliverAt })).deliverAt, deliverAt);
  const first = await queue.send("once", { idempotencyKey: "order-1" });
  const again = await cluster.connect(t).queue(queue.name).send("once", { idempotencyKey: "order-1" });
  assert.deepEqual([first.duplicate, again.duplicate, again.id], [false, true, first.id]);
});

test("concurrent sends share requests, and are stored once and in order although responses are lost", async (t) => {
  const proxy = await FaultyProxy.start(t, server);
  let batches = 0;
  proxy.loses = (request) => isBatch(request) && ++batches % 2 === 1;
  const queue = cluster.connect(t, { servers: proxy.url }).queue("lossy");
  await queue.declare();
  await Promise.all(range(2500).map((number) => queue.send(number)));
  assert.ok(batches >= 6 && batches < 100, `${batches} requests`);
  assert.deepEqual(
    (await collect(queue.peek())).map((message) => message.json()),
    range(2500),
  );
});

test("a bad message does not fail its neighbours", async (t) => {
  const client = cluster.connect(t);
  const queue = client.queue("neighbours");
  const full = client.queue("full");
  await Promise.all([queue.declare(), full.declare({ maxMessages: 1 })]);
  await full.send("only");
  await Promise.all([
    queue.send(0),
    assert.rejects(client.queue("missing").send("x"), NotFoundError),
    queue.send(1),
    assert.rejects(queue.send("x", { key: "k".repeat(20_000) }), InvalidArgumentError),
    queue.send(2),
    assert.rejects(queue.send("\ud800"), InvalidArgumentError),
    assert.rejects(full.send("x"), LimitExceededError),
    queue.send(3),
    assert.rejects(queue.send("x".repeat(20 << 20)), InvalidArgumentError),
    queue.send(4),
  ]);
  assert.deepEqual(
    (await collect(queue.peek())).map((message) => message.json()),
    range(5),
  );
});

test("sendMany reads its input only as fast as it is stored, and reports each failure", async (t) => {
  const queue = cluster.connect(t).queue("many");
  await queue.declare({ maxMessages: 9000 });
  async function* payloads() {
    yield* range(9000);
    assert.ok((await queue.info()).stats.ready >= 4000);
    yield "too many";
  }
  await assert.rejects(queue.sendMany(payloads()), (error) => {
    assert.ok(error instanceof BatchError, String(error));
    assert.equal(
      error.outcomes.findIndex((outcome) => outcome instanceof LimitExceededError),
      9000,
    );
    return true;
  });
});

test("a closed producer is reopened only if no send may have been stored", async (t) => {
  const proxy = await FaultyProxy.start(t, server);
  const queue = cluster.connect(t, { servers: proxy.url }).queue("reopened");
  const closeProducer = () => cluster.api("DELETE", `/producers/${proxy.requests.findLast(isBatch)?.split("/")[3]}`);
  await queue.declare();
  await queue.send(0);
  await closeProducer();
  await queue.send(1);

  proxy.loses = (request) => {
    if (!isBatch(request)) return false;
    proxy.loses = () => false;
    proxy.isDown = true;
    void closeProducer().then(() => (proxy.isDown = false));
    return true;
  };
  await assert.rejects(queue.send(2), OutcomeUnknownError);
  await queue.send(3);
  assert.deepEqual(
    (await collect(queue.peek())).map((message) => message.json()),
    range(4),
  );
});

test("a timeout is unknown only for a send that may have arrived", async (t) => {
  const proxy = await FaultyProxy.start(t, server);
  const client = cluster.connect(t, { servers: proxy.url });
  const queue = client.queue("timeouts");
  await queue.declare();
  await queue.send("first");
  setTimeoutMs(client, 2000);
  proxy.loses = isBatch;
  await assert.rejects(queue.send("unanswered"), OutcomeUnknownError);
  await until(async () => (await cluster.api("GET", "/queues/timeouts")).stats.ready === 2);
  proxy.isDown = true;
  await assert.rejects(queue.send("unsent"), RejectedError);
  proxy.loses = () => false;
  proxy.isDown = false;
  setTimeoutMs(client, 60_000);
  await queue.send("next");
  assert.deepEqual(
    (await collect(queue.peek())).map((message) => message.text()),
    ["first", "unanswered", "next"],
  );
});

test("an aborted send that has not left is dropped, and closing waits for the others", async (t) => {
  const client = cluster.connect(t);
  const queue = client.queue("aborted");
  await queue.declare();
  const controller = new AbortController();
  const aborted = queue.send("dropped", { signal: controller.signal });
  const kept = queue.send("kept");
  controller.abort();
  await Promise.all([assert.rejects(aborted, { name: "AbortError" }), client.close(), kept]);
  await assert.rejects(queue.send("late"), ClosedError);
  const stored = await collect(cluster.connect(t).queue("aborted").peek());
  assert.deepEqual(
    stored.map((message) => message.text()),
    ["kept"],
  );
});

test("a script that has sent ends by itself, and leaves no producer", async (t) => {
  const inbox = await cluster.connect(t).register("script");
  await cluster.script(`import { connect } from "restante"; connect().producer("script").send("script", "hello");`);
  assert.equal((await inbox.info()).stats.ready, 1);
  assert.equal((await cluster.api("GET", "/clients/script")).producers, 0);
});

test("batches shrink to a low limit of sends in flight", async (t) => {
  const limited = await Cluster.start(() => ["--producer-max-in-flight", "8"]);
  const proxy = await FaultyProxy.start(t, limited.servers[0] as string);
  const client = limited.connect(t, { servers: proxy.url });
  const queue = client.queue("limited");
  await queue.declare();
  const acks = await queue.sendMany(range(400).map(() => "x".repeat(1000)));
  await client.close();
  assert.deepEqual(
    acks.map((ack) => ack.offset),
    range(400).map((index) => index + 1),
  );
  assert.ok(proxy.uploaded < 10 * 400_000, `${proxy.uploaded} bytes were uploaded`);
});

test("a resent commit that finds its cursor moved has an unknown outcome", async (t) => {
  const proxy = await FaultyProxy.start(t, server);
  const topic = cluster.connect(t).topic("commits");
  await topic.retain();
  await topic.publish("x");
  const client = cluster.connect(t, { servers: proxy.url });
  const messages = client.topic("commits").cursor("reader").consume();
  const { value: first } = await messages.next();
  // Each attempt times out, so the commit is repeated by new calls.
  setTimeoutMs(client, 0);
  proxy.loses = (request) => request.endsWith("/commit");
  const committed = first?.commit();
  await until(async () => (await topic.cursor("reader").info()).lag === 0);
  await topic.cursor("reader").move("earliest");
  proxy.loses = () => false;
  await assert.rejects(async () => committed, { name: "OutcomeUnknownError", code: "cursor_moved" });
  await assert.rejects(messages.return(), OutcomeUnknownError);
});
