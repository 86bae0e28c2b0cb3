//! Work beside GET and SET that is cheap on one server, and easily dear on three nodes: long pipelines, small parts of
//! large values, large strings, and doing nothing.

use std::time::{Duration, Instant};

use crate::clusters::{beside_pair, filled, measure, meter};
use crate::contender::{self, Contender, Kind};
use crate::cost::Meter;
use crate::load::Load;
use crate::nodes::Cluster;
use crate::targets::Row;
use crate::valkey::Valkeys;
use crate::workload::{CONNECTIONS, Op, Protocol, RESP, Workload};
use crate::{Failure, Options};

const NEAR: Workload = Workload { batches: Some(1), rival_bound: Some(2.5), ..RESP };
const PIPELINE: Workload = Workload { pipeline: 100, keys: 10_000, ..NEAR };
/// Each key has 20 members, and `all` has 200,000.
const SETS: Workload = Workload {
    keys: 200,
    fill: &[(1, "SADD all @run1000"), (1, "SADD @key @run20")],
    batches: Some(2),
    rival_bound: Some(15.0),
    ..RESP
};
const RANKS: Workload =
    Workload { fill: &[(1, "ZADD all @scorerun1000"), (1, "ZADD @key @scorerun20")], ..SETS };
const PAGES: Workload =
    Workload { keys: 100, value: 100_000, fill: &[(1, "SET @key @value100000")], batches: Some(4), ..NEAR };
const HUGE: Workload = Workload { keys: 50, value: 2_000_000, ..NEAR };
/// The stream `{jobs}many` has 100,000 pending entries, and `{jobs}few` has 100.
const PENDING: Workload = Workload {
    keys: 100_000,
    fill: &[(1, "XADD {jobs}many 0-* job @key")],
    setup: &[
        r#"EVAL "for n = 1, 100 do redis.call('XADD', KEYS[1], '0-*', 'job', n) end" 1 {jobs}few"#,
        "XGROUP CREATE {jobs}many group 0",
        "XGROUP CREATE {jobs}few group 0",
        // The script drops the reply, which the client would take seconds to parse.
        r#"EVAL "redis.call('XREADGROUP', 'GROUP', 'group', 'old', 'STREAMS', KEYS[1], KEYS[2], '>', '>')" 2 {jobs}many {jobs}few"#,
    ],
    ..SETS
};

// A template is split at spaces, so the scripts have none.
const XAUTOCLAIM: Op = Op::Line(
    "EVAL return(redis.call('XAUTOCLAIM',KEYS[1],'group','new',0,ARGV[1],'COUNT',1)) 1 {jobs}many @id100",
);
const GETEX: Op = Op::Line("GETEX @key EX 600");
const GET_AND_EXPIRE: Op = Op::Lines(&["GET @key", "EXPIRE @key 600"]);
const ITEMS: Workload = Workload { protocol: Protocol::Memcached, ..PAGES };

const fn row(name: &'static str, op: Op, like: Workload) -> Workload {
    Workload { name, op, ..like }
}

const ROWS: &[Workload] = &[
    row("everyday, LPUSH and LTRIM x100", Op::Lines(&["LPUSH @key post", "LTRIM @key 0 99"]), PIPELINE),
    row(
        "everyday, ZADD and EXPIRE x100",
        Op::Lines(&["ZADD @key @num1000 @any100", "EXPIRE @key 600"]),
        PIPELINE,
    ),
    row("everyday, SINTER of 20 with 200 k", Op::Line("SINTER @key all"), SETS),
    row("everyday, SDIFF of 20 with 200 k", Op::Line("SDIFF @key all"), SETS),
    row("everyday, ZINTERSTORE of 20 with 200 k", Op::Line("ZINTERSTORE @any1000 2 @key all"), RANKS),
    row("everyday, ZRANGESTORE of ten", Op::Line("ZRANGESTORE @any1000 all 0 9"), RANKS),
    row("everyday, GETEX of 100 KB", GETEX, PAGES),
    row("everyday, GET and EXPIRE of 100 KB", GET_AND_EXPIRE, PAGES),
    // memcached has no replica, so this ratio has no target.
    row("everyday, touch of 100 KB", Op::Touch, Workload { rival_bound: None, batches: Some(20), ..ITEMS }),
    row("everyday, script with XAUTOCLAIM, 100 k pending", XAUTOCLAIM, PENDING),
    row("everyday, GET of 100 KB", Op::Get, PAGES),
    row("everyday, SET of 100 KB", Op::Set, PAGES),
    row("everyday, GET of 2 MB", Op::Get, HUGE),
    row("everyday, SET of 2 MB", Op::Set, HUGE),
];

