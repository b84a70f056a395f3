//! See `restante_fuzz::credentials`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| restante_fuzz::credentials(data));
