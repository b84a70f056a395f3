// Runs the examples of the guides. The `ts` blocks of a guide are one module, which must print its `text` blocks. Each
// `restante-worker` command must start, with the blocks before the guide's own first worker as `app.js`.

import assert from "node:assert/strict";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { test } from "node:test";
import { supervise } from "./application.js";
import { Cluster, freePort, run } from "./cluster.js";

const cluster = await Cluster.start();
const HOW_TO = ["use-typescript", "run-node-flows", "run-node-workers", "move-from-bullmq"];
const GUIDES = ["README.md", ...HOW_TO.map((name) => `../../docs/how-to/${name}.md`)];

const folderOf = (guide: string) => `build/guides/${basename(guide, ".md")}`;
const blocks = (guide: string, language: string) =>
  [...readFileSync(guide, "utf8").matchAll(/^```(\w*)\n(.*?)^```/gms)].flatMap(([, tag, text = ""]) =>
    tag === language ? text : [],
  );

test("the examples compile", async () => {
  for (const guide of GUIDES) {
    const examples = blocks(guide, "ts");
    mkdirSync(folderOf(guide), { recursive: true });
    writeFileSync(`${folderOf(guide)}/all.ts`, examples.join("\n"));
    writeFileSync(
      `${folderOf(guide)}/app.ts`,
      examples
        .slice(
          0,
          examples.findIndex((it) => it.includes(".worker(")),
        )
        .join("\n"),
    );
  }
  const options = ["--strict", "--module", "nodenext", "--target", "es2022", "--types", "node", "--skipLibCheck"];
  const files = GUIDES.flatMap((guide) => [`${folderOf(guide)}/all.ts`, `${folderOf(guide)}/app.ts`]);
  await run("node_modules/.bin/tsc", [...options, ...files]).catch((error) => assert.fail(error.stdout));
});

for (const guide of GUIDES) {
  test(`the examples of ${basename(guide)} run`, async (t) => {
    const { stdout } = await cluster.script(`import "./${folderOf(guide)}/all.js"`);
    assert.equal(stdout, blocks(guide, "text").join(""));
    for (const [, flags = ""] of blocks(guide, "sh")
      .join("")
      .matchAll(/^npx restante-worker (.*?)( +#.*)?$/gm)) {
      const args = flags.replace(/(?<=--health )\d+/, String(await freePort())).split(" ");
      const worker = supervise(t, cluster, folderOf(guide), args);
      await worker.logged("worker ready");
      assert.equal(await worker.stop(), 0, worker.log);
    }
  });
}
