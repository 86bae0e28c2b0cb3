//! Any bytes as a JSON document or a Bloom filter of a dump: see the check for what must hold.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    shoal::internals::store::rdb::check_modules(data);
});
