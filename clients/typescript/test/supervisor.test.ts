import assert from "node:assert/strict";
import { test } from "node:test";
import { application, isRunning } from "./application.js";
import { freePort, range, startSecured, until } from "./cluster.js";

// The supervisor must settle leases with the credentials of its process.
const cluster = await startSecured({ tls: false });

const NEIGHBOUR = `task("neighbour", (_, { job }) => (note("neighbour"), job.deliveryCount > 1 ? job.attempt : forever()));`;
const HANGS = {
  ignoring: "await forever()",
  spinning: "await new Promise((it) => setTimeout(it, 1)); for (;;);",
  waiting: 'execSync("sleep 600")',
};

for (const [name, hang] of Object.entries(HANGS)) {
  test(`a hung job (${name}) fails once its processes are gone, and its neighbour spends no attempt`, async (t) => {
    const source = `${NEIGHBOUR}
      process.on("exit", () => note("exit"));
      task("hang", async () => {
        note("pid");
        note("pid", spawn("sleep", ["600"], { detached: true }).pid);
        note("pid", Number(execSync("sleep 600 >/dev/null 2>&1 & echo $!")));
        ${hang}
      }, { timeoutMs: 500, maxAttempts: 1 });`;
    const app = application(t, cluster, name, source);
    const worker = await app.start("--kill-after 100ms --grace 100ms");
    const neighbour = await app.send("neighbour");
    await until(() => app.notes("neighbour").length);
    await assert.rejects((await app.send("hang")).result(), /timed out after 500 ms/);
    assert.deepEqual(app.notes("pid").map(isRunning), [false, false, false]);
    assert.equal((await neighbour.result()).json(), 1);
    assert.equal(app.notes("exit").length, name === "ignoring" ? 1 : 0);
    assert.match(worker.log, /task hang \(job/);
    assert.equal(await worker.stop(), 0);
  });
}

test("a process that was killed before a stop does not fail it", async (t) => {
  const source = `task("hang", forever, { timeoutMs: 100, maxAttempts: 1 });`;
  const app = application(t, cluster, "earlier", source);
  const worker = await app.start("--kill-after 100ms");
  await app.send("hang");
  await worker.logged("killing worker process");
  assert.equal(await worker.stop(), 0);
});

test("a blocked process keeps its leases and its results until the blocking job is cancelled", async (t) => {
  const source = `let finish;
    task("done", () => (note("done"), new Promise((it) => (finish = it))));
    task("timed", async (_, { job }) => {
      if (job.deliveryCount > 1) return job.attempt;
      globalThis.timed = job;
      await forever();
    });
    task("block", async () => {
      timed.setTimeout(1);
      finish("kept");
      for (let turn = 0; turn < 100; turn++) await null;
      execSync("sleep 6");
      note("outlasted");
      for (;;);
    });`;
  const app = application(t, cluster, "blocked", source, { leaseMs: 5000 });
  await app.start("--kill-after 100ms");
  const timed = await app.send("timed");
  const done = await app.send("done");
  await until(() => app.notes("done").length);
  const block = await app.send("block");
  await until(() => app.notes("outlasted").length);
  assert.equal((await timed.info()).state, "in_flight");
  await block.cancel();
  assert.deepEqual([(await timed.result()).json(), (await done.result()).json()], [1, "kept"]);
  assert.equal(app.notes("done").length, 1);
});

test("the end of the grace period does not start a job twice in a queue with one attempt", async (t) => {
  const app = application(t, cluster, "once", NEIGHBOUR, { maxAttempts: 1 });
  const worker = await app.start("--kill-after 0 --grace 0");
  const job = await app.send("neighbour");
  await until(() => app.notes("neighbour").length);
  assert.equal(await worker.stop(), 1);
  await assert.rejects(job.result({ timeoutMs: 0 }), /allows only one attempt/);
});

test("a crashed process is replaced without its subprocesses, and none outlives a killed supervisor", async (t) => {
  const source = `task("crash", (_, { job }) => {
      note("pid");
      note("pid", spawn("sleep", ["600"]).pid);
      if (existsSync("release")) return forever();
      appendFileSync("release", "");
      process.kill(process.pid, "SIGKILL");
    });`;
  const app = application(t, cluster, "crash", source);
  const worker = await app.start("--kill-after 0 --grace 0");
  await app.send("crash");
  await until(() => app.notes("pid").length === 4);
  assert.deepEqual(app.notes("pid").map(isRunning), [false, false, true, true]);
  worker.child.kill("SIGKILL");
  await until(() => !app.notes("pid").some(isRunning));
});

for (const [name, flag] of Object.entries({ jobs: "--max-jobs 1", memory: "--max-memory 1MiB" })) {
  test(`${flag} replaces a process beside its long job, with the same capacity, and runs exit handlers`, async (t) => {
    const source = `setInterval(() => {}, 1000);
      tasks.onProcessStop(() => note("stop"));
      process.on("exit", () => note("exit")).on("beforeExit", () => note("beforeExit"));
      task("long", () => (note("long"), released()));
      task("pid", () => process.pid);`;
    const app = application(t, cluster, name, source);
    const worker = await app.start(`${flag} --concurrency 2`);
    const long = await app.send("long");
    const first = await until(() => app.notes("long")[0]);
    await until(async () => (await (await app.send("pid")).result()).json() !== first);
    const more = await Promise.all(range(2).map(() => app.send("long")));
    await until(() => app.notes("long").length === 2);
    await until(() => worker.log.split("worker ready").length > 3);
    assert.equal(app.notes("long").length, 2);
    app.release();
    for (const job of [long, ...more]) assert.equal((await job.wait()).attempts, 0);
    assert.equal(await worker.stop(), 0);
    for (const kind of ["stop", "beforeExit", "exit"]) {
      for (const pid of app.notes("long")) assert.ok(app.notes(kind).includes(pid), kind);
    }
  });
}

test("--reload survives a syntax error, and --health shows it", async (t) => {
  const port = await freePort();
  const probe = async (name: string) => (await fetch(`http://127.0.0.1:${port}/health/${name}`)).status;
  const app = application(t, cluster, "reload", 'task("version", () => 1);');
  const worker = await app.start(`--reload --health 127.0.0.1:${port}`);
  assert.deepEqual([await probe("live"), await probe("ready")], [200, 200]);
  app.write("task(");
  await worker.logged("waiting for a change");
  await until(async () => (await probe("ready")) === 503);
  assert.equal(await probe("live"), 200);
  app.write('task("version", () => 2);');
  assert.equal((await (await app.send("version")).result()).json(), 2);
});

test("a wrong flag, option or hook ends the program, and is named", async (t) => {
  const app = application(t, cluster, "wrong", "");
  for (const [flags, source, status, message] of [
    ["--grace soon", "", 2, /--grace must be a duration/],
    ["--procesess 2", "", 2, /--procesess/],
    ["--weight wrong=0", "", 2, /--weight of queue "wrong"/],
    ["--grace 5min --weight typo=2", "", 1, /--weight names queue "typo"/],
    ["--health web", "", 2, /--health must be/],
    ["--processes 2", 'task("b", () => {}, { retries: 1 })', 1, /task "b" has no option "retries"/],
    ["", 'tasks.onProcessStart(function open() { throw "no" })', 1, /onProcessStart hook "open" has failed: no/],
  ] as const) {
    app.write(`task("a", () => {}); ${source}`);
    const worker = app.spawn(flags);
    assert.equal(await worker.status, status);
    assert.match(worker.log, message);
  }
});
