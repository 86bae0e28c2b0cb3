//! Nodes that outlive their processes, on disks that can be full, hang, and lose what was not synced.

use super::BINARY;
use super::asking::says;
use super::machine::Machine;
use shoal_testkit::resp::Client;
use shoal_testkit::server::{Place, free_port};
use shoal_testkit::{Server, TempDir};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// The flags of a node with a log.
pub const LOGGED: &[&str] = &["--appendonly", "yes"];
const LOG_DIR: &str = "appendonlydir";
const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/samples");

/// A library for `LD_PRELOAD`. For the files of the log, it notes each sync in the file `synced`, fails to write while the
/// file `full` exists, fails to sync while `broken` does, and hangs while `stuck` does. It fails to write snapshots and
/// bases while `full-for-snapshots` exists.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_named(int file, const char *part) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, part);
}
static int is_log(int file) { return is_named(file, ".shoal.log"); }
static int is(const char *name) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", getenv("DISK"), name);
    return access(path, F_OK) == 0;
}
ssize_t pwrite64(int file, const void *bytes, size_t len, off_t at) {
    if (is_log(file) && is("full")) {
        if (len > 1) return syscall(SYS_pwrite64, file, bytes, len / 2, at);
        return errno = ENOSPC, -1;
    }
    return syscall(SYS_pwrite64, file, bytes, len, at);
}
ssize_t write(int file, const void *bytes, size_t len) {
    if (is("full-for-snapshots") && is_named(file, ".rdb")) return errno = ENOSPC, -1;
    return syscall(SYS_write, file, bytes, len);
}
int fdatasync(int file) {
    struct stat found;
    char path[4096];
    if (!is_log(file) || fstat(file, &found)) return 0;
    while (is("stuck")) usleep(1000);
    if (is("broken")) return errno = EIO, -1;
    snprintf(path, sizeof path, "%s/synced", getenv("DISK"));
    int notes = open(path, O_WRONLY | O_APPEND | O_CREAT, 0600);
    dprintf(notes, "%lu %ld\n", found.st_ino, found.st_size);
    return close(notes);
}
int fsync(int file) { return fdatasync(file); }
"#;

fn library() -> Option<&'static Path> {
    static LIBRARY: OnceLock<Option<PathBuf>> = OnceLock::new();
    LIBRARY.get_or_init(|| super::preloadable("disk", SOURCE)).as_deref()
}

/// A node's directory and ports, and its process while there is one.
pub struct Host {
    /// Dropped first: a running node would write into `dir` while that is being removed.
    server: Option<Server>,
    /// The node's `dir`.
    pub dir: TempDir,
    /// Its ports.
    pub place: Place,
    /// Its further directives.
    pub args: Vec<String>,
    /// Whether it has the default of `save`, instead of `save ""`.
    pub saves_by_default: bool,
    /// The program that it runs.
    pub binary: PathBuf,
    /// The machine that it runs on, if its clock is to be set.
    pub machine: Option<Machine>,
}

impl Host {
    /// A node that has not been started; `None` without a C compiler.
    pub fn new(args: &[&str]) -> Option<Host> {
        if library().is_none() {
            shoal_testkit::missing("cc");
            return None;
        }
        let dir = TempDir::new().expect("a directory");
        let place = Place::new(dir.to_path_buf()).expect("free ports");
        let args = args.iter().map(|arg| arg.to_string()).collect();
        Some(Host {
            server: None,
            dir,
            place,
            args,
            saves_by_default: false,
            binary: BINARY.into(),
            machine: None,
        })
    }

