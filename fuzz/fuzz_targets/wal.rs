//! See `restante_fuzz::wal`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| restante_fuzz::wal(data));
