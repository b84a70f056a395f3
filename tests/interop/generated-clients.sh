# Generates a Python and a TypeScript client from the OpenAPI document, and uses each against a server that authenticates.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program curl
need_program java default-jre-headless
need_python openapi-python-client==0.29.1 ruff==0.17.8 openapi-generator-cli==7.26.0
need_node typescript@5.9.3

ADMIN_TOKEN=rst_$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
export ADMIN_TOKEN
start_cluster 1
cp tests/interop/generated-clients/* "$work"
cd "$work"
curl --silent --fail --output openapi.json "$RESTANTE_URL/v1/openapi.json"

# A warning means that an operation or a schema was left out.
openapi-python-client generate --path openapi.json --meta none --output-path restante_api --fail-on-warning
python3 use.py

JAVA_TOOL_OPTIONS=-XX:TieredStopAtLevel=1 openapi-generator-cli generate -i openapi.json -g typescript-fetch -o api \
    --global-property apiDocs=false,modelDocs=false >generator.log 2>&1 || fail "$(cat generator.log)"
tsc --strict --skipLibCheck --target es2022 --module commonjs --outDir compiled use.ts
node compiled/use.js
