# The Rust tests that are ignored because they need Chromium or a C compiler.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_chromium
need_program cc gcc libc6-dev

# `--workspace` reuses the build of `cargo test --workspace`. The skipped tests are ignored for other reasons: the damage
# matrix is slow, and those in the determinism suites only run as child processes.
cargo test --workspace --test processes --test simulations --no-fail-fast -- \
    --ignored --skip damage_matrix --skip determinism
