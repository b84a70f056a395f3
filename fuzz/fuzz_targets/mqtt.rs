//! See `restante_fuzz::mqtt`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| restante_fuzz::mqtt(data));
