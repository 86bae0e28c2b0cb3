//! Any bytes as requests to the State Server: see the check for what must hold.

#![no_main]

#[path = "../checks/state_server.rs"]
mod state_server;

libfuzzer_sys::fuzz_target!(|data: &[u8]| state_server::check(data));
