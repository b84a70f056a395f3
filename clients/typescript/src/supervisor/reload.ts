// Polls the source files. Unlike `fs.watch`, that skips `node_modules`, and works on a container's mounted folders.

import { readdir, stat } from "node:fs/promises";
import { join, relative } from "node:path";
import { ignore, sleep } from "../async.js";

const POLL_MS = 400;
const SOURCE = /\.[cm]?[jt]sx?$/;

async function sourcesIn(folder: string): Promise<string[]> {
  const entries = await readdir(folder, { withFileTypes: true }).catch(() => []);
  const found = entries.map((entry) => {
    if (entry.name.startsWith(".") || entry.name === "node_modules") return [];
    const path = join(folder, entry.name);
    return entry.isDirectory() ? sourcesIn(path) : SOURCE.test(path) ? [path] : [];
  });
  return (await Promise.all(found)).flat();
}

/** Calls `changed` after `module` or a source file in one of `folders` has changed. Resolves once it watches. */
export async function watchSources(module: string, folders: string[], changed: (file: string) => void): Promise<void> {
  const scan = async () => {
    const files = [relative(".", module), ...(await Promise.all(folders.map(sourcesIn))).flat()];
    const stats = await Promise.all(files.map((file) => stat(file).catch(ignore)));
    return new Map(files.map((file, index) => [file, `${stats[index]?.mtimeMs} ${stats[index]?.size}`]));
  };
  const poll = async (known: Map<string, string>) => {
    for (let pending: string | undefined; ; ) {
      await sleep(POLL_MS);
      const current = await scan();
      const file = [...known.keys(), ...current.keys()].find((it) => known.get(it) !== current.get(it));
      // A compiler or a checkout writes many files, so the reload waits for a scan without changes.
      if (pending && !file) changed(pending);
      known = current;
      pending = file;
    }
  };
  void poll(await scan());
}
