// Takes every pair of job features through a worker. Each pair works, or is refused at the call.
//
// A pair is two trials, each in a queue of its own. In one, all jobs use the second feature while the promise of the first
// is checked. The other swaps them. `test_job_pairs.py` does the same for Python.

import assert from "node:assert/strict";
import { test } from "node:test";
import { type EnqueueOptions, InvalidArgumentError, type JobHandle, type QueueSettings, Retry, Tasks } from "restante";
import { Cluster, gate, range, until } from "./cluster.js";

const HOUR = 3_600_000;
/** Only a trial that fails waits this long. */
const TIMEOUT = { timeoutMs: 45_000 };
const REFUSED = [
  "delay debounce",
  "delay schedule",
  "unique debounce",
  "unique dependency",
  "unique schedule",
  "debounce dependency",
  "debounce schedule",
  "dependency schedule",
];
const LIMITS: Record<string, QueueSettings> = {
  rate: { rateLimit: { count: 50, perMs: 1000 } },
  concurrency: { concurrencyLimit: 2 },
  groupConcurrency: { groupConcurrencyLimit: 2 },
};

type Input = { name: string; version: number };
type Options = EnqueueOptions<Input>;
type Handle = JobHandle<unknown>;

/** A call has thrown, and has named an option. */
class Refused extends Error {}

const cluster = await Cluster.start(undefined, ["a"]);

