# Runs the pages in examples/browser and the API browser at /v1/docs in Chromium.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_chromium
need_program python3
need_node playwright-core@1.66.1
cp --parents tests/harness/harness.mjs tests/interop/browser/pages.test.mjs "$work"
RESTANTE_DATA=$work/data node --test-reporter spec "$work/tests/interop/browser/pages.test.mjs"
