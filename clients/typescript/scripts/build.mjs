// Compiles src/ into dist/, as ES modules and, for loaders that cannot `require` those, as CommonJS.
import { execFileSync } from "node:child_process";
import { chmodSync, copyFileSync, rmSync, writeFileSync } from "node:fs";
import { createRequire, isBuiltin } from "node:module";
import { build } from "esbuild";

const compiler = createRequire(import.meta.url).resolve("typescript/bin/tsc");
const tsc = (...options) => execFileSync(process.execPath, [compiler, ...options], { stdio: "inherit" });

rmSync("dist", { recursive: true, force: true });
tsc();
tsc("--module", "commonjs", "--moduleResolution", "node10", "--esModuleInterop", "--noCheck", "--outDir", "dist/cjs");
// other.js is what `require` loads outside Node. Bundlers follow `browser` from there. Jest does not, and so gets the
// build for Node, which it needs because jsdom has no `fetch`.
writeFileSync("dist/cjs/package.json", '{ "type": "commonjs", "browser": { "./node.js": "./web.js" } }\n');
writeFileSync("dist/cjs/other.js", 'module.exports = require("./node.js");\n');
writeFileSync("dist/cjs/other.d.ts", 'export * from "./node.js";\n');
rmSync("dist/cjs/supervisor", { recursive: true });
chmodSync("dist/esm/supervisor/cli.js", 0o755);

// Turns each `require` of one of Node's modules into an import; see src/platform/websocket.ts.
const importBuiltins = {
  name: "import-builtins",
  setup(plugin) {
    plugin.onResolve({ filter: /^[a-z]/ }, ({ path, kind, namespace }) => {
      if (kind !== "require-call" || !isBuiltin(path)) return undefined;
      return { path, namespace: namespace === "required" ? "imported" : "required" };
    });
    plugin.onLoad({ filter: /./, namespace: "required" }, ({ path }) => ({
      contents: `module.exports = require("${path}").default`,
    }));
    plugin.onLoad({ filter: /./, namespace: "imported" }, ({ path }) => ({
      contents: `import builtin from "node:${path}"; export default builtin`,
    }));
  },
};
for (const format of ["esm", "cjs"]) {
  await build({
    entryPoints: ["src/platform/websocket.ts"],
    outfile: `dist/${format}/platform/websocket.js`,
    bundle: true,
    platform: "node",
    format,
    plugins: format === "esm" ? [importBuiltins] : [],
    // These remove the optional native addons.
    define: { "process.env.WS_NO_BUFFER_UTIL": "true", "process.env.WS_NO_UTF_8_VALIDATE": "true" },
  });
}
copyFileSync("node_modules/ws/LICENSE", "LICENSE-ws");
for (const license of ["LICENSE-APACHE", "LICENSE-MIT"]) copyFileSync(`../../${license}`, license);
