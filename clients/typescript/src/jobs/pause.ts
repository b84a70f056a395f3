import { milliseconds, segment, show } from "../arguments.js";
import type { Transport } from "../transport/transport.js";

export async function pauseQueue(
  transport: Transport,
  queue: string,
  durationMs: number,
  signal?: AbortSignal,
): Promise<void> {
  const body = { duration_ms: milliseconds("the duration of a pause", durationMs ?? Number.NaN) };
  // A service may answer with `Retry-After: 0`.
  if (body.duration_ms === 0) return;
  const path = `/queues/${segment("queue", queue)}/pause`;
  await transport.request({ action: `pausing queue ${show(queue)}`, method: "POST", path, body, signal });
}
