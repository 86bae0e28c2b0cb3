//! The work from which `benches/build-dist` takes the profile for the compiler. It needs no other server.
//!
//! The compiler optimises for size what never runs here, so the mix is broad. The amounts are counts, not times, so that
//! a busy machine gives much the same profile.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use shoal_testkit::resp::{Client, encode};
use shoal_testkit::{Server, Value};

use crate::load::{Keys, Load};
use crate::nodes::Cluster;
use crate::workload::{self, Op, Protocol, RATE_LIMITER, RESP, Workload};
use crate::{Failure, Options, clusters, collection, cost, documents};

const CONNECTIONS: usize = 12;
const TIMEOUT: Duration = Duration::from_secs(60);

const PLAIN: Workload = Workload { name: "training", keys: 2000, ..RESP };
const PIPELINED: Workload = Workload { pipeline: 16, ..PLAIN };
const LARGE: Workload = Workload { keys: 20, value: 100_000, ..PLAIN };
const WRITES: Workload = Workload { op: Op::SetExpiring, keys: 100_000, value: 300, ..PIPELINED };

const fn lines(lines: &'static [&'static str]) -> Workload {
    Workload { op: Op::Lines(lines), pipeline: 4, ..PLAIN }
}

/// What the benchmark's tables lack or deserves more weight, with the number of requests for one node.
const EXTRA: &[(Workload, u64)] = &[
    (Workload { keys: 50_000, ..PIPELINED }, 400_000),
    (Workload { op: Op::Set, keys: 50_000, ..PIPELINED }, 200_000),
    (Workload { op: RATE_LIMITER, ..PIPELINED }, 60_000),
    (PLAIN, 40_000),
    (Workload { op: Op::Set, value: 1024, ..PLAIN }, 20_000),
    (Workload { op: clusters::TWO_KEYS, ..PLAIN }, 3000),
    (Workload { op: Op::MultiTen, ..PLAIN }, 2000),
    (Workload { op: Op::Watched, ..PLAIN }, 2000),
    (LARGE, 1000),
    (Workload { op: Op::Set, ..LARGE }, 1000),
    (Workload { op: Op::Set, value: 1 << 20, ..LARGE }, 100),
    (Workload { op: Op::Touch, protocol: Protocol::Memcached, ..PLAIN }, 4000),
    (Workload { fill: &[(1, "SET @key @value300")], ..lines(&["GETEX @key EX 600", "TTL @key"]) }, 4000),
    (lines(&["MSET @key 1 @any1000 2", "EXISTS @key", "DEL @key", "PING"]), 4000),
    (lines(&["SET @key @value64 PX 5"]), 10_000),
    (lines(&["LPUSH @key @any1000", "LTRIM @key 0 9", "EXPIRE @key 600"]), 4000),
    (lines(&["LPUSH @key @any1000", "BRPOP @key 0"]), 4000),
    (lines(&["SADD @key @all20", "SADD all @any1000", "SINTER @key all"]), 1000),
    (lines(&["ZADD @key @scored20", "ZINTERSTORE @any1000 2 @key @any1000"]), 1000),
    (Workload { keys: 10, ..lines(&["PFADD @key @run3000", "PFCOUNT @key other"]) }, 100),
    (
        Workload {
            keys: 10,
            fill: &[(1, "SET @key @value100000")],
            ..lines(&["BITCOUNT @key", "BITPOS @key 0", "BITOP XOR bits @key @key"])
        },
        100,
    ),
    (lines(&["INFO", "SCAN 0"]), 200),
];

