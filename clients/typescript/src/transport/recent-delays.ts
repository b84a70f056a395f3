/** An answer that takes this long shows that the cluster is slow. */
const SLOW_MS = 2000;
const EXTRA_MS_MAX = 50_000;
/** How long a slow answer is remembered. */
const MEMORY_MS = 60_000;

/** The time that is added to timeouts because servers have recently answered slowly, as they do on slow disks. */
export class RecentDelays {
  #extraMs = 0;
  #until = 0;

  get extraMs(): number {
    return performance.now() < this.#until ? this.#extraMs : 0;
  }

  /** Records that a server which is alive took at least `ms` to answer. */
  record(ms: number): void {
    if (ms < SLOW_MS) return;
    this.#extraMs = Math.min(Math.max(3 * ms, this.extraMs / 2), EXTRA_MS_MAX);
    this.#until = performance.now() + MEMORY_MS;
  }
}
