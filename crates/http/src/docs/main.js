// Starts Swagger UI on this server's OpenAPI document.

// A problem's `type` links here as `#problem-CODE`. Read that before Swagger UI takes over the fragment.
const code = location.hash.match(/^#problem-(\w+)$/)?.[1];
const spec = await (await fetch("openapi.json")).json();
if (code) explain(code);

SwaggerUIBundle({
  spec,
  dom_id: "#api",
  deepLinking: true,
  docExpansion: "none",
  defaultModelsExpandDepth: 0,
  tryItOutEnabled: true,
  displayRequestDuration: true,
  // The default sends the document's address to a public validator.
  validatorUrl: null,
  plugins: [resolveExcerpts],
});

/**
 * A plugin that gives Swagger UI's resolver only the part that it is asked for. For OpenAPI 3.1, the resolver converts its whole
 * input for each part: the security schemes when the page loads, and each operation or schema that is opened. With the complete
 * document, each conversion blocks the page for seconds.
 */
function resolveExcerpts({ fn: { resolveSubtree } }) {
  const resolveExcerpt = (whole, pointer, options) => resolveSubtree(excerpt(whole, pointer), pointer, options);
  return { fn: { resolveSubtree: resolveExcerpt } };
}

/** Returns the OpenAPI document with only the operations or schemas at `pointer`, and the schemas that those refer to. */
function excerpt(whole, pointer) {
  const selected = select(whole, pointer);
  const schemas = { ...selected.components?.schemas };
  const includeReferences = (part) => {
    for (const [, name] of JSON.stringify(part).matchAll(/"#\/components\/schemas\/([^"/]+)/g)) {
      if (name in schemas) continue;
      schemas[name] = whole.components.schemas[name];
      includeReferences(schemas[name]);
    }
  };
  includeReferences(selected);
  return { ...whole, paths: selected.paths ?? {}, components: { ...whole.components, schemas } };
}

/** Returns a copy of `value` with only the nested property that the list of keys names. */
function select(value, [key, ...rest]) {
  return key === undefined ? value : { [key]: select(value[key], rest) };
}

function element(name, ...children) {
  const made = document.createElement(name);
  made.append(...children);
  return made;
}

/** Lists the responses that mention an error code. */
function explain(code) {
  const list = element("ul");
  for (const [path, item] of Object.entries(spec.paths)) {
    for (const [method, { tags, operationId, responses }] of Object.entries(item)) {
      for (const [status, { description }] of Object.entries(responses)) {
        if (!description.includes(`\`${code}\``)) continue;
        const link = element("a", `${method.toUpperCase()} ${path}`);
        // The query makes the browser load the page again, so that Swagger UI opens the operation.
        link.href = `?${operationId}#/${tags[0]}/${operationId}`;
        list.append(element("li", link, ` returns ${status}: ${description.replaceAll("`", "")}`));
      }
    }
  }
  const section = document.getElementById("problem");
  const advice = "The response's detail says what failed and what to do, and its outcome whether the request took effect.";
  section.append(element("h2", "Error code ", element("code", code)), element("p", advice), list);
  section.hidden = false;
}
