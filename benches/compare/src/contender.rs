//! The measured servers: starts them on specific cores and reads their resource usage from the kernel.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use shoal_testkit::Server;
use shoal_testkit::server::free_port;

use crate::workload::{Protocol, Workload};
use crate::{Failure, Options};

/// The type of server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The server in [`crate::floor`] with this many threads.
    Floor(usize),
    /// The same server with one thread, which asks another one on this port before it replies.
    Relay(u16),
    /// Redis 8.
    Redis,
    /// The same with its modules for JSON and Bloom filters.
    RedisWithModules,
    /// Valkey.
    Valkey,
    /// memcached with this many worker threads.
    Memcached(usize),
    /// Shoal with this many workers; 0 for its default.
    Shoal(usize),
}

/// The environment variable that names the folder of Redis's modules.
pub const MODULES_VARIABLE: &str = "REDIS_MODULES";

/// The servers for RESP that a user would choose among.
pub const RIVALS: [Kind; 2] = [Kind::Redis, Kind::Valkey];

impl Kind {
    /// The program of another product.
    fn program(self) -> Option<&'static str> {
        match self {
            Kind::Redis | Kind::RedisWithModules => Some("redis-server-8"),
            Kind::Valkey => Some("valkey-server"),
            Kind::Memcached(_) => Some("memcached"),
            Kind::Floor(_) | Kind::Relay(_) | Kind::Shoal(_) => None,
        }
    }

    /// The name in reports.
    pub fn name(self) -> String {
        match self {
            Kind::Floor(1) => "floor".into(),
            Kind::Floor(n) => format!("floor x{n}"),
            Kind::Relay(_) => "relay".into(),
            Kind::Redis | Kind::RedisWithModules => "redis 8".into(),
            Kind::Valkey => "valkey".into(),
            Kind::Memcached(1) => "memcached".into(),
            Kind::Memcached(n) => format!("memcached -t {n}"),
            Kind::Shoal(0 | 1) => "shoal".into(),
            Kind::Shoal(n) => format!("shoal x{n}"),
        }
    }
}

/// A running server.
pub struct Contender {
    /// The type of the server.
    pub kind: Kind,
    server: Server,
    resp: Option<SocketAddr>,
    memcached: Option<SocketAddr>,
}

impl Contender {
    /// Starts `kind` on `cores` (in the format of `taskset -c`); the replies of the floor match `workload`.
    pub fn start(
        kind: Kind,
        cores: &str,
        workload: &Workload,
        options: &Options,
    ) -> Result<Contender, Failure> {
        if let Some(program) = kind.program().filter(|program| version(program).is_none()) {
            return Err(format!("{program} is not on the PATH; CONTRIBUTING.md says where to get it").into());
        }
        let port = free_port()?;
        let text = port.to_string();
        let here = |port| Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let mut command = Command::new("taskset");
        command.args(["-c", cores]).args(kind.program());
        let (mut resp, mut memcached) = (here(port), None);
        match kind {
            Kind::Floor(_) | Kind::Relay(_) => {
                let reply = std::env::temp_dir().join(format!("shoal-floor-{}", std::process::id()));
                fs::write(&reply, workload.constant_reply())?;
                let protocol = match workload.protocol {
                    Protocol::Resp => "resp",
                    Protocol::Memcached => "memcached",
                };
                command.arg(std::env::current_exe()?).args(["floor", protocol, &text]).arg(reply);
                if let Kind::Floor(threads) = kind {
                    command.arg(threads.to_string());
                } else if let Kind::Relay(behind) = kind {
                    command.args(["1", &behind.to_string()]);
                }
                memcached = resp;
            }
            Kind::Redis | Kind::RedisWithModules | Kind::Valkey => {
                command.args(["--port", &text, "--bind", "127.0.0.1", "--save", ""]);
                command.args(["--appendonly", "no"]).stdout(std::process::Stdio::null());
            }
            Kind::Memcached(threads) => {
                command.args(["-p", &text, "-U", "0", "-l", "127.0.0.1", "-u", "nobody"]);
                let memory_mb = workload.memory_mb.unwrap_or(16 * 1024);
                command.args(["-m", &memory_mb.to_string(), "-t", &threads.to_string()]);
                (resp, memcached) = (None, here(port));
            }
            Kind::Shoal(workers) => {
                let other = free_port()?;
                command.arg(&options.shoal).args(["--bind", "127.0.0.1", "--port", &text]);
                command.args(["--memcached-port", &other.to_string(), "--workers", &workers.to_string()]);
                command.args(["--save", ""]);
                command.stdout(std::process::Stdio::null());
                memcached = here(other);
            }
        }
        if let (Kind::Redis | Kind::Valkey | Kind::Shoal(_), Some(memory_mb)) = (kind, workload.memory_mb) {
            command.args(["--maxmemory", &format!("{memory_mb}mb"), "--maxmemory-policy", "allkeys-lru"]);
        }
        if kind == Kind::RedisWithModules {
            for name in ["rejson.so", "redisbloom.so"] {
                let path = format!("{}/{name}", std::env::var(MODULES_VARIABLE)?);
                command
                    .arg("--loadmodule")
                    .arg(fs::canonicalize(&path).map_err(|error| format!("{path}: {error}"))?);
            }
        }
        let is_floor = matches!(kind, Kind::Floor(_) | Kind::Relay(_));
        let server = Server::other(command, resp, if is_floor { None } else { memcached })?;
        Ok(Contender { kind, server, resp, memcached })
    }

