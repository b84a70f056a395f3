/** Awaits each enqueue before the next, and prints their median time in milliseconds. */
export async function enqueueOneAtATime(jobs, enqueue) {
  const times = new Float64Array(jobs);
  for (let i = 0; i < jobs; i++) {
    const start = performance.now();
    await enqueue(i);
    times[i] = performance.now() - start;
  }
  console.log(String(times.sort()[Math.floor(jobs / 2)]));
}