test("every pair of job features works or is refused", async (t) => {
  const client = cluster.connect(t);

  class Trial {
    readonly queue;
    /** The name of each attempt of a job that the trial has sent. */
    readonly started: string[] = [];
    /** The name of each job whose work is done, which includes its continuation. */
    readonly finished: string[] = [];
    headers: Readonly<Record<string, string>> = {};
    readonly #held = new Set<string>();
    readonly #holding = new Set<string>();
    readonly #released = gate();
    #schedules = 0;

    constructor(
      readonly checked: string,
      readonly other: string,
    ) {
      this.queue = client.queue(`${checked}-${other}`);
    }

    uses = (feature: string) => this.checked === feature || this.other === feature;
    release = () => this.#released.open();

    async finish({ name, version }: Input, signal: AbortSignal): Promise<string> {
      if (this.#held.has(name)) {
        this.#holding.add(name);
        await Promise.race([
          this.#released.opened,
          new Promise((resolve) => signal.addEventListener("abort", resolve)),
        ]);
        signal.throwIfAborted();
      }
      this.finished.push(name);
      return `${name}${version}`;
    }

    /** The options with which a job uses the other feature. */
    async options(name: string): Promise<Options> {
      if (this.other === "dependency") return { dependsOn: [await ping.enqueue()] };
      const options: Record<string, Options> = {
        priority: { priority: 1 },
        delay: { delayMs: 20 },
        key: { key: name },
        group: { group: name },
        groupConcurrency: { group: name },
        unique: { unique: { until: "ended" } },
        debounce: { debounce: { delayMs: 20 } },
      };
      return options[this.other] ?? {};
    }

    async send(name: string, given: Options = {}, version = 1): Promise<Handle> {
      if (this.other === "cancel" && version === 1) await this.#cancelOneLike(given);
      const options = { ...(await this.options(name)), ...given };
      return this.#submit({ name, version }, options).catch((error) => {
        const isClear = Object.keys(options).some((option) => error.message.includes(option));
        throw error instanceof InvalidArgumentError && isClear ? new Refused() : error;
      });
    }

    async #cancelOneLike(given: Options): Promise<void> {
      const { paused } = (await this.queue.info()).settings;
      await this.queue.pause();
      const handle = await this.#submit({ name: "cancelled", version: 0 }, given);
      await handle.cancel();
      assert.equal((await handle.wait(TIMEOUT)).state, "cancelled");
      await this.queue.update({ paused });
    }

    async #submit(input: Input, options: Options): Promise<Handle> {
      const queue = this.queue.name;
      if (!this.uses("schedule")) return work.enqueue(input, { ...options, queue });
      const scheduler = new Tasks(client);
      const name = `${queue}-${this.#schedules++}`;
      scheduler.schedule(name, scheduler.declare<Input>("work", { queue }), input, {
        ...(options as object),
        everyMs: HOUR,
      });
      await scheduler.putSchedules();
      return work.job(await client.schedule(name).runNow(), { queue });
    }

    /** Returns once only a limit, a key or a pause keeps the job from starting. */
    async sendDue(name: string, given?: Options): Promise<Handle> {
      const handle = await this.send(name, given);
      await until(async () => !["waiting", "delayed"].includes((await handle.info()).state));
      return handle;
    }

    /** Returns once the job runs its last part, which lasts until `release`. */
    async sendHeld(name: string, given?: Options): Promise<Handle> {
      this.#held.add(name);
      const handle = await this.send(name, given);
      await until(() => this.#holding.has(name));
      return handle;
    }

    async assertNotStarted(name: string, handle: Handle, state?: string): Promise<void> {
      await (await ping.enqueue()).result(TIMEOUT);
      if (state) assert.equal((await handle.info()).state, state);
      assert.ok(!this.started.includes(name));
    }

    /** Returns the order in which jobs start that were all due at once. */
    async startInTurn(jobs: Record<string, Options>): Promise<string[]> {
      await this.queue.update({ paused: true, concurrencyLimit: 1 });
      const handles: Record<string, Handle> = {};
      for (const [name, options] of Object.entries(jobs)) handles[name] = await this.sendDue(name, options);
      await this.queue.resume();
      await succeed(handles);
      return [...new Set(this.started)];
    }
  }

  /** Waits for jobs in their first version. */
  async function succeed(handles: Record<string, Handle>): Promise<void> {
    for (const [name, handle] of Object.entries(handles)) assert.equal(await handle.result(TIMEOUT), `${name}1`);
  }

  /** Checks that a limit or a key keeps a job from starting until another has ended. */
  async function takeTurns(trial: Trial, shared: Options, apart: Options | undefined, state?: string): Promise<void> {
    const first = await trial.sendHeld("first", shared);
    const second = await trial.sendDue("second", shared);
    if (apart) await succeed({ other: await trial.send("other", apart) });
    await trial.assertNotStarted("second", second, state);
    trial.release();
    await succeed({ first, second });
  }

  const checks: Record<string, (trial: Trial) => Promise<void>> = {
    async priority(trial) {
      assert.deepEqual(await trial.startInTurn({ low: { priority: 0 }, high: { priority: 3 } }), ["high", "low"]);
    },
    async delay(trial) {
      const late = await trial.send("late", { delayMs: HOUR });
      await until(async () => (await late.info()).state !== "waiting");
      await trial.assertNotStarted("late", late, "delayed");
      assert.ok(await late.runNow());
      await succeed({ late });
    },
    key: (trial) => takeTurns(trial, { key: "k" }, { key: "other" }, "blocked"),
    async group(trial) {
      const [a, b] = [{ group: "a" }, { group: "b" }];
      const order = await trial.startInTurn({ a1: a, a2: a, a3: a, b1: b });
      assert.ok(order.indexOf("b1") < order.indexOf("a3"), order.join());
    },
    async rate(trial) {
      const burst = trial.uses("retry") || trial.uses("continuation") ? 2 : 1;
      await trial.queue.update({ rateLimit: { count: 1, perMs: HOUR, burst } });
      await succeed({ first: await trial.send("first") });
      const second = await trial.sendDue("second");
      await trial.assertNotStarted("second", second, "ready");
      await trial.queue.update({ rateLimit: null });
      await succeed({ second });
    },
    async concurrency(trial) {
      await trial.queue.update({ concurrencyLimit: 1 });
      await takeTurns(trial, {}, undefined, "ready");
    },
    async groupConcurrency(trial) {
      await trial.queue.update({ groupConcurrencyLimit: 1 });
      await takeTurns(trial, { group: "g" }, { group: "other" });
    },
    async unique(trial) {
      const options = { unique: { until: "ended", key: ({ name }: Input) => name } } as const;
      const job = await trial.sendHeld("job", options);
      assert.equal((await trial.send("job", options, 2)).id, job.id);
      trial.release();
      await succeed({ job });
      assert.equal(await (await trial.send("job", options, 3)).result(TIMEOUT), "job3");
      assert.deepEqual(trial.finished, ["job", "job"]);
    },
    async debounce(trial) {
      const options = { debounce: { delayMs: HOUR, key: ({ name }: Input) => name } };
      const [first, second] = [await trial.send("job", options), await trial.send("job", options, 2)];
      await trial.assertNotStarted("job", second, "delayed");
      assert.ok(await second.runNow());
      assert.deepEqual([await first.result(TIMEOUT), await second.result(TIMEOUT)], ["job2", "job2"]);
      assert.deepEqual(trial.finished, ["job"]);
    },
    async dependency(trial) {
      const second = await trial.send("second", { dependsOn: [await trial.sendHeld("first")] });
      await trial.assertNotStarted("second", second, "waiting");
      trial.release();
      await succeed({ second });
      assert.deepEqual(trial.finished, ["first", "second"]);
    },
    async continuation(trial) {
      const job = await trial.sendHeld("job");
      await until(async () => (await job.info()).state === "acked");
      await assert.rejects(job.wait({ timeoutMs: 0 }), { name: "JobPendingError" });
      trial.release();
      await succeed({ job });
    },
    async retry(trial) {
      await succeed({ job: await trial.send("job") });
      assert.deepEqual([trial.started, trial.finished], [["job", "job"], ["job"]]);
    },
    async cancel(trial) {
      const job = await trial.sendHeld("job");
      if (trial.uses("continuation")) await until(async () => (await job.info()).state === "acked");
      await job.cancel();
      await assert.rejects(job.result(TIMEOUT), { name: "JobCancelledError" });
      await succeed({ next: await trial.send("next") });
      assert.deepEqual(trial.finished, ["next"]);
    },
    async schedule(trial) {
      await succeed({ job: await trial.send("job") });
      assert.ok(trial.headers["schedule-name"]?.startsWith(trial.queue.name));
    },
  };

  const features = Object.keys(checks);
  const all = features.flatMap((checked) => features.flatMap((it) => (it === checked ? [] : new Trial(checked, it))));
  const trials = new Map(all.map((trial) => [trial.queue.name, trial]));
  const tasks = new Tasks(client, { queues: Object.fromEntries(all.map((it) => [it.queue.name, {}])) });
  const ping = tasks.task("ping", () => {});
  const rest = tasks.task("rest", (input: Input, { job, signal }) => trials.get(job.queue)?.finish(input, signal));
  const work = tasks.task(
    "work",
    async (input: Input, { job, signal }): Promise<unknown> => {
      const { queue, key, group, priority } = job;
      const trial = trials.get(queue) as Trial;
      trial.started.push(input.name);
      trial.headers = job.headers;
      if (trial.uses("retry") && job.attempt === 1) throw new Retry("down", { delayMs: 10 });
      if (!trial.uses("continuation")) return trial.finish(input, signal);
      // A returned flow inherits no options.
      return tasks.enqueue(rest.call(input, { queue, key, group, priority, delayMs: trial.uses("delay") ? 20 : 0 }));
    },
    { returnsFlow: true },
  );
  await Promise.all(all.map(({ queue, other }) => queue.declare({ resultTtlMs: HOUR, ...LIMITS[other] })));
  await tasks.worker({ queues: [ping.queue, ...trials.keys()], concurrency: 64 }).start();

  const wrong: string[] = [];
  const pending = all.values();
  const runTrials = async () => {
    for (const trial of pending) {
      const { checked, other, started } = trial;
      const isRefused = REFUSED.some((pair) => pair.split(" ").every(trial.uses));
      try {
        await checks[checked]?.(trial);
        assert.ok(!isRefused, "it was not refused");
        assert.ok(!started.includes("cancelled"));
      } catch (error) {
        if (!(isRefused && error instanceof Refused))
          wrong.push(`${checked} with ${other}, after the attempts ${started}: ${(error as Error).stack}`);
      }
      trial.release();
    }
  };
  await Promise.all(range(24).map(runTrials));
  assert.ok(wrong.length === 0, wrong.join("\n"));
});
