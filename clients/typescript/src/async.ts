// Small tools for promises, timers and signals.

export function ignore(): void {}

export interface Deferred<T = void> {
  promise: Promise<T>;
  resolve(value: T): void;
  reject(error: unknown): void;
}

/** Returns a promise with its resolvers. Awaiting it is optional: its rejection never counts as unhandled. */
export function deferred<T = void>(): Deferred<T> {
  const result = {} as Deferred<T>;
  result.promise = new Promise<T>((resolve, reject) => Object.assign(result, { resolve, reject }));
  result.promise.catch(ignore);
  return result;
}

const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Calls `listener` when `signal` aborts, or at once if it has. Returns a function that removes the listener.
 *
 * All calls share one event listener, because Node warns of a leak at eleven.
 */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (signal?.aborted) listener();
  if (!signal || signal.aborted) return ignore;
  const all = listeners.get(signal) ?? new Set();
  if (!listeners.has(signal)) {
    listeners.set(signal, all);
    signal.addEventListener("abort", () => {
      for (const each of all) each();
    });
  }
  all.add(listener);
  return () => all.delete(listener);
}

/** Waits for `promise`, or throws the reason of `signal`. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  if (!signal) return promise;
  return new Promise((resolve, reject) => {
    const forget = onAbort(signal, () => reject(signal.reason));
    promise.then(resolve, reject).finally(forget);
  });
}

export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  try {
    await abortable(new Promise((resolve) => (timer = setTimeout(resolve, ms))), signal);
  } finally {
    clearTimeout(timer);
  }
}

/**
 * Starts a timeout for a response, and returns a function that cancels it.
 *
 * If the application has blocked the event loop, the response may be waiting unread. A timer that fires late is
 * therefore given a little more time.
 */
export function startTimeout(ms: number, expire: () => void): () => void {
  const due = performance.now() + ms;
  let timer = setTimeout(() => {
    if (performance.now() - due < 100) expire();
    else timer = setTimeout(expire, Math.min(ms, 1000));
  }, ms);
  return () => clearTimeout(timer);
}

/** The pause before a retry, in milliseconds: from 20, doubling up to `max`, with jitter. */
export function backoff(failures: number, max = 500): number {
  return Math.min(20 * 2 ** failures, max) * (1 - Math.random() / 4);
}

/** Returns 32 random hexadecimal digits. */
export function randomId(): string {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Writes values in batches, one at a time: what is added during a write goes into the next. */
export class Batcher<T> {
  readonly #write: (values: T[]) => Promise<unknown>;
  #next: { values: T[]; written: Promise<void> } | undefined;
  #last: Promise<void> = Promise.resolve();
  readonly #onError: () => void;
  /** Why a write has failed, if one has. */
  error: unknown;

  constructor(write: (values: T[]) => Promise<unknown>, onError: () => void) {
    this.#write = write;
    this.#onError = onError;
  }

  /** Resolves when `value` is written. Awaiting that is optional. */
  add(value: T): Promise<void> {
    if (!this.#next) {
      const values: T[] = [];
      const written = this.#last.then(async () => {
        this.#next = undefined;
        await this.#write(values);
      });
      this.#next = { values, written };
      this.#last = written.catch((error) => {
        this.error ??= error;
        this.#onError();
      });
    }
    this.#next.values.push(value);
    return this.#next.written;
  }

  /** Resolves when all writes so far have succeeded or failed. */
  idle(): Promise<void> {
    return this.#last;
  }
}

/** Limits how many calls run at once. The others wait in order. */
export class Semaphore {
  readonly #waiting = new Set<() => void>();
  #free: number;

  constructor(permits: number) {
    this.#free = permits;
  }

  get isFull(): boolean {
    return this.#free === 0;
  }

  /** @param signal Ends the wait for a permit. */
  async run<T>(call: () => Promise<T>, signal: AbortSignal | undefined): Promise<T> {
    if (this.isFull) await this.#inherit(signal);
    else this.#free--;
    try {
      return await call();
    } finally {
      const [next] = this.#waiting;
      if (next) next();
      else this.#free++;
    }
  }

  /** Waits for the permit of a call that ends. */
  #inherit(signal: AbortSignal | undefined): Promise<void> {
    return new Promise((resolve, reject) => {
      const grant = () => {
        this.#waiting.delete(grant);
        forget();
        resolve();
      };
      this.#waiting.add(grant);
      const forget = onAbort(signal, () => {
        this.#waiting.delete(grant);
        reject(signal?.reason);
      });
    });
  }
}
