//! Any bytes as a file of the append-only log: see the check for what must hold.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| shoal::internals::persistence::log::format::check(data));
