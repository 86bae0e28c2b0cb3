//! Any bytes as an RDB file: see the check for what must hold.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| shoal::internals::store::rdb::file::check(data));
