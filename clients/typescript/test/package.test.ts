import assert from "node:assert/strict";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { test } from "node:test";
import { Cluster, run } from "./cluster.js";

const cluster = await Cluster.start();
const GUIDES = ["README.md", "../../docs/how-to/use-typescript.md", "../../docs/how-to/move-from-bullmq.md"];

const node = (...args: string[]) =>
  run(process.execPath, args).catch((error) => assert.fail(error.stdout + error.stderr));
const examples = (guide: string) =>
  [...readFileSync(guide, "utf8").matchAll(/^```ts\n(.*?)^```/gms)].map((match) => match[1]);

test("the wire types match the OpenAPI document", () => node("scripts/generate.mjs", "--check").then(() => {}));

test("the examples of each guide compile as one module, and those of the README run", async () => {
  mkdirSync("build/guides", { recursive: true });
  const files = GUIDES.map((guide) => {
    const file = `build/guides/${basename(guide, ".md")}.ts`;
    assert.notEqual(examples(guide).length, 0);
    writeFileSync(file, examples(guide).join("\n"));
    return file;
  });
  const options = ["--strict", "--module", "nodenext", "--target", "es2022", "--types", "node", "--skipLibCheck"];
  await node("node_modules/typescript/bin/tsc", ...options, ...files);
  assert.equal((await cluster.script('import "./build/guides/README.js"')).stdout, "3\n");
});

test("CommonJS can use the package, also where it cannot require ES modules", async () => {
  const source = `require("restante").connect({ servers: "${cluster.servers}" }).queue("cjs").declare()
    .then(({ name }) => console.log(name))`;
  const hasFlag = process.allowedNodeEnvironmentFlags.has("--experimental-require-module");
  for (const flags of [[], hasFlag ? ["--no-experimental-require-module"] : []]) {
    assert.equal((await node(...flags, "--input-type=commonjs", "--eval", source)).stdout, "cjs\n");
  }
});