    /// The address for `protocol`.
    pub fn addr(&self, protocol: Protocol) -> SocketAddr {
        let addr = match protocol {
            Protocol::Resp => self.resp,
            Protocol::Memcached => self.memcached,
        };
        addr.expect("no workload is given to a server that does not speak it")
    }

    /// Deletes all keys.
    pub fn flush(&self, protocol: Protocol) -> io::Result<()> {
        match (self.kind, protocol) {
            (Kind::Floor(_) | Kind::Relay(_), _) => Ok(()),
            (_, Protocol::Resp) => self.server.connect().line("FLUSHALL SYNC").map(drop),
            (_, Protocol::Memcached) => self.server.connect_memcached().line("flush_all").map(drop),
        }
    }

    /// Sets a directive.
    pub fn set(&self, directive: &str, value: &str) -> io::Result<()> {
        self.server.connect().line(&format!("CONFIG SET {directive} {value}")).map(drop)
    }

    /// Begins the server's log of slow commands anew, with this threshold.
    pub fn log_slower_than_us(&self, us: u64) -> io::Result<()> {
        self.set("slowlog-log-slower-than", &us.to_string())?;
        self.set("slowlog-max-len", "100000")?;
        self.server.connect().line("SLOWLOG RESET").map(drop)
    }

    /// How long the slowest command in that log took, in microseconds.
    pub fn slowest_us(&self) -> io::Result<Option<i64>> {
        let log = self.server.connect().line("SLOWLOG GET -1")?;
        Ok(log.items().iter().filter_map(|entry| entry.items().get(2)?.int()).max())
    }

    /// The number of items, including expired ones that are still in memory.
    pub(crate) fn items(&self) -> io::Result<u64> {
        self.statistic("db0:keys=", "STAT curr_items ")
    }

    /// The number of items that have been evicted.
    pub(crate) fn evictions(&self) -> io::Result<u64> {
        self.statistic("evicted_keys:", "STAT evictions ")
    }

    /// The number after a label in INFO, or in the `stats` of memcached.
    fn statistic(&self, in_info: &str, in_stats: &str) -> io::Result<u64> {
        let (text, label) = if self.resp.is_some() {
            let info = self.server.connect().line("INFO")?;
            (String::from_utf8_lossy(info.text().unwrap_or_default()).into_owned(), in_info)
        } else {
            (self.server.connect_memcached().line("stats")?, in_stats)
        };
        let number = text.lines().find_map(|line| line.strip_prefix(label)?.split(',').next()?.parse().ok());
        number.ok_or_else(|| io::Error::other(format!("{} does not tell {label}", self.kind.name())))
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.server.pid()
    }

    /// CPU time used by all threads together, in nanoseconds.
    pub fn cpu_ns(&self) -> io::Result<u64> {
        cpu_ns(self.pid())
    }

    /// Resident memory in bytes.
    pub fn resident(&self) -> io::Result<u64> {
        self.status_bytes("VmRSS:")
    }

