import assert from "node:assert/strict";
import { test } from "node:test";
import { JobForwardedError } from "restante";
import { Cluster, until } from "./cluster.js";

const hub = await Cluster.start(undefined, ["hub"]);
const edge = await Cluster.start(() => ["--remote", `name=hub,url=restante://${hub.servers[0]}`], ["edge"]);

test("waiting for the result of a forwarded job fails", async (t) => {
  const bridge = { remote: "hub", direction: "outbound", from: { queue: "jobs" }, to: { queue: "jobs" } };
  // A new cluster needs a moment to reach the feature level of bridges.
  await until(() => edge.api("PUT", "/bridges/out", bridge).catch(() => false));
  await hub.api("PUT", "/queues/jobs", {});
  await edge.api("PUT", "/queues/jobs", { result_ttl_ms: 3_600_000 });
  const { message_id } = await edge.api("POST", "/messages", { to: { queue: "jobs" }, payload: "x" });
  await assert.rejects(edge.connect(t).queue("jobs").job(message_id).result(), JobForwardedError);
});
