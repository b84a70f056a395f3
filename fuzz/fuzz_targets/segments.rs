//! See `restante_fuzz::segments`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| restante_fuzz::segments(data));
