/** The period over which jobs are measured. Like all durations here, it is in milliseconds. */
const WINDOW = 100;
/** The prefetch outlasts this many windows without a job, because a round trip can take several. */
const IDLE_WINDOWS_MAX = 10;
/** Jobs are quick if their mean duration is at most this. */
const QUICK = 10;
/** The prefetched jobs should all start within this time. */
const BACKLOG_MAX = 25;
const EXTRA_MAX = 4096;

/**
 * Measures how fast a worker finishes the jobs of one queue, and derives how many it may prefetch.
 *
 * A worker that prefetches nothing waits a round trip for each job. That matters only for jobs that are about as short
 * as the round trip, and only those can be prefetched without keeping them from other workers for long.
 */
export class Pace {
  /** How many jobs to lease beyond the free concurrency. It is 0 or a power of two, so that it rarely changes. */
  extra = 0;
  #windowEnd: number | undefined;
  #finished = 0;
  #busy = 0;
  #windowsLeft = 0;

  get isMeasuring(): boolean {
    return this.#windowEnd !== undefined;
  }

  record(now: number, duration: number): void {
    this.#windowEnd ??= now + WINDOW;
    this.#finished++;
    this.#busy += duration;
  }

  /** Ends the window if it is due. `sharers` is the number of queues whose jobs share the `concurrency`. */
  tick(now: number, concurrency: number, sharers: number): void {
    if (this.#windowEnd === undefined || now < this.#windowEnd) return;
    if (this.#finished > 0) {
      this.extra = this.#nextExtra(concurrency, sharers);
      this.#windowsLeft = IDLE_WINDOWS_MAX;
    } else if (--this.#windowsLeft === 0) {
      this.extra = 0;
    }
    this.#windowEnd = this.#windowsLeft > 0 ? now + WINDOW : undefined;
    this.#finished = this.#busy = 0;
  }

  /** The prefetch follows the number of finished jobs, so it doubles with each round trip if it is what limits them. */
  #nextExtra(concurrency: number, sharers: number): number {
    const mean = this.#busy / this.#finished;
    const startable = (BACKLOG_MAX * concurrency) / (mean * sharers);
    if (mean > QUICK || startable < 1) return 0;
    // If a round trip is longer than a window, the first windows have no more jobs than the concurrency.
    const isLimited = this.#finished > concurrency || (this.#finished === concurrency && this.#windowsLeft > 0);
    const wanted = isLimited ? 2 ** Math.ceil(Math.log2(this.#finished)) : 0;
    return Math.min(Math.max(wanted, this.extra >> 1), 2 ** Math.floor(Math.log2(startable)), EXTRA_MAX);
  }
}
