# The Rust tests that are ignored because they need Chromium, a C compiler or a terminal.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_chromium
need_program cc gcc libc6-dev
need_program script bsdutils

# This profile reuses the build of `tests/slow`. Some tests are ignored for other reasons, and are skipped: the exhaustive
# ones are slow, those in the determinism suites only run as child processes, and
# `tests/upgrade/run` needs an old build.
cargo test --profile checked --test processes --test simulations --no-fail-fast -- \
    --ignored --skip exhaustive_ --skip determinism --skip rolling_upgrade
