#!/usr/bin/env bash
# openapi-python-client 0.29.1: if a required request body has two content types, and one of them has the schema `{}`
# (any JSON value), the generated operation cannot be used, although the generator reports nothing. Its module uses
# `Unset` without importing it. If an optional parameter brings that import, every call raises instead, because the code
# chooses the content type with `isinstance(body, Any)`. With either content type alone, the call works.
#
# Output seen, with Python 3.11:
#   json: ok; binary: ok; both: NameError; both_and_parameter: TypeError
set -euo pipefail

expected="json: ok; binary: ok; both: NameError; both_and_parameter: TypeError"

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check openapi-python-client==0.29.1
export PATH="$PWD/venv/bin:$PATH"

python3 - >openapi.json <<'END'
import json

any_json = {"application/json": {"schema": {}}}
binary = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
paths = {
    f"/{name}": {"post": {"operationId": f"post_{name}", "requestBody": {"required": True, "content": content},
                          "responses": {"204": {"description": "done"}}}}
    for name, content in [("json", any_json), ("binary", binary), ("both", any_json | binary), ("both_and_parameter", any_json | binary)]
}
paths["/both_and_parameter"]["post"]["parameters"] = [{"name": "q", "in": "query", "schema": {"type": "string"}}]
print(json.dumps({"openapi": "3.1.0", "info": {"title": "finding", "version": "1"}, "paths": paths}))
END
openapi-python-client generate --path openapi.json --meta none --output-path finding --fail-on-warning >/dev/null

seen=$(python3 - <<'END'
import importlib
import io

import httpx
from finding import Client
from finding.types import File

client = Client("http://localhost", httpx_args={"transport": httpx.MockTransport(lambda _: httpx.Response(204))})


def outcome(name):
    try:
        operation = importlib.import_module(f"finding.api.default.post_{name}")
        operation.sync_detailed(client=client, body=File(io.BytesIO(b"x")) if name == "binary" else [1])
        return "ok"
    except (NameError, TypeError) as error:
        return type(error).__name__


print("; ".join(f"{name}: {outcome(name)}" for name in ["json", "binary", "both", "both_and_parameter"]))
END
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "expected: $expected" >&2; exit 1; }
