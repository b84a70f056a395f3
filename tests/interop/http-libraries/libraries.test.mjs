// The npm packages eventsource and ws, each with its default settings.
import assert from "node:assert/strict";
import { on, once } from "node:events";
import { test } from "node:test";
import { EventSource } from "eventsource";
import WebSocket from "ws";

const api = `${process.env.RESTANTE_URL}/v1`;
const options = { timeout: 60_000 };

async function call(method, path, body) {
  const response = await fetch(api + path, { method, headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });
  assert.ok(response.ok, await response.text());
}

/** Opens an event stream whose connections can be cut, as a proxy might. */
function openStream(context, path) {
  let cut;
  const cuttable = async (url, init) => {
    const response = await fetch(url, init);
    const pipe = new TransformStream({ start: (controller) => { cut = () => controller.terminate(); } });
    return new Response(response.body.pipeThrough(pipe), response);
  };
  const source = new EventSource(api + path, { fetch: cuttable });
  context.after(() => source.close());
  return { source, cut: () => { cut(); return once(source, "error"); } };
}

const nextData = async (source, name) => JSON.parse((await once(source, name))[0].data);

async function openSocket(context, name) {
  await call("POST", "/clients", { name });
  const socket = new WebSocket(`${api.replace("http", "ws")}/clients/${name}/inbox/socket?attach=true`);
  context.after(() => socket.terminate());
  const frames = on(socket, "message");
  const closed = once(socket, "close").then(([code, reason]) => [code, String(reason)]);
  const next = async (type) => {
    for (;;) {
      const frame = JSON.parse((await frames.next()).value[0]);
      if (frame.type === type) return frame;
    }
  };
  await next("inbox");
  return { socket, next, closed };
}

test("a presence stream that breaks before its first change misses nothing", options, async (context) => {
  const { source, cut } = openStream(context, "/presence/events");
  await nextData(source, "start");
  await cut();
  const change = nextData(source, "presence");
  await call("POST", "/clients", { name: "meanwhile" });
  assert.equal((await change).client.name, "meanwhile");
});

test("a topic stream resumes without a gap or a duplicate", options, async (context) => {
  await call("PUT", "/topics/news/retention", {});
  await call("POST", "/topics/news/messages", { n: 1 });
  const { source, cut } = openStream(context, "/topics/news/events");
  assert.deepEqual((await nextData(source, "message")).payload_json, { n: 1 });
  await cut();
  const message = nextData(source, "message");
  await call("POST", "/topics/news/messages", { n: 2 });
  assert.deepEqual((await message).payload_json, { n: 2 });
});

test("a WebSocket forwards a received frame, and gets its ids back", options, async (context) => {
  const alice = await openSocket(context, "alice");
  const bob = await openSocket(context, "bob");
  alice.socket.send('{"type": "send", "to": "bob", "payload_json": [1.10, 9007199254740993]}');
  const { from, ...received } = await bob.next("message");
  const id = 0.9743152868034297;
  bob.socket.send(JSON.stringify({ ...received, type: "send", to: from, id }));
  assert.equal((await bob.next("sent")).id, id);
  assert.equal((await alice.next("message")).payload, "[1.10, 9007199254740993]");
});

test("a WebSocket's close frame says why", options, async (context) => {
  for (const [name, provoke, expected] of [
    ["large", (socket) => socket.send("x".repeat(9 << 20)), [1009, "too_large"]],
    ["garbled", (socket) => socket.send(Buffer.from([0xff]), { binary: false }), [1007, "invalid"]],
    ["unmasked", (socket) => socket.send("{}", { mask: false }), [1002, "invalid"]],
    ["gone", () => call("DELETE", "/clients/gone"), [4409, "registration_ended"]],
  ]) {
    const { socket, next, closed } = await openSocket(context, name);
    await provoke(socket);
    assert.deepEqual(await closed, expected, name);
    assert.equal((await next("problem")).problem.code, expected[1]);
  }
});

test("a stopping server says so", options, async (context) => {
  const { closed } = await openSocket(context, "last");
  const { source } = openStream(context, "/clients/last/inbox/events");
  await nextData(source, "inbox");
  const end = nextData(source, "end");
  process.kill(Number(process.env.CLUSTER_PID));
  assert.equal((await end).code, "stopping");
  assert.deepEqual(await closed, [1012, "stopping"]);
});
