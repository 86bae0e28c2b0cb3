//! Any bytes as a primary's answer to PSYNC: see the check for what must hold.

#![no_main]

#[path = "../checks/replication.rs"]
mod replication;

libfuzzer_sys::fuzz_target!(|data: &[u8]| replication::check(data));
