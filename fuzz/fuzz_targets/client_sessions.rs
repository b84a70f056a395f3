//! See `restante_fuzz::client_sessions`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| restante_fuzz::client_sessions(data));
