# Generated valid and invalid requests against the OpenAPI document.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program curl
need_python -r tests/schemathesis/requirements.txt
tests/schemathesis/run "$RESTANTE" 20
