import assert from "node:assert/strict";
import { test } from "node:test";
import { build } from "esbuild";
import { Cluster, run } from "./cluster.js";

const cluster = await Cluster.start();

const node = (...args: string[]) =>
  run(process.execPath, args).catch((error) => assert.fail(error.stdout + error.stderr));

test("the wire types match the OpenAPI document", () => node("scripts/generate.mjs", "--check").then(() => {}));

test("a worker runs from a bundle in either format", async () => {
  const contents = `import { connect, Tasks } from "restante";
    const tasks = new Tasks(connect({ servers: "${cluster.servers}" }));
    tasks.task("print", () => console.log("ran")).enqueue().then(() => tasks.worker({ maxJobs: 1 }).run());`;
  for (const [format, outfile] of [
    ["esm", "build/bundle.mjs"],
    ["cjs", "build/bundle.cjs"],
  ] as const) {
    await build({ stdin: { contents, resolveDir: process.cwd() }, bundle: true, platform: "node", format, outfile });
    assert.equal((await node(outfile)).stdout, "ran\n");
  }
});

test("a bundle for browsers needs none of Node's modules, also with require", async () => {
  const stdin = { contents: 'console.log(require("restante"))', resolveDir: process.cwd() };
  await build({ stdin, bundle: true, platform: "browser", conditions: [], write: false });
});

test("CommonJS can use the package, also where it cannot require ES modules", async () => {
  const source = `require("restante").connect({ servers: "${cluster.servers}" }).queue("cjs").declare()
    .then(({ name }) => console.log(name))`;
  const hasFlag = process.allowedNodeEnvironmentFlags.has("--experimental-require-module");
  for (const flags of [[], hasFlag ? ["--no-experimental-require-module"] : []]) {
    assert.equal((await node(...flags, "--input-type=commonjs", "--eval", source)).stdout, "cjs\n");
  }
});
