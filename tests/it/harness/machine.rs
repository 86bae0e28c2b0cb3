//! Machines that misbehave: their clocks can be set, and their disks slowed down.
//!
//! Their nodes run with a preloaded library that intercepts system calls. It is compiled with `cc`.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use shoal_testkit::TempDir;

/// The source of the library that intercepts a node's system calls. Its two parameters are in a file that the
/// test writes.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct whims { volatile long clock_s, sync_ms; };
static struct whims none, *whims = &none;

__attribute__((constructor)) static void begin(void) {
    int file = open(getenv("MACHINE"), O_RDONLY);
    void *at = mmap(0, sizeof none, PROT_READ, MAP_SHARED, file, 0);
    if (at != MAP_FAILED) whims = at;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int failed = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += whims->clock_s;
    return failed;
}

static void wait_long(void) { usleep(whims->sync_ms * 1000); }
int fsync(int file) { wait_long(); return syscall(SYS_fsync, file); }
int fdatasync(int file) { wait_long(); return syscall(SYS_fdatasync, file); }
"#;

/// The path of the library, which is compiled once; `None` without a compiler.
fn library() -> Option<&'static Path> {
    static LIBRARY: OnceLock<Option<PathBuf>> = OnceLock::new();
    LIBRARY.get_or_init(|| super::preloadable("machine", SOURCE)).as_deref()
}

/// A machine. What is set holds for its running nodes, and for those that start later.
pub struct Machine {
    library: &'static Path,
    dir: TempDir,
    whims: File,
}

impl Machine {
    /// A machine that behaves well so far; `None` without a compiler.
    pub fn new() -> Option<Machine> {
        let (library, dir) = (library()?, TempDir::new().expect("a directory is made"));
        let whims = File::create(dir.join("whims")).expect("a file is made");
        whims.set_len(16).expect("it is written");
        Some(Machine { library, dir, whims })
    }

    /// Has the node that `command` starts run on this machine.
    pub fn host(&self, command: &mut Command) {
        // A library that the command has already comes first.
        let loaded = command.get_envs().find(|(name, _)| *name == "LD_PRELOAD").and_then(|(_, value)| value);
        let libraries = loaded.into_iter().chain([self.library.as_os_str()]);
        let libraries = std::env::join_paths(libraries).expect("plain paths");
        command.env("LD_PRELOAD", libraries).env("MACHINE", self.dir.join("whims"));
    }

    /// Sets the clock so many seconds ahead of the true time.
    pub fn set_clock(&self, seconds: i64) {
        self.whims.write_all_at(&seconds.to_ne_bytes(), 0).expect("it is written");
    }

    /// Delays each flush to disk by this time.
    pub fn slow_down(&self, ms: i64) {
        self.whims.write_all_at(&ms.to_ne_bytes(), 8).expect("it is written");
    }
}
