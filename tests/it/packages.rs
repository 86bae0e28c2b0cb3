//! What is shipped: the Debian package and its unit, the image, and the manifests for Kubernetes.

mod commit;
mod completions;
mod debian;
mod image;
mod kubernetes;
mod machine;
mod notify;

use std::process::Command;
use std::time::{Duration, Instant};

use crate::harness::cluster::SETTLES;

/// The directory of the project.
const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Whether all `programs` run; reports the first that does not.
fn has(programs: &[&str]) -> bool {
    let lacks = |program: &&&str| Command::new(program).arg("--version").output().is_err();
    programs.iter().find(lacks).map(|program| shoal_testkit::missing(program)).is_none()
}

/// Waits until what `look` returns contains `wanted`.
fn await_text(wanted: &str, mut look: impl FnMut() -> String) {
    let until = Instant::now() + 2 * SETTLES;
    loop {
        let seen = look();
        if seen.contains(wanted) {
            return;
        }
        assert!(Instant::now() < until, "{wanted:?} does not come:\n{seen}");
        std::thread::sleep(Duration::from_millis(200));
    }
}
