import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { FencedError, LimitExceededError, type Message, NoReplyError, NotFoundError } from "restante";
import { Cluster, collect, gate, range, setTimeoutMs, until } from "./cluster.js";
import { FaultyProxy } from "./proxy.js";

const cluster = await Cluster.start();
const values = (messages: Message[]) => messages.map((message) => message.json());
const isOnline = async (name: string) => (await cluster.api("GET", `/clients/${name}`)).online;

test("an inbox is consumed in order, and leaving the loop acks and detaches", async (t) => {
  const client = cluster.connect(t);
  const [bob] = await Promise.all([client.register("bob"), client.register("alice")]);
  await client.producer("alice").sendMany("bob", range(100));
  for await (const message of bob.consume({ prefetch: 8 })) {
    assert.deepEqual([message.from, message.json(), message.missed], ["alice", message.offset - 1, 0]);
    if (message.json() === 0) await until(() => isOnline("bob"));
    if (message.json() !== 47) message.ack();
    if (message.json() === 49) break;
  }
  const inbox = await cluster.api("GET", "/clients/bob/inbox?limit=2");
  assert.deepEqual([inbox.consumer, inbox.backlog], ["none", 51]);

  const messages = bob.consume();
  const unacked = (await messages.next()).value;
  const unseen = (await messages.next()).value;
  assert.deepEqual([unacked?.json(), unacked?.redelivered, unseen?.json()], [47, true, 50]);
  await client.close();
  assert.equal((await cluster.api("GET", "/clients/bob/inbox?limit=1")).consumer, "none");
  assert.equal((await messages.next()).done, true);
});

test("an inbox's messages are nacked, answered and forwarded", async (t) => {
  const client = cluster.connect(t);
  const inbox = await client.register("upper");
  const log = client.queue("log");
  await Promise.all([log.declare(), inbox.setRetry({ backoffMs: 1 }), inbox.configure({ retainMessages: 1 })]);
  const stop = new AbortController();
  const serving = (async () => {
    for await (const message of inbox.consume({ signal: stop.signal })) {
      if (message.attempt === 1) await message.nack({ reason: "again" });
      else if (message.headers["reply-to"]) await message.reply(message.text().toUpperCase());
      else await message.ackAndSend([{ to: { queue: "log" }, payload: message.lastError ?? "" }]);
    }
  })();
  await inbox.send("x");
  assert.equal((await client.request("upper", "hello", { timeoutMs: 60_000 })).text(), "HELLO");
  const logged = await until(async () => (await collect(log.peek()))[0]);
  assert.deepEqual([logged.from, logged.text()], ["upper", "again"]);
  stop.abort();
  await serving;
  await assert.rejects(client.request("upper", "hello", { timeoutMs: 200 }), NoReplyError);
  await client.deregister("upper");
  await assert.rejects(inbox.consume().next(), NotFoundError);
});

test("acks outlast an outage that is longer than the timeout", async (t) => {
  const proxy = await FaultyProxy.start(t, cluster.servers[0] as string);
  const client = cluster.connect(t, { servers: proxy.url });
  const inbox = await client.register("patient");
  await inbox.sendMany([1, 2]);
  const messages = inbox.consume({ prefetch: 1, signal: AbortSignal.timeout(60_000) });
  const { value: first } = await messages.next();
  setTimeoutMs(client, 100);
  proxy.isDown = true;
  first?.ack();
  // The second message needs the ack of the first.
  const second = messages.next();
  await sleep(1000);
  setTimeoutMs(client, 60_000);
  proxy.isDown = false;
  assert.equal((await second).value?.json(), 2);
});

test("a worker answers requests", async (t) => {
  const client = cluster.connect(t);
  await client.queue("double").declare();
  await client.worker({ double: (job) => job.reply(job.json<number>() * 2) }).start();
  assert.equal((await client.request({ queue: "double" }, 21, { timeoutMs: 60_000 })).json(), 42);
});

test("a second consumer fences the first", async (t) => {
  const client = cluster.connect(t);
  const inbox = await client.register("fenced");
  const first = assert.rejects(inbox.consume().next(), FencedError);
  await until(() => isOnline("fenced"));
  const second = inbox.consume().next();
  await first;
  await inbox.send(1);
  assert.equal((await second).value?.json(), 1);
});

test("a topic feeds its subscribers, and is replayed from bookmarks", async (t) => {
  const client = cluster.connect(t);
  const topic = client.topic("orders.new");
  const audit = client.queue("audit");
  await audit.declare();
  await Promise.all([topic.retain({ maxMessages: 5000 }), audit.subscribe("orders.>")]);
  await Promise.all(range(1200).map((number) => topic.publish(number, { key: `k${number % 2}` })));
  await audit.unsubscribe("orders.>");
  assert.equal((await audit.info()).stats.counters.received, 1200);
  assert.deepEqual([(await topic.lastWithKey("k0"))?.json(), await topic.lastWithKey("k2")], [1198, undefined]);

  const history = await collect(topic.read({ follow: false }));
  assert.deepEqual(values(history), range(1200));
  const live = topic.read({ start: { bookmark: history[1198]?.bookmark ?? "" } });
  assert.equal((await live.next()).value?.json(), 1199);
  const [next] = await Promise.all([live.next(), topic.publish("live")]);
  assert.equal(next.value?.text(), "live");
  await Promise.all([live.next(), client.close()]);

  const again = cluster.connect(t).topic("orders.new");
  await again.purge();
  let missed = 0;
  await collect(again.read({ start: { offset: 1200 }, follow: false, onMissed: (count) => (missed += count) }));
  assert.equal(missed, 2);
});

test("a full queue rejects publishes, unless it has chosen a gap", async (t) => {
  const client = cluster.connect(t);
  const topic = client.topic("alarms");
  const pager = client.queue("pager");
  await pager.declare({ maxMessages: 1 });
  await pager.subscribe("alarms");
  await topic.publish("kept");
  await assert.rejects(topic.publish("rejected"), LimitExceededError);

  await pager.subscribe("alarms", { whenFull: "skip" });
  // This keeps the stated policy.
  await pager.subscribe("alarms");
  await Promise.all([topic.publish("missed"), topic.publish("missed")]);
  const received = gate<Message>();
  await client.worker({ pager: (job) => received.open(job) }).start();
  const job = await received.opened;
  assert.deepEqual([job.text(), job.missed, job.redelivered, job.attempt], ["kept", 2, false, 1]);
  assert.equal((await pager.info()).stats.suspended, 0);
});

test("a cursor continues after its commits", async (t) => {
  const client = cluster.connect(t);
  const topic = client.topic("numbers");
  const squares = client.queue("squares");
  await Promise.all([topic.retain(), squares.declare()]);
  await client.producer().sendMany({ topic: "numbers" }, range(10));
  const cursor = topic.cursor("squarer");
  for await (const message of cursor.consume()) {
    if (message.json() === 7) break;
    message.commit();
  }
  const { lag, stats } = await cursor.info();
  assert.deepEqual([lag, stats.consumers], [3, 0]);
  for await (const message of cursor.consume({ follow: false })) {
    await message.ackAndSend([{ to: { queue: "squares" }, payload: message.json<number>() ** 2 }]);
  }
  assert.deepEqual(values(await collect(squares.peek())), [49, 64, 81]);

  await cursor.move("earliest");
  const messages = cursor.consume();
  const { value: first } = await messages.next();
  await cursor.move("latest");
  first?.commit();
  await assert.rejects(messages.return(), FencedError);
  await cursor.delete();
  assert.deepEqual(await topic.cursors(), []);
});
