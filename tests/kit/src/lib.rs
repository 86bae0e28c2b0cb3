//! Functions shared by the tests and benchmarks: start servers, communicate with them, format replies.
//!
//! Everything here is blocking and uses only `std` and `libc`. No code is shared with the server under test, so a bug in
//! Shoal's codec cannot be hidden by the same bug in the parser that checks it.

pub mod memcache;
pub mod memcache_binary;
pub mod network;
pub mod notation;
pub mod operator;
mod ports;
pub mod resp;
pub mod server;
pub mod shared;
pub mod slow_way;
pub mod stalls;
mod temp_dir;
#[cfg(unix)]
pub mod throttle;
pub mod transcript;
pub mod value;

pub use server::Server;
pub use temp_dir::TempDir;
pub use value::Value;

use std::fs::File;
use std::io::Write;

/// Reports that a test is skipped, and why. The output of a test is shown only if it fails, so this writes directly to the
/// standard error, or to the file that `SHOAL_TEST_SKIPPED` names.
pub fn skip(why: &str) {
    let test = std::thread::current().name().unwrap_or("a test").to_string();
    let line = format!("not tested: {test}: {why}\n");
    let written = match std::env::var_os("SHOAL_TEST_SKIPPED") {
        Some(list) => File::options()
            .create(true)
            .append(true)
            .open(list)
            .and_then(|mut list| list.write_all(line.as_bytes())),
        None => std::io::stderr().write_all(line.as_bytes()),
    };
    written.expect("a skipped test is reported");
}

/// [`skip`] because a program is not installed. If `SHOAL_TEST_ALL` is set, this is a failure, unless
/// `SHOAL_TEST_WITHOUT` names the program.
pub fn missing(program: &str) {
    let why = format!("{program} is missing");
    let excused = std::env::var("SHOAL_TEST_WITHOUT").unwrap_or_default();
    let is_excused = excused.split_whitespace().any(|name| name == program);
    assert!(is_excused || std::env::var_os("SHOAL_TEST_ALL").is_none(), "{why}");
    skip(&why);
}