/// Trains one node, then three. Each ends by SHUTDOWN, as a killed process writes no profile.
pub fn run(options: &Options) -> Result<(), Failure> {
    let mut node = Server::shoal(&options.shoal, &["--workers", "2"])?;
    train(&[node.resp_addr()], &[node.memcached_addr()])?;
    ask(node.resp_addr(), "CONFIG SET maxmemory 0")?;
    ask(node.resp_addr(), "DEBUG RELOAD")?;
    search(node.resp_addr())?;
    for (protocol, upstream) in [
        (Protocol::Resp, format!("redis {}", node.resp_addr())),
        (Protocol::Memcached, format!("memcached {}", node.memcached_addr())),
    ] {
        proxy(options, protocol, &upstream)?;
    }
    shut_down(node.resp_addr())?;
    node.wait(TIMEOUT)?;

    // A container may be confined to cores other than the first ones.
    let status = std::fs::read_to_string("/proc/self/status")?;
    let cores = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    let mut cluster = Cluster::start(3, 2, cores.ok_or("the kernel lists no cores")?.trim(), options)?;
    // A stall of the machine must not cause a failover.
    ask(cluster.nodes[0].addr(), "CONFIG SET cluster-lease-time 5000")?;
    let addrs = |protocol| Vec::from_iter(cluster.nodes.iter().map(|node| node.addr_for(protocol)));
    train(&addrs(Protocol::Resp), &addrs(Protocol::Memcached))?;
    for node in &cluster.nodes {
        shut_down(node.addr())?;
    }
    Ok(cluster.nodes.iter_mut().try_for_each(|node| node.wait())?)
}

/// Sends the whole mix to the nodes with these addresses.
fn train(resp: &[SocketAddr], memcached: &[SocketAddr]) -> Result<(), Failure> {
    let send = |workload: &Workload, requests: u64| -> Result<(), Failure> {
        let addrs = if workload.protocol == Protocol::Resp { resp } else { memcached };
        cost::fill(addrs[0], workload)?;
        // A request takes more work in a cluster, which would otherwise outweigh the single node.
        let requests = requests / addrs.len() as u64;
        let sent = Load::spread(addrs, CONNECTIONS)?.run(workload, requests, Keys::Drawn(0));
        Ok(sent.map(drop).map_err(|error| format!("{:?}: {error}", workload.op))?)
    };
    let tables = workload::WORKLOADS.iter().chain(collection::WORKLOADS).chain(&documents::COSTS);
    let shortened = tables.map(|row| (Workload { keys: row.keys.div_ceil(50), ..*row }, 3600));
    for (workload, requests) in shortened.chain(EXTRA.iter().copied()) {
        ask(resp[0], "FLUSHALL SYNC")?;
        send(&workload, requests)?;
    }
    converse(resp[0], resp[resp.len() - 1])?;

    ask(resp[0], "CONFIG SET appendonly yes")?;
    send(&WRITES, 60_000)?;
    send(&Workload { pipeline: 1, ..WRITES }, 6000)?;
    let collections =
        &["HSET @any1000 @pairs5", "ZADD z @scorerun5", "SADD s @run5", "RPUSH l @run5", "XADD x * f @key"];
    send(&lines(collections), 4000)?;
    save(resp[0])?;
    ask(resp[0], "CONFIG SET appendonly no")?;

    ask(resp[0], "FLUSHALL SYNC")?;
    ask(resp[0], "CONFIG SET maxmemory 32mb maxmemory-policy allkeys-lru")?;
    send(&Workload { value: 1024, ..WRITES }, 80_000 * resp.len() as u64)
}

