//! Any bytes as the steps of an aggregation: see the check for what must hold.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| _ = shoal::internals::command::check_aggregation(data));
