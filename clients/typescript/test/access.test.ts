import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { AuthenticationError, PermissionDeniedError, Tasks } from "restante";
import { collect, gate, JWT_SECRET, range, startSecured, until } from "./cluster.js";

const cluster = await startSecured({ tls: false });
const encrypted = await startSecured({ tls: true });
await cluster.api("POST", "/roles", { name: "jobs", permissions: ["send queue:jobs", "consume queue:jobs"] });
await cluster.api("POST", "/users", { name: "app", roles: ["jobs"] });

function jwt(seconds: number): string {
  const claims = {
    iss: "test",
    aud: "restante",
    sub: "ann",
    roles: ["jobs"],
    exp: Math.ceil(Date.now() / 1000) + seconds,
  };
  const signed = [{ alg: "HS256" }, claims]
    .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
    .join(".");
  return `${signed}.${createHmac("sha256", JWT_SECRET).update(signed).digest("base64url")}`;
}

test("a token is created, limited by its permissions, and revoked", async (t) => {
  const admin = cluster.connect(t);
  await Promise.all([admin.queue("jobs").declare({ resultTtlMs: 600_000 }), admin.queue("private").declare()]);
  const { token, id } = await admin.access.createToken({ user: "app", description: "test" });
  assert.deepEqual(
    (await admin.access.tokens({ user: "app" })).map((each) => each.id),
    [id],
  );
  const client = cluster.connect(t, { token });
  assert.equal((await client.access.identity()).user, "app");

  const sends = range(50).map((number) => client.queue(number === 20 ? "private" : "jobs").send(number));
  await Promise.all(sends.map((send, number) => (number === 20 ? assert.rejects(send, PermissionDeniedError) : send)));
  const stored = (await collect(admin.queue("jobs").peek())).map((message) => message.json());
  assert.deepEqual(
    stored,
    range(50).filter((number) => number !== 20),
  );
  await admin.queue("jobs").purge();

  // The user may not declare the queue.
  const tasks = new Tasks(client);
  const ping = tasks.task("ping", () => "pong", { queue: "jobs" });
  const worker = tasks.worker();
  await worker.start();
  assert.equal(await (await ping.enqueue()).result(), "pong");
  await Promise.all([admin.access.revokeToken(id), assert.rejects(worker.run(), AuthenticationError)]);
  await assert.rejects(ping.enqueue(), AuthenticationError);
});

test("a worker keeps its lease when its JWT is replaced", async (t) => {
  const queue = cluster.connect(t).queue("jobs");
  const client = cluster.connect(t, { token: async () => jwt(3) });
  const finish = gate();
  await client.worker({ jobs: (job) => finish.opened.then(() => job.deliveryCount) }).start();
  const { id } = await client.queue("jobs").send("x");
  await until(() => client.warnings.length > 0).finally(finish.open);
  assert.equal((await queue.job(id).result()).json(), 1);
  await client.queue("jobs").send("after the first token has expired");
});

test("errors about credentials name the setting", async (t) => {
  for (const token of [undefined, "wrong"]) {
    const tasks = new Tasks(cluster.connect(t, { token }));
    const message = /RESTANTE_TOKEN.* option token/;
    await assert.rejects(tasks.task("task", () => {}).enqueue(), { name: "AuthenticationError", message });
    await assert.rejects(tasks.worker().run(), { name: "AuthenticationError", message });
  }
  for (const tls of [false, true]) {
    await assert.rejects(encrypted.connect(t, { tls }).queue("any").send(""), /RESTANTE_CA.* option tls/);
    // A worker tries for the whole timeout, because its servers may be starting.
    const tasks = new Tasks(encrypted.connect(t, { tls, timeoutMs: 500 }));
    tasks.task("task", () => {});
    await assert.rejects(tasks.worker().run(), /RESTANTE_CA.* option tls/);
  }
});

