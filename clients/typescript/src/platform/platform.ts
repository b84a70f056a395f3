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
  network(tls: TlsOptions): Network;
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
  body: AsyncIterable<string>;
}

export interface Socket {
  send(text: string): void;
  /** Counts the received bytes, including those of an incomplete frame. Browsers do not tell. */
  bytesRead?(): number;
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
