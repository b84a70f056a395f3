//! How this binary was built.

/// The warning for commands whose speed matters, if this binary is unoptimized.
pub fn unoptimized_warning() -> Option<&'static str> {
    (!restante_server::IS_OPTIMIZED).then_some(
        "this build is unoptimized, and several times slower than a release. For production and benchmarks, run \
         `cargo install --locked --path .`",
    )
}