test("a worker names the permissions that it lacks", async (t) => {
  const admin = cluster.connect(t);
  await cluster.api("POST", "/roles", { name: "lacking", permissions: ["consume queue:own.*"] });
  await cluster.api("POST", "/users", { name: "lacking", roles: ["lacking"] });
  await Promise.all(["own.plain", "own.tuned"].map((name) => admin.queue(name).declare()));
  const client = cluster.connect(t, { token: (await admin.access.createToken({ user: "lacking" })).token });
  const tasks = new Tasks(client, { queues: { "own.tuned": { maxAttempts: 9 } } });
  const define = (queue: string) => tasks.task(queue, () => {}, { queue });
  define("own.missing");
  tasks.schedule("lacking", define("own.plain"), {}, { everyMs: 3_600_000 });
  await tasks.worker({ queues: ["own.plain", "own.tuned"] }).start();
  const lacking = client.warnings.map((warning) => warning.match(/\w+ queue:[\w.]*\w/)?.[0]).sort();
  assert.deepEqual(lacking, ["manage queue:own.missing", "manage queue:own.tuned", "send queue:own.plain"]);
});

test("namespaces are apart", async (t) => {
  await cluster.api("POST", "/namespaces", { name: "other" });
  const client = cluster.connect(t, { namespace: "other" });
  await client.queue("own").declare();
  await client.queue("own").send("x");
  await assert.rejects(cluster.connect(t).queue("own").info(), { code: "no_such_queue" });
  await client.worker({ own() {} }, { maxJobs: 1 }).run();
  assert.deepEqual(
    (await client.queues()).map(({ name, stats }) => [name, stats.counters.acked]),
    [["own", 1]],
  );
});

test("TLS and the token are taken from the environment, and an unknown CA is named", async (t) => {
  const tokenFile = join(encrypted.folder, "token");
  writeFileSync(tokenFile, `${encrypted.options.token}\n`);
  const source = `import { connect, Tasks } from "restante";
    const tasks = new Tasks(connect());
    const job = await tasks.task("ping", () => "pong").enqueue();
    await tasks.worker({ maxJobs: 1 }).run();
    console.log(await job.result());`;
  const env = { RESTANTE_CA: join(encrypted.folder, "init/server-ca.pem"), RESTANTE_TOKEN_FILE: tokenFile };
  assert.equal((await encrypted.script(source, env)).stdout, "pong\n");
  await assert.rejects(encrypted.connect(t, { tls: true }).queues(), {
    name: "UnavailableError",
    message: /certificate/,
  });
});

test("a token file is needed at first, and retried later", async () => {
  const source = `import { rmSync, writeFileSync } from "node:fs";
    import { connect } from "restante";
    const file = process.env.RESTANTE_TOKEN_FILE;
    const report = (error) => console.log(error.name, error.message);
    for (const damage of [() => rmSync(file), () => writeFileSync(file, "\\n")]) {
      writeFileSync(file, process.env.SECRET);
      const [brief, patient] = [connect({ timeoutMs: 1000 }), connect({ timeoutMs: 60000 })];
      await Promise.all([brief.queues(), patient.queues()]);
      damage();
      try { connect(); } catch (error) { report(error); }
      const waiting = patient.queues();
      await brief.queues().catch(report);
      writeFileSync(file, process.env.SECRET);
      await waiting;
    }`;
  const env = { RESTANTE_TOKEN_FILE: join(cluster.folder, "token"), SECRET: cluster.token ?? "" };
  const { stdout } = await cluster.script(source, env);
  assert.match(stdout, /^(InvalidArgumentError .*RESTANTE_TOKEN_FILE.*\nUnavailableError .*\n){2}$/);
});

test("a worker does not wait for servers whose CA is unknown", async (t) => {
  const client = encrypted.connect(t, { tls: true, timeoutMs: 1000 });
  await assert.rejects(client.worker({ jobs() {} }).run(), { name: "UnavailableError", message: /certificate/ });
});
