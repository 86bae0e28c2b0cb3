//! A shared library that counts visits in an embedded node, for a host in any language.
//!
//! ```sh
//! cargo build --example plugin
//! python3 -c 'import ctypes; print(ctypes.CDLL("target/debug/examples/libplugin.so").visit(7))'
//! ```

use shoal::Node;
use shoal::cache::{Settings, blocking};
use std::error::Error;
use std::sync::Mutex;

static RUNNING: Mutex<Option<(Node, blocking::Cache<u32, i64>)>> = Mutex::new(None);

/// Counts a visit of `page`. Returns their number, or -1 after an error.
#[unsafe(no_mangle)]
pub extern "C" fn visit(page: u32) -> i64 {
    with_visits(|visits| visits.incr(&page, 1))
}

/// The number of visits of `page`, or -1 after an error.
#[unsafe(no_mangle)]
pub extern "C" fn visits(page: u32) -> i64 {
    with_visits(|visits| Ok(visits.get(&page)?.unwrap_or(0)))
}

/// Drops the node, so that the next call starts another. A host calls this before it unloads the library.
#[unsafe(no_mangle)]
pub extern "C" fn reset() {
    *RUNNING.lock().expect("a panic ends the process") = None;
}

fn with_visits(work: impl FnOnce(blocking::Cache<u32, i64>) -> Result<i64, shoal::cache::Error>) -> i64 {
    open().and_then(|visits| Ok(work(visits)?)).unwrap_or_else(|error| {
        eprintln!("{error}");
        -1
    })
}

fn open() -> Result<blocking::Cache<u32, i64>, Box<dyn Error>> {
    let mut running = RUNNING.lock().expect("a panic ends the process");
    if let Some((_, visits)) = &*running {
        return Ok(visits.clone());
    }
    let node = Node::builder().workers(1).start_blocking()?;
    let visits = node.open_blocking("visits", &Settings::new())?;
    *running = Some((node, visits.clone()));
    Ok(visits)
}
