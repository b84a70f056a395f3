//! See `restante_fuzz::amqp`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| restante_fuzz::amqp(data));
