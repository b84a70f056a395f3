import type { ChildProcess } from "node:child_process";

/** The binary under test. */
export const RESTANTE: string;
/** Only a test that fails waits this long. */
export const TIMEOUT_MS: number;

/**
 * Polls `condition` until it returns a truthy value, and returns that.
 *
 * Fails if a started program exits, or after `TIMEOUT_MS`. `describe` then completes "timed out waiting for".
 */
export function until<T>(
  condition: () => T | Promise<T>,
  options?: { describe?: () => string; intervalMs?: number },
): Promise<NonNullable<T>>;

/** Reserves an unused TCP port until this process exits, so that it stays free while its server is down. */
export function freePort(): Promise<number>;

/** A process that writes to a log, and gets `stopSignal`, by default SIGKILL, when this process exits. */
export class Program {
  constructor(title: string, command: string[], options?: { env?: Record<string, string>; stopSignal?: string });
  readonly child?: ChildProcess;
  start(): this;
  /** Sends `stopSignal`, and waits until the process has exited. It can then be started again. */
  stop(): Promise<void>;
}

/** Server processes. A parameter `server` takes a server's name or its address. */
export class Cluster {
  /** Starts nothing. The default is the servers `a`, `b` and `c` on free ports. */
  constructor(options?: { names?: string[]; servers?: string[]; basePath?: string; token?: string });
  /** A temporary folder, which has the data directories. */
  readonly folder: string;
  readonly names: string[];
  /** The `HOST:PORT` of each of `names`. */
  readonly servers: string[];
  /** The names of the servers that are started. */
  readonly running: string[];
  /** The administrator's token, if the servers require authentication. */
  token?: string;
  /** The CA in PEM, if the servers require TLS. */
  ca?: string;
  /**
   * Starts all servers, and waits until they are ready. `flags` returns further arguments of `restante serve`. With
   * `--config`, that file must give the server's name, the members and the data directory.
   */
  start(flags?: (name: string) => string[] | Promise<string[]>): Promise<this>;
  kill(server: string): Promise<void>;
  /** Makes a server hang: it accepts connections, and answers nothing. */
  freeze(server: string): void;
  /** Resumes or restarts all servers, and waits until they are ready. */
  heal(): Promise<void>;
  /** Waits until every server accepts sends, and a cluster of three or more can lose a server. */
  untilReady(): Promise<void>;
  /** Kills all servers. Until then, they keep this process from exiting by itself. */
  close(): Promise<void>;
  /** Calls a route under `/v1` on the first running server, as the administrator. Returns the parsed response. */
  api(method: string, path: string, body?: object): Promise<ReturnType<typeof JSON.parse>>;
}
