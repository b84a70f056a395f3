# Checks a cluster against its OpenAPI document with generated valid and invalid requests. EXAMPLES is their number for each
# operation, by default 20.
#
# SEED, by default 1, gives the same requests every time, apart from ids and times copied from responses. Any change to the
# document gives other requests, so try several seeds after one.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program curl
need_python -r tests/interop/schemathesis/requirements.txt

# The requests are made as the administrator. `hooks.py` keeps them from locking it out.
ADMIN_TOKEN=rst_$(printf '%064d' 0)
start_cluster 3
authorization="Authorization: Bearer $ADMIN_TOKEN"
curl --silent --fail --output /dev/null -H "$authorization" -H 'Content-Type: application/json' -d '{"name": "alice"}' \
    "$RESTANTE_URL/v1/clients"

# schemathesis and Hypothesis save what they learn in the current directory, and later runs would start from there.
here=$PWD/tests/interop/schemathesis
cd "$work"
ADMIN_TOKEN_ID=$(printf %s "$ADMIN_TOKEN" | sha256sum | cut -c-16) SCHEMATHESIS_HOOKS=$here/hooks.py PYTHONHASHSEED=0 \
    schemathesis --config-file "$here/schemathesis.toml" run "$RESTANTE_URL/v1/openapi.json" \
    --header "$authorization" --max-examples "${EXAMPLES:-20}" --seed "${SEED:-1}"
