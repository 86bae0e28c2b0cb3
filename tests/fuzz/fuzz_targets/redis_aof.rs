//! Any bytes as an append-only file of Redis, or its manifest: see the check for what must hold.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| shoal::internals::persistence::log::redis::check(data));
