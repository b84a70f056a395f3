//! See `restante_fuzz::state_machine`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| restante_fuzz::state_machine(data));
