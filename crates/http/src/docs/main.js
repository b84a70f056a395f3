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
});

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
