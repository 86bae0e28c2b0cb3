//! Measures the CPU time per request of proxy mode beside twemproxy. Both have one thread on the same core, and stand in
//! front of the same two servers, which share the other core with the load.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};

use crate::contender::{self, Contender, Kind, SERVER_CORE};
use crate::cost::{Meter, fill, in_turns, median};
use crate::load::Load;
use crate::targets::Row;
use crate::workload::{CONNECTIONS, Op, Protocol, RESP, Workload};
use crate::{Failure, Options};

const SMALL: Workload = Workload { keys: 20_000, ..RESP };
const MEMCACHED: Workload = Workload { protocol: Protocol::Memcached, ..SMALL };
const WORKLOADS: &[Workload] = &[
    Workload { name: "proxy GET", ..SMALL },
    Workload { name: "proxy GET x16", pipeline: 16, ..SMALL },
    Workload { name: "proxy SET x16", op: Op::Set, pipeline: 16, ..SMALL },
    Workload { name: "proxy MGET 10", op: Op::GetMany(10), ..SMALL },
    Workload { name: "proxy memcached get", ..MEMCACHED },
    Workload { name: "proxy memcached get x16", pipeline: 16, ..MEMCACHED },
];

/// The ratios of Shoal's CPU time to twemproxy's.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    WORKLOADS
        .iter()
        .filter(|workload| options.names(workload.name))
        .map(|workload| row(workload, options))
        .collect()
}

fn row(workload: &Workload, options: &Options) -> Result<Row, Failure> {
    let (kind, word) = match workload.protocol {
        Protocol::Resp => (Kind::Redis, "redis"),
        Protocol::Memcached => (Kind::Memcached(1), "memcached"),
    };
    let other_core = contender::load_core().unwrap_or(SERVER_CORE).to_string();
    let start = || Contender::start(kind, &other_core, workload, options);
    let servers = [start()?, start()?];
    let [first, second] = servers.each_ref().map(|server| server.addr(workload.protocol));

    let shoal = Contender::start(Kind::Shoal(options.workers), &options.server_cores(), workload, options)?;
    shoal.set("upstream-mode", "proxy")?;
    shoal.set("upstream", &format!("'{word} {first} {second}'"))?;
    let twemproxy = twemproxy(&[first, second], workload.protocol, &options.server_cores())?;
    let addr = twemproxy.resp_addr();

    // Shoal then finds the keys only if it asks the right servers.
    fill(addr, workload)?;
    contender::pin(options.load_core());
    let mut meters = Vec::new();
    for (addr, pid) in [(shoal.addr(workload.protocol), shoal.pid()), (addr, twemproxy.pid())] {
        let load = Load::connect(addr, CONNECTIONS)?;
        meters.push(Meter { load, keys: None, cpu_ns: Box::new(move || contender::cpu_ns(pid)) });
    }
    // Round 0 warms up the caches and is not counted.
    let rounds = (0..=options.rounds as u64).map(|round| in_turns(&mut meters, workload, round, options));
    let rounds = rounds.collect::<Result<Vec<_>, _>>()?;
    contender::pin(None);
    let of = |figure: fn(&Vec<f64>) -> f64| {
        median(rounds[1..].iter().map(figure).collect()).ok_or("no round was measured")
    };
    let detail = format!("{:.2} us; twemproxy {:.2}", of(|us| us[0])?, of(|us| us[1])?);
    Ok(Row { name: workload.name.into(), figure: of(|us| us[0] / us[1])?, bound: Some(1.0), detail })
}

/// Starts twemproxy on `cores`, in front of `servers`.
pub fn twemproxy(servers: &[SocketAddr], protocol: Protocol, cores: &str) -> Result<Server, Failure> {
    let (dir, addr) = (TempDir::new()?, SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()?)));
    let mut pool = format!("pool:\n  listen: {addr}\n  redis: {}\n  servers:\n", protocol == Protocol::Resp);
    pool.extend(servers.iter().map(|server| format!("   - {server}:1\n")));
    std::fs::write(dir.join("pool.yml"), pool)?;
    let mut command = Command::new("taskset");
    command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH")?));
    command.args(["-c", cores, "nutcracker", "-c"]).arg(dir.join("pool.yml"));
    command.args(["-a", "127.0.0.1", "-s", &free_port()?.to_string(), "-o", "/dev/null"]);
    Ok(Server::other(command, Some(addr), None).map_err(|error| format!("nutcracker: {error}"))?)
}