/// Sends what the load generator cannot: requests that miss, need an earlier reply, or wake another client.
fn converse(first: SocketAddr, second: SocketAddr) -> Result<(), Failure> {
    let mut client = Client::connect(first)?;
    let mut worker = Client::connect(second)?;
    let mut subscriber = Client::connect_resp(second, 3)?;
    subscriber.line("SUBSCRIBE news")?;
    let digest = ask(
        first,
        r#"SCRIPT LOAD "return {redis.call('get', KEYS[1]), cjson.encode(cjson.decode(ARGV[1]))}""#,
    )?;
    let digest = String::from_utf8_lossy(digest.text().unwrap_or_default());
    for round in 0..1000 {
        worker.send(&["BLPOP", "jobs", "0"])?;
        let mut requests = Vec::from_iter((0..20).map(|n| format!("GET missing:{round}:{n}")));
        requests.push(format!("EVALSHA {digest} 1 missing:{round} [1,2]"));
        requests.extend(["PUBLISH news text", "RPUSH jobs job"].map(String::from));
        client.send_raw(&Vec::from_iter(
            requests.iter().flat_map(|line| encode(&Vec::from_iter(line.split(' ')))),
        ))?;
        for line in &requests {
            checked(line, client.recv()?)?;
        }
        subscriber.recv()?;
        worker.recv()?;
    }
    Ok(())
}

/// Indexes documents, and searches them by each kind of field.
fn search(addr: SocketAddr) -> Result<(), Failure> {
    let mut client = Client::connect(addr)?;
    // Any four digits are a finite float.
    let vector =
        |seed: usize| String::from_iter((1..=128).map(|at| format!("{:04}", seed * at * 7919 % 10_000)));
    for metric in ["COSINE", "L2", "IP"] {
        ask(
            addr,
            &format!(
                "FT.CREATE {metric} PREFIX 1 {metric}: SCHEMA tag TAG text TEXT n NUMERIC v VECTOR FLAT 6 TYPE FLOAT32 DIM 128 DISTANCE_METRIC {metric}"
            ),
        )?;
        let documents = (0..3000).map(|n| {
            format!(
                "HSET {metric}:{n} tag t{} text \"word{} and more\" n {n} v {}",
                n % 30,
                n % 70,
                vector(n)
            )
        });
        let queries = (0..30).flat_map(|n| {
            [format!("@tag:{{t{n}}}"), format!("word{n} @n:[100 900]"), "*=>[KNN 10 @v $v]".into()]
                .map(|query| format!("FT.SEARCH {metric} \"{query}\" PARAMS 2 v {} DIALECT 2", vector(n)))
        });
        for line in documents.chain(queries) {
            checked(&line, client.line(&line)?)?;
        }
    }
    Ok(())
}

/// Trains a node in proxy mode, in front of `upstream`.
fn proxy(options: &Options, protocol: Protocol, upstream: &str) -> Result<(), Failure> {
    let mut node = Server::shoal(&options.shoal, &["--workers", "1"])?;
    ask(node.resp_addr(), &format!("CONFIG SET upstream-mode proxy upstream '{upstream}'"))?;
    let addr = if protocol == Protocol::Resp { node.resp_addr() } else { node.memcached_addr() };
    for workload in [PLAIN, PIPELINED].map(|workload| Workload { protocol, ..workload }) {
        cost::fill(addr, &workload)?;
        Load::connect(addr, CONNECTIONS)?.run(&workload, 20_000, Keys::Drawn(0))?;
    }
    shut_down(node.resp_addr())?;
    Ok(node.wait(TIMEOUT).map(drop)?)
}

/// Writes a snapshot. The one that begins the log may still be under way.
fn save(addr: SocketAddr) -> Result<(), Failure> {
    let until = Instant::now() + TIMEOUT;
    while let Err(error) = ask(addr, "SAVE") {
        if Instant::now() > until {
            return Err(error);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn shut_down(addr: SocketAddr) -> Result<(), Failure> {
    // A node that stops closes the connection without a reply.
    match Client::connect(addr)?.line("SHUTDOWN NOSAVE NOW") {
        Ok(reply) => Err(format!("SHUTDOWN: {reply}").into()),
        Err(_) => Ok(()),
    }
}

fn ask(addr: SocketAddr, line: &str) -> Result<Value, Failure> {
    checked(line, Client::connect(addr)?.line(line)?)
}

fn checked(line: &str, reply: Value) -> Result<Value, Failure> {
    if reply.is_error() { Err(format!("{line}: {reply}").into()) } else { Ok(reply) }
}