    /// [`Host::new`] with the default of `save`.
    pub fn saving(args: &[&str]) -> Option<Host> {
        Some(Host { saves_by_default: true, ..Host::new(args)? })
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.binary);
        self.place.tell(&mut command);
        command
            .args(["--workers", "2", "--enable-debug-command", "yes", "--logfile", "node.log"])
            .args(super::NO_REBUILD_DELAY)
            .args(if self.saves_by_default { &[][..] } else { &["--save", ""] })
            .args(&self.args);
        command.env("LD_PRELOAD", library().expect("it is compiled")).env("DISK", &*self.dir);
        self.machine.iter().for_each(|machine| machine.host(&mut command));
        command
    }

    /// Starts a process, which may not have loaded its data yet.
    pub fn spawn(&mut self) {
        let (mut command, port) = (self.command(), free_port().expect("a free port"));
        command.args(["--memcached-port", &port.to_string()]);
        let memcached = (self.place.addr.ip(), port).into();
        let started = Server::other(command, Some(self.place.addr), Some(memcached));
        self.server = Some(started.unwrap_or_else(|error| panic!("{error}\n{}", self.log())));
    }

    /// Starts a process, and connects once it has loaded its data.
    pub fn start(&mut self) -> Client {
        self.spawn();
        let (mut client, began) = (self.server().connect(), Instant::now());
        // A member answers PING while it loads.
        let mut ask = || client.line("INFO persistence").unwrap_or_else(|_| panic!("{}", self.log()));
        while !super::text(&ask()).contains("\nloading:0") {
            assert!(began.elapsed() < Duration::from_secs(60), "{}", self.log());
            std::thread::sleep(Duration::from_millis(5));
        }
        client
    }

    /// Starts a process that must fail, and returns its log.
    pub fn refuses_to_start(&self) -> String {
        let _ = fs::remove_file(self.dir.join("node.log"));
        let server = Server::other(self.command(), None, None);
        let status = server.and_then(|mut server| server.wait(Duration::from_secs(20)));
        assert!(!status.as_ref().is_ok_and(|status| status.success()), "{}", self.log());
        assert!(!status.is_err_and(|error| error.kind() == std::io::ErrorKind::TimedOut), "{}", self.log());
        self.log()
    }

    /// The running process.
    pub fn server(&self) -> &Server {
        self.server.as_ref().expect("it runs")
    }

    /// Whether its status says that so many members are `up`, and that nothing is left to move.
    pub fn sees_at_rest(&self, up: usize) -> bool {
        let status = says(&mut self.server().connect(), "CLUSTER STATUS");
        status.contains("left to do: nothing") && status.matches("  up  ").count() == up
    }

    /// Kills the process.
    pub fn kill(&mut self) {
        self.server = None;
    }

    /// Asks the process to stop, and waits for that.
    pub fn stop(&mut self) {
        super::cluster::signal(self.server(), "TERM");
        let status = self.server.take().map(|mut server| server.wait(Duration::from_secs(60)));
        assert!(status.is_some_and(|status| status.is_ok_and(|status| status.success())), "{}", self.log());
    }

    /// How the process has ended; `None` while it runs.
    pub fn exit(&mut self) -> Option<ExitStatus> {
        self.server.as_mut()?.wait(Duration::ZERO).ok()
    }

    /// Removes the files that make it a member.
    pub fn make_single(&self) {
        for name in ["shoal-cluster.redb", "shoal-snapshot.origin"] {
            fs::remove_file(self.dir.join(name)).expect("it has been a member");
        }
    }

    /// Removes all files but the one that [`Host::log`] reads.
    pub fn wipe(&self) {
        let log = self.log();
        fs::remove_dir_all(&*self.dir).and_then(|()| fs::create_dir(&*self.dir)).expect("it is emptied");
        fs::write(self.dir.join("node.log"), log).expect("its directory is there");
    }

    /// Kills the process, and drops what it has appended to its log without a sync.
    pub fn cut_power(&mut self) {
        self.kill();
        let notes = fs::read_to_string(self.dir.join("synced")).unwrap_or_default();
        for path in self.records() {
            let inode = format!("{} ", path.metadata().expect("it is there").ino());
            let len = notes.lines().rev().find_map(|line| line.strip_prefix(&inode)?.parse().ok());
            let file = fs::File::options().write(true).open(path).expect("it is there");
            let len = len.unwrap_or(0).min(file.metadata().expect("it is open").len());
            file.set_len(len).expect("it is cut");
        }
    }

    /// Makes the disk `full`, `broken` or `stuck`, or ends that.
    pub fn set(&self, fault: &str, holds: bool) {
        let path = self.dir.join(fault);
        (if holds { fs::write(path, "") } else { fs::remove_file(path) }).expect("its directory is there");
    }

    /// Makes the node's log the sample of this name.
    pub fn keep_log(&self, sample: &str) {
        copy_log(&self.dir.join(LOG_DIR), &Path::new(SAMPLES).join(sample));
    }

    /// Makes the sample of this name the node's log.
    pub fn restore_log(&self, sample: &str) {
        copy_log(&Path::new(SAMPLES).join(sample), &self.dir.join(LOG_DIR));
    }

    /// Makes the node's `file` the sample of this name.
    pub fn keep_file(&self, file: &str, sample: &str) {
        fs::copy(self.dir.join(file), Path::new(SAMPLES).join(sample)).expect("copied");
    }

    /// Makes the sample of this name the node's `file`.
    pub fn restore_file(&self, file: &str, sample: &str) {
        fs::copy(Path::new(SAMPLES).join(sample), self.dir.join(file)).expect("copied");
    }

    /// The files of the log's records.
    pub fn records(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.dir.join(LOG_DIR)).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.path())
            .filter(|path| path.to_string_lossy().ends_with(".shoal.log"))
            .collect()
    }

    /// What its processes have logged.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.join("node.log")).unwrap_or_default()
    }
}

fn copy_log(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    let entries = fs::read_dir(from).expect("a directory").flatten();
    for entry in entries.filter(|entry| entry.path().extension().is_some_and(|it| it != "lock")) {
        fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
    }
}

/// A field of INFO.
pub fn figure(client: &mut Client, name: &str) -> String {
    let info = super::text(&client.line("INFO").expect("a reply"));
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().into()
}

/// Waits until the log has no rewrite left to do.
pub fn await_rewrite(client: &mut Client) {
    super::eventually("the rewrite ends", || figure(client, "aof_rewrite_in_progress") == "0");
    assert_eq!(figure(client, "aof_last_bgrewrite_status"), "ok");
}

/// Raises eight counters in one transaction, again and again, until the node at `client` fails. `done` is the last value that
/// was acknowledged. Counters are named after `name`.
pub fn count_until_failure(mut client: Client, name: &str, done: &std::sync::atomic::AtomicI64) {
    let increments = (0..8).map(|nth| format!("INCR {name}{nth}\r\n")).collect::<String>();
    while client.send_raw(format!("MULTI\r\n{increments}EXEC\r\n").as_bytes()).is_ok() {
        let Ok(replies) = (0..10).map(|_| client.recv()).collect::<Result<Vec<_>, _>>() else { return };
        if let Some(count) = replies[9].items().first().and_then(|count| count.int()) {
            done.store(count, std::sync::atomic::Ordering::SeqCst);
        }
    }
}

/// The common value of the counters of [`count_until_failure`].
pub fn counted(client: &mut Client, name: &str) -> i64 {
    let names: Vec<String> = (0..8).map(|nth| format!("{name}{nth}")).collect();
    let reply = client.line(&format!("MGET {}", names.join(" "))).expect("a reply");
    let values: Vec<i64> =
        reply.items().iter().map(|value| super::text(value).parse().unwrap_or(0)).collect();
    assert!(
        values.len() == 8 && values.iter().all(|value| *value == values[0]),
        "half a transaction: {reply}"
    );
    values[0]
}
