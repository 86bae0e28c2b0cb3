//! Any bytes as a JSON path: see the check for what must hold.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| shoal::internals::store::types::json::check::path(data));
