// The log of `restante-worker`. Its format and its lines are those of the Python client's program.

import { LOG_LEVELS, type LogLevel } from "../transport/transport.js";

let threshold = LOG_LEVELS.indexOf("info");

export function setLogLevel(level: LogLevel): void {
  threshold = LOG_LEVELS.indexOf(level);
}

export function isLogged(level: LogLevel): boolean {
  return LOG_LEVELS.indexOf(level) >= threshold;
}

/** Writes a line with the local time. `pid` is the process that it is about. */
export function log(level: LogLevel, message: string, pid: number | undefined = process.pid): void {
  if (!isLogged(level)) return;
  const now = new Date();
  const local = new Date(now.getTime() - now.getTimezoneOffset() * 60_000).toISOString();
  const time = `${local.slice(0, 10)} ${local.slice(11, 19)},${local.slice(20, 23)}`;
  console.error(`${time} ${level.toUpperCase()} [${pid}] restante.tasks: ${message}`);
}