    /// The most memory that has been resident, in bytes.
    pub fn peak_resident(&self) -> io::Result<u64> {
        self.status_bytes("VmHWM:")
    }

    fn status_bytes(&self, name: &str) -> io::Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let kb = status.lines().find_map(|l| l.strip_prefix(name)?.trim().strip_suffix(" kB")?.parse().ok());
        kb.map(|kb: u64| kb * 1024).ok_or_else(|| io::Error::other(format!("no {name}")))
    }
}

/// CPU time used by the running threads of process `pid`, in nanoseconds.
pub fn cpu_ns(pid: u32) -> io::Result<u64> {
    let mut total = 0;
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may end while the directory is read.
        let Ok(stat) = fs::read_to_string(task?.path().join("schedstat")) else { continue };
        total += stat.split_whitespace().next().and_then(|n| n.parse::<u64>().ok()).unwrap_or(0);
    }
    Ok(total)
}

/// Measures for how long the host of a virtual machine keeps its processors from running.
pub struct Stolen {
    /// The clock ticks stolen before, and those of all kinds.
    before: (u64, u64),
}

impl Stolen {
    /// Begins to measure.
    pub fn from_now() -> Stolen {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        let ticks: Vec<u64> =
            stat.split_whitespace().skip(1).take(8).filter_map(|n| n.parse().ok()).collect();
        Stolen { before: (ticks.get(7).copied().unwrap_or(0), ticks.iter().sum()) }
    }

    /// Its share of the time since.
    pub fn percent(&self) -> f64 {
        let now = Stolen::from_now().before;
        100.0 * (now.0 - self.before.0) as f64 / (now.1 - self.before.1).max(1) as f64
    }
}

/// Keeps the processors from sleeping for as long as the result lives, as `cyclictest` does; `None` without the right
/// to. A virtual processor that has slept may wait milliseconds for its host.
pub fn stay_awake() -> Option<fs::File> {
    let mut latency = fs::OpenOptions::new().write(true).open("/dev/cpu_dma_latency").ok()?;
    std::io::Write::write_all(&mut latency, &0i32.to_ne_bytes()).ok()?;
    Some(latency)
}

/// Pins the calling thread, and the threads it starts, to `core`, or to all cores for `None`.
pub fn pin(core: Option<usize>) {
    // SAFETY: a cpu_set_t is plain data, valid when zeroed, and lives through the call; CPU_SET checks the
    // index against its size. If the call fails, the thread is not moved, which the results will show.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        match core {
            Some(core) => libc::CPU_SET(core, &mut set),
            None => (0..cores()).for_each(|core| libc::CPU_SET(core, &mut set)),
        }
        libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &set);
    }
}

/// The core of a server that is measured alone.
pub const SERVER_CORE: usize = 0;

/// The core for the clients of such a server; `None` if there is no other one.
pub fn load_core() -> Option<usize> {
    (cores() > 1).then_some(SERVER_CORE + 1)
}

/// Number of cores of this machine.
pub fn cores() -> usize {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    info.lines().filter(|l| l.starts_with("processor")).count().max(1)
}

/// All cores, in the format of `taskset -c`.
pub fn all_cores() -> String {
    format!("0-{}", cores() - 1)
}

/// A line that describes the machine.
pub fn machine() -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model =
        info.lines().find_map(|l| l.strip_prefix("model name")?.split_once(": ")).map_or("?", |m| m.1);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    format!("{model}, {} cores, Linux {}", cores(), kernel.trim())
}

/// A line with the versions of the servers that are installed.
pub fn versions(options: &Options) -> String {
    let products = [("Redis", Kind::Redis), ("Valkey", Kind::Valkey), ("memcached", Kind::Memcached(1))];
    let others = products.map(|(name, kind)| (name, kind.program().and_then(version)));
    let all = [("Shoal", version(&options.shoal))].into_iter().chain(others);
    all.filter_map(|(name, version)| Some(format!("{name} {}", version?))).collect::<Vec<_>>().join(", ")
}

/// The version number that `program` prints; `None` if it does not run.
fn version(program: impl AsRef<OsStr>) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut words = text.split_whitespace().map(|word| word.trim_start_matches("v="));
    words.find(|word| word.starts_with(|first: char| first.is_ascii_digit())).map(String::from)
}
