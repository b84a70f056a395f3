//! See `restante_fuzz::sorted`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| restante_fuzz::sorted(data));
