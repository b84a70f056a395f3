// What differs between Node and browsers. The package's export conditions select the implementation.

import type { TlsOptions } from "../settings.js";

export interface Platform {
  /** Returns an environment variable. */
  variable(name: string): string | undefined;
  /** Returns the content of the file that an environment variable names. */
  file(variable: string): string | undefined;
  /** What identifies this process in a queue's list of consumers. */
  label(): { host?: string; pid?: number };
  /** Runs `task` soon, but after pending I/O and timers have had their turn. */
  defer(task: () => void): void;
  /** Runs `task` when the program is about to end. Returns a function that cancels that. */
  onExit(task: () => void): () => void;
  /** Runs `task` as the process exits, when no asynchronous code can follow. Returns a function that cancels that. */
  onTermination(task: () => void): () => void;
  /** Calls `code`. It and its asynchronous continuations act for `owner`, which gets the subprocesses they start. */
  runAs<T>(owner: Owner, code: () => T): T;
  /** The owner for which the calling code acts. */
  owner(): Owner | undefined;
  network(tls: TlsOptions): Network;
}

/** A running job. */
export interface Owner {
  readonly serial: number;
  subprocesses: Subprocesses | undefined;
}

/** The processes that a job has started, and their descendants. */
export interface Subprocesses {
  /** Looks for descendants, and remembers them even if their parents end. */
  refresh(): void;
  /** Sends SIGTERM to all, and resolves when they are gone. */
  terminate(): Promise<void>;
  /** Sends SIGKILL to all. */
  kill(): void;
}

export interface Network {
  /** Whether a WebSocket handshake can carry headers. If not, it needs a ticket. */
  readonly hasSocketHeaders: boolean;
  /** Resolves with the head of the response. The request's signal also ends the reading of the body. */
  request(request: HttpRequest): Promise<HttpResponse>;
  socket(url: string, headers: Record<string, string>, events: SocketEvents): Socket;
  close(): void;
}

export interface HttpRequest {
  method: string;
  url: string;
  headers: Record<string, string>;
  body?: string | undefined;
  signal: AbortSignal;
}

export interface HttpResponse {
  status: number;
  /** Returns the header with this name, which is in lower case. */
  header(name: string): string | undefined;
  body: AsyncIterable<string>;
}

export interface Socket {
  send(text: string): void;
  /** Counts the received bytes, including those of an incomplete frame. Browsers do not tell. */
  bytesRead?(): number;
  /** Lets the program end although the socket is open. */
  unref?(): void;
  close(): void;
}

export interface SocketEvents {
  message(text: string): void;
  /** The handshake was answered with an error. Browsers report only `closed`. */
  refused(response: HttpResponse): void;
  closed(error: unknown): void;
}

/** A failure before any byte of a request has left this process. */
export class NotSent extends Error {}
