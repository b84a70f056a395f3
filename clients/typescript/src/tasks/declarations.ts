import { show } from "../arguments.js";
import { ignore } from "../async.js";
import type { Client } from "../client.js";
import { invalid, NotFoundError, OutcomeUnknownError, PermissionDeniedError, UnavailableError } from "../errors.js";
import { encodeSettings, type QueueSettings } from "../queue.js";
import type { Declaration } from "../transport/declared-queues.js";
import type { Wire } from "../wire.js";
import { retryStart } from "../worker/startup.js";
import { hash } from "./build.js";
import { isEmpty, type Manifest, Release } from "./release.js";

/** Every language creates a task's queue with this. */
const RESULT_TTL_MS = 3_600_000;

export const DECLARATION_OPTIONS = ["queues", "application", "release", "complete"];

export interface DeclarationOptions {
  /**
   * The settings to declare each queue with. A queue that is created keeps results for an hour unless `resultTtlMs` is
   * given, or `null`. In a queue that exists, only the given settings change.
   */
  queues?: Record<string, QueueSettings> | undefined;
  /**
   * Names this program. When a new release omits a schedule or a queue setting, the schedule is then paused and the
   * setting reset. Default: `RESTANTE_APPLICATION`, or none.
   */
  application?: string | undefined;
  /**
   * A version or a commit. Workers of a release that the cluster saw earlier do not undo its declarations. Default:
   * `RESTANTE_RELEASE`, or a hash of the declarations.
   */
  release?: string | undefined;
  /** Pass `false` if some workers load only a part of the application's schedules and queue settings. */
  complete?: boolean | undefined;
}

interface DeclaredSchedule {
  queue: string;
  body: Wire["ScheduleRequest"];
  /** Rejects if an asynchronous schema does not accept the arguments. */
  checked: Promise<unknown>;
}

/** The queues and schedules of an application. */
export class Declarations {
  readonly application: string | undefined;
  readonly release: string | undefined;
  readonly schedules = new Map<string, DeclaredSchedule>();
  readonly #client: Client;
  readonly #complete: boolean;
  readonly #settings: Map<string, QueueSettings>;
  readonly #tasks: ReadonlyMap<string, { queue: string }>;
  readonly #queues = new Map<string, Declaration>();
  /** By queue, what its last declaration has lacked the permission for. */
  readonly #denials = new Map<string, string>();

  /** `tasks` will hold the tasks that have a handler. */
  constructor(client: Client, options: DeclarationOptions, tasks: ReadonlyMap<string, { queue: string }>) {
    const { queues, complete = true } = options;
    if (typeof complete !== "boolean") throw invalid(`complete must be a boolean, but is ${show(complete)}`);
    this.#client = client;
    this.#complete = complete;
    this.#tasks = tasks;
    this.application = this.#name("application", options.application);
    this.release = this.#name("release", options.release);
    this.#settings = new Map(Object.entries(queues ?? {}));
    for (const settings of this.#settings.values()) encodeSettings(settings);
  }

  /** Declares everything for a worker. Call the returned function when the worker has ended. */
  async start(served: readonly string[], signal: AbortSignal): Promise<() => void> {
    const warn = (error: Error) => this.#client.context.transport.warn(error.message);
    const manifest = await this.#manifest(served, this.#complete);
    const createQueues = async () => {
      await manifest.createQueues();
      for (const denial of this.#denials.values()) this.#client.context.transport.warn(denial);
      this.#denials.clear();
    };
    const release = new Release(this.#client, { ...manifest, createQueues }, warn);
    await retryStart(this.#client.context.transport, signal, () => release.start(signal));
    return release.watch();
  }

  /** Declares everything for a producer, which pauses and resets nothing. */
  async put(signal: AbortSignal | undefined): Promise<void> {
    const queues = [...this.schedules.values()].map(({ queue }) => queue);
    if (queues.length === 0) return;
    const fail = (error: Error) => {
      throw error;
    };
    await new Release(this.#client, await this.#manifest(queues, false), fail).start(signal);
  }

  /** Creates a queue before its first use. The cluster leaves alone the settings that a release has declared. */
  queue(name: string): Declaration {
    const known = this.#queues.get(name);
    if (known) return known;
    const queue = this.#client.queue(name);
    const settings = this.#settings.get(name) ?? {};
    const { resultTtlMs = RESULT_TTL_MS } = settings;
    let declared: Promise<void> | undefined;
    const forget = () => {
      declared = undefined;
    };
    const { resources } = this.#client.context.transport;
    const settled = async () => declared?.catch(ignore);
    const declare = async () => {
      // Closing the client must wait for the jobs that wait for their queue.
      resources.add(settled);
      let isMissing = false;
      try {
        // The cluster applies a declaration to a queue that exists too, so the default is sent only for a new one.
        await queue.info().catch((error) => {
          isMissing = error instanceof NotFoundError;
          // The declaration's own error names the permission that it needs.
          if (!isMissing && !(error instanceof PermissionDeniedError)) throw error;
        });
        await queue.declare(isMissing ? { ...settings, resultTtlMs } : settings);
      } catch (error) {
        // A user without the permission can still use a queue that exists.
        if (error instanceof PermissionDeniedError) {
          const problem = isMissing
            ? `cannot create queue ${name}`
            : `cannot declare the settings of queue ${name}, so it is used as it is`;
          if (isMissing || !isEmpty(settings)) this.#denials.set(name, `${problem}: ${error.problem?.detail}`);
          return;
        }
        forget();
        // Whatever has become of the declaration, no job was sent.
        throw error instanceof OutcomeUnknownError ? new UnavailableError(error.message, error) : error;
      } finally {
        resources.delete(settled);
      }
    };
    const declaration = { forget, ensure: () => (declared ??= declare()) };
    this.#queues.set(name, declaration);
    return declaration;
  }

  async #manifest(used: readonly string[], complete: boolean): Promise<Manifest> {
    await Promise.all([...this.schedules.values()].map(({ checked }) => checked));
    const targets = [...this.#tasks.values(), ...this.schedules.values()].map(({ queue }) => queue);
    const own = [...new Set([...this.#settings.keys(), ...targets])].sort();
    const withSettings = (name: string) => [name, encodeSettings(this.#settings.get(name) ?? {})] as const;
    const queues = new Map([...used, ...own].map(withSettings));
    const schedules = new Map([...this.schedules].map(([name, { body }]) => [name, body]));
    const parts = [...this.#tasks.keys(), ...own.map(withSettings), ...schedules].map((it) => JSON.stringify(it));
    return {
      application: this.application,
      release: this.release ?? hash(parts.sort().join()),
      complete,
      queues,
      defaults: encodeSettings({ resultTtlMs: RESULT_TTL_MS }),
      schedules,
      createQueues: () => Promise.all([...queues.keys()].map((name) => this.queue(name).ensure())),
    };
  }

  #name(option: string, given: string | undefined): string | undefined {
    const variable = `RESTANTE_${option.toUpperCase()}`;
    const name = given ?? (this.#client.context.transport.platform.variable(variable) || undefined);
    if (name === undefined || (typeof name === "string" && /^\P{Cc}{1,255}$/u.test(name))) return name;
    throw invalid(`${given === undefined ? variable : option} must be 1 to 255 characters, but is ${show(name)}`);
  }
}
