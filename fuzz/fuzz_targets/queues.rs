//! See `restante_fuzz::queues`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| restante_fuzz::queues(data));
