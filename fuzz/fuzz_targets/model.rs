//! See `restante_fuzz::model`. Its first call is made here, so that no input is credited with that time and coverage.
#![no_main]
libfuzzer_sys::fuzz_target!(init: restante_fuzz::model(&[]), |data: &[u8]| restante_fuzz::model(data));
