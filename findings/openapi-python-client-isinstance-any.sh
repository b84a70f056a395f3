#!/usr/bin/env bash
# openapi-python-client 0.29.1: if a request body has two content types, and one of them has the schema `{}` (any JSON
# value), the generated function chooses between them with `isinstance(body, Any)`. The generator reports nothing, and
# every call of that operation raises. With either content type alone, the call works.
#
# Output seen, with Python 3.11:
#   json: ok; binary: ok; both: TypeError: typing.Any cannot be used with isinstance()
set -euo pipefail

expected="json: ok; binary: ok; both: TypeError: typing.Any cannot be used with isinstance()"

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
    for name, content in [("json", any_json), ("binary", binary), ("both", any_json | binary)]
}
print(json.dumps({"openapi": "3.1.0", "info": {"title": "finding", "version": "1"}, "paths": paths}))
END
openapi-python-client generate --path openapi.json --meta none --output-path finding --fail-on-warning >/dev/null

seen=$(python3 - <<'END'
import io

import httpx
from finding import Client
from finding.api.default import post_binary, post_both, post_json
from finding.types import File

client = Client("http://localhost", httpx_args={"transport": httpx.MockTransport(lambda _: httpx.Response(204))})


def outcome(operation, body):
    try:
        operation.sync_detailed(client=client, body=body)
        return "ok"
    except TypeError as error:
        return f"TypeError: {error}"


file = File(io.BytesIO(b"x"))
print(f"json: {outcome(post_json, [1])}; binary: {outcome(post_binary, file)}; both: {outcome(post_both, [1])}")
END
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "expected: $expected" >&2; exit 1; }
