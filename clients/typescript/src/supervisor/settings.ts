// The command line of `restante-worker`.

import { statSync } from "node:fs";
import { parseArgs } from "node:util";
import { checkInteger, checkOneOf, show, TIMER_MS_MAX } from "../arguments.js";
import { invalid } from "../errors.js";
import { LOG_LEVELS, type LogLevel } from "../transport/transport.js";
import { KILL_AFTER_MS, WEIGHT_MAX } from "../worker/options.js";
import { PREFETCH_MAX } from "../worker/scheduler.js";

export const USAGE = `Runs the tasks of a module in supervised processes.

Usage: restante-worker FILE[:EXPORT] [OPTIONS]

EXPORT is a Tasks object, or a function that takes a worker's options and returns the worker. Default: tasks, or else
the default export.

Options:
  -q, --queue NAME        A queue to serve; repeatable [default: all]
  --weight QUEUE=N        A queue's share of the starts while several have a backlog; repeatable [default: 1]
  -p, --processes N       The number of processes [default: 1]
  -c, --concurrency N     The jobs that each process runs at once [default: 8]
  --timeout DURATION      Interrupt a job after this long, such as 5m, unless its task has a timeout
  --grace DURATION        How long jobs may continue when their process must stop [default: 25s]
  --kill-after DURATION   How long an interrupted job may continue before it is killed [default: 5s]
  --max-blocked DURATION  Kill a process whose event loop is blocked for this long [default: 40s]
  --max-jobs N            Replace a process after this many jobs
  --max-memory SIZE       Replace a process whose resident memory exceeds this, such as 500MiB
  --lease DURATION        How long a lease lasts between extensions [default: the queue's]
  --name NAME             The worker's name in listings [default: FILE[:EXPORT]]
  --health [HOST:]PORT    Serve GET /health/live and /health/ready [default host: all interfaces]
  --reload                Restart when a source file in the current directory changes, for development
  --reload-dir FOLDER     Like --reload, and watch this folder instead; repeatable
  --import MODULE         Import this first in each process, such as tsx; repeatable
  --log-level LEVEL       debug, info, warning or error [default: info]
  --version               Print the version
  -h, --help              Print this help

SIGTERM, SIGHUP or Ctrl-C lets the running jobs finish. A second SIGTERM or Ctrl-C, or SIGQUIT, gives them back at once.`;

const text = { type: "string" } as const;
const FLAGS = {
  queue: { ...text, multiple: true, short: "q" },
  weight: { ...text, multiple: true },
  processes: { ...text, short: "p" },
  concurrency: { ...text, short: "c" },
  timeout: text,
  grace: text,
  "kill-after": text,
  "max-blocked": text,
  "max-jobs": text,
  "max-memory": text,
  lease: text,
  name: text,
  health: text,
  reload: { type: "boolean" },
  "reload-dir": { ...text, multiple: true },
  "log-level": text,
  version: { type: "boolean" },
  import: { ...text, multiple: true },
  help: { type: "boolean", short: "h" },
} as const;

/** The end of a path of this length fits a worker's name in any encoding. */
const NAME_CHARACTERS_MAX = 60;
const DURATIONS = { ms: 1, "": 1000, s: 1000, m: 60_000, min: 60_000, h: 3_600_000, d: 86_400_000 };
const SIZES = { b: 1, kb: 1e3, mb: 1e6, gb: 1e9, kib: 2 ** 10, mib: 2 ** 20, gib: 2 ** 30 };

export type Settings = Exclude<ReturnType<typeof parseSettings>, string>;

/** Returns a string if the arguments ask for the help or the version. Throws an error that names a wrong one. */
export function parseSettings(args: string[]) {
  const { values, positionals } = parseArgs({ args, options: FLAGS, allowPositionals: true });
  if (values.help) return "help";
  if (values.version) return "version";
  const [, file, exportName] = positionals[0]?.match(/^(.+?)(?::([\w$]+))?$/) ?? [];
  if (!file || positionals.length > 1) throw invalid("name one module, as in: restante-worker app.js:tasks");

  type Flag = keyof typeof FLAGS;
  const quantity = (flag: Flag, units: Record<string, number>, what: string, min: number, max = Infinity) => {
    if (values[flag] === undefined) return undefined;
    const [, number, unit = ""] = String(values[flag]).match(/^([\d.]+) ?([a-z]*)$/i) ?? [];
    const value = Math.ceil(Number(number) * Number(units[unit.toLowerCase()]));
    if (value >= min && value <= max) return value;
    throw invalid(`--${flag} must be ${what}, but is ${show(values[flag])}`);
  };
  const duration = (flag: Flag, min = 1) => quantity(flag, DURATIONS, "a duration such as 30s", min, TIMER_MS_MAX);
  const count = (flag: Flag, max?: number) => {
    const value = (/^\d+$/.test(String(values[flag])) ? Number(values[flag]) : values[flag]) as number | undefined;
    checkInteger(`--${flag}`, value, 1, max);
    return value;
  };
  const weights = values.weight?.map((pair) => {
    const [, name, weight] = pair.match(/^(.+)=(\d+)$/) ?? [];
    if (!name) throw invalid(`--weight must be QUEUE=N, but is ${show(pair)}`);
    checkInteger(`--weight of queue ${show(name)}`, Number(weight), 1, WEIGHT_MAX);
    return [name, Number(weight)] as const;
  });
  const logLevel = (values["log-level"]?.toLowerCase() ?? "info") as LogLevel;
  checkOneOf("--log-level", logLevel, [...LOG_LEVELS]);
  const missing = values["reload-dir"]?.find((it) => !statSync(it, { throwIfNoEntry: false })?.isDirectory());
  if (missing !== undefined) throw invalid(`--reload-dir: there is no folder ${missing}`);
  return {
    logLevel,
    file,
    exportName,
    imports: values.import ?? [],
    processes: count("processes", 1024) ?? 1,
    // A server disconnects a worker that is silent for 45 s.
    maxBlockedMs: duration("max-blocked") ?? 40_000,
    maxMemory: quantity("max-memory", SIZES, "a size such as 500MiB", 1),
    health: values.health === undefined ? undefined : parseAddress(values.health),
    reload: values.reload === true || values["reload-dir"] !== undefined,
    reloadFolders: values["reload-dir"] ?? ["."],
    worker: {
      queues: values.queue,
      weights: weights && Object.fromEntries(weights),
      concurrency: count("concurrency", PREFETCH_MAX) ?? 8,
      jobTimeoutMs: duration("timeout"),
      shutdownTimeoutMs: duration("grace", 0) ?? 25_000,
      killAfterMs: duration("kill-after", 0) ?? KILL_AFTER_MS,
      maxJobs: count("max-jobs"),
      leaseMs: duration("lease"),
      name: values.name ?? positionals[0]?.slice(-NAME_CHARACTERS_MAX),
    },
  };
}

function parseAddress(address: string): { host: string | undefined; port: number } {
  const [, host, port] = address.match(/^(?:\[?(.*?)\]?:)?(\d+)$/) ?? [];
  if (Number(port) >= 1 && Number(port) <= 65_535) return { host: host || undefined, port: Number(port) };
  throw invalid(`--health must be PORT or HOST:PORT, but is ${show(address)}`);
}
