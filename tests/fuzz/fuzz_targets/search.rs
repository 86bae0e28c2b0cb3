//! Any bytes as a query and a schema: see the check for what must hold.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| shoal::internals::store::check_search(data));
