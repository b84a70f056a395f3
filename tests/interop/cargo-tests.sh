# The Rust tests that are ignored because they need Chromium, Python, curl or a C compiler.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_chromium
need_program curl
need_program cc gcc libc6-dev
need_python requests==2.34.2

# `--workspace` reuses the build of `cargo test --workspace`. The skipped tests are ignored for other reasons: the damage
# matrix is slow, and those in the determinism suites only run as child processes.
cargo test --workspace --test processes --test simulations --no-fail-fast -- \
    --ignored --skip damage_matrix --skip determinism
