// Generates the wire types from the server's OpenAPI document. With --check, it fails if they are stale instead.
import { readFileSync, writeFileSync } from "node:fs";
import openapiTS, { astToString } from "openapi-typescript";

const source = new URL("../../../crates/http/openapi.json", import.meta.url);
const target = new URL("../src/generated/openapi.ts", import.meta.url);

// The client uses only the schemas, and the types of the routes would be three times as long.
const { openapi, info, components } = JSON.parse(readFileSync(source, "utf8"));
const document = { openapi, info, components: { schemas: components.schemas } };
const types = astToString(await openapiTS(document, { defaultNonNullable: false }));
const settings = Object.keys(components.schemas.QueueSettingsRequest.properties)
  .map((name) => `    "${name.replace(/_(.)/g, (_, letter) => letter.toUpperCase())}",\n`)
  .join("");
const text = `// Generated from crates/http/openapi.json by \`npm run generate\`. Do not edit.

${types}/** The names of a queue's settings, as the client spells them. */
export const QUEUE_SETTINGS = [
${settings}];
`;

if (!process.argv.includes("--check")) {
  writeFileSync(target, text);
} else if (readFileSync(target, "utf8") !== text) {
  console.error("src/generated/openapi.ts is stale; run `npm run generate` in clients/typescript");
  process.exitCode = 1;
}