/// Work that should cost Shoal about as much as a simpler request, with that request and its name.
const ALIKE: &[(Workload, Op, &str)] = &[
    (row("everyday, GETEX of 100 KB", GETEX, PAGES), Op::Get, "Shoal's GET"),
    (row("everyday, GET and EXPIRE of 100 KB", GET_AND_EXPIRE, PAGES), Op::Get, "Shoal's GET"),
    (row("everyday, touch of 100 KB", Op::Touch, ITEMS), Op::Get, "Shoal's get"),
    (
        row("everyday, script with XAUTOCLAIM, 100 k pending", XAUTOCLAIM, PENDING),
        Op::Line(
            "EVAL return(redis.call('XAUTOCLAIM',KEYS[1],'group','new',0,ARGV[1],'COUNT',1)) 1 {jobs}few @id100",
        ),
        "100 pending",
    ),
    (
        row(
            "everyday, script with XCLAIM, 100 k pending",
            Op::Line("EVAL return(redis.call('XCLAIM',KEYS[1],'group','new',0,ARGV[1])) 1 {jobs}many @id100"),
            PENDING,
        ),
        Op::Line("EVAL return(redis.call('XCLAIM',KEYS[1],'group','new',0,ARGV[1])) 1 {jobs}few @id100"),
        "100 pending",
    ),
    (
        row(
            "everyday, script with XGROUP, 100 k pending",
            Op::Line("EVAL return(redis.call('XGROUP','SETID',KEYS[1],'group',ARGV[1])) 1 {jobs}many @id100"),
            PENDING,
        ),
        Op::Line("EVAL return(redis.call('XGROUP','SETID',KEYS[1],'group',ARGV[1])) 1 {jobs}few @id100"),
        "100 pending",
    ),
];
/// Leaves room for noise, and for the message that a renewal sends to the replica.
const ALIKE_BOUND: f64 = 1.5;

const IDLE: &str = "everyday, three idle nodes : 15 ms/s";
const IDLE_MS_PER_S: f64 = 15.0;

/// Measures the selected rows.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let (chosen, mut rows) = (Vec::from_iter(ROWS.iter().filter(|row| options.names(row.name))), Vec::new());
    let alike = Vec::from_iter(ALIKE.iter().filter(|(row, ..)| options.names(row.name)));
    if chosen.is_empty() && alike.is_empty() && !options.names(IDLE) {
        return Ok(rows);
    }
    contender::pin(None);
    let (pair, cluster) = (Valkeys::pairs(1)?, Cluster::start(3, 2, &contender::all_cores(), options)?);
    if options.names(IDLE) {
        rows.push(idle(&cluster, options)?);
    }
    for workload in chosen {
        // With clients on all nodes, it does not matter which node has a large key.
        rows.push(match workload.protocol {
            Protocol::Resp => beside_pair(workload, 3, &pair, &cluster, options)?,
            Protocol::Memcached => beside_memcached(workload, &cluster, options)?,
        });
    }
    for (workload, simpler, name) in alike {
        let addrs = Vec::from_iter(cluster.nodes.iter().map(|node| node.addr_for(workload.protocol)));
        let load = Load::spread(&addrs, CONNECTIONS)?.sending(*simpler);
        let base = Meter { load, keys: None, cpu_ns: Box::new(|| cluster.cpu_ns()) };
        let row = measure(name, [base, meter(&cluster, 3, workload)?], workload, options)?;
        rows.push(Row { bound: Some(ALIKE_BOUND), ..row });
    }
    Ok(rows)
}

fn beside_memcached(workload: &Workload, cluster: &Cluster, options: &Options) -> Result<Row, Failure> {
    let server = Contender::start(Kind::Memcached(1), &contender::all_cores(), workload, options)?;
    let load = filled(&[server.addr(workload.protocol)], workload)?;
    let theirs = Meter { load, keys: None, cpu_ns: Box::new(move || server.cpu_ns()) };
    measure("memcached", [theirs, meter(cluster, 3, workload)?], workload, options)
}

fn idle(cluster: &Cluster, options: &Options) -> Result<Row, Failure> {
    let (before, began) = (cluster.cpu_ns()?, Instant::now());
    std::thread::sleep(Duration::from_secs(if options.quick { 2 } else { 10 }));
    let ms_per_s = cluster.cpu_ns()?.saturating_sub(before) as f64 / 1e6 / began.elapsed().as_secs_f64();
    let detail = format!("{ms_per_s:.1} ms/s with the default leases");
    Ok(Row { name: IDLE.into(), figure: ms_per_s / IDLE_MS_PER_S, bound: Some(1.0), detail })
}
