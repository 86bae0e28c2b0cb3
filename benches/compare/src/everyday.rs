//! Work beside GET and SET that is cheap on one server, and easily dear on three nodes: long pipelines, small parts of
//! large values, large strings, and doing nothing.

use std::time::{Duration, Instant};

use crate::clusters::{beside_pair, filled, measure, meter};
use crate::contender::{self, Contender, Kind};
use crate::cost::Meter;
use crate::nodes::Cluster;
use crate::targets::Row;
use crate::valkey::Valkeys;
use crate::workload::{Op, Protocol, RESP, Workload};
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
/// One stream with a pending entry for each of the workload's keys.
const CLAIM: Workload = Workload {
    op: Op::Line(
        "EVAL return(redis.call('XAUTOCLAIM',KEYS[1],'group','new',0,ARGV[1],'COUNT',1)) 1 jobs @id100",
    ),
    fill: &[(1, "XADD jobs 0-* job @key")],
    setup: &[
        "XGROUP CREATE jobs group 0",
        r#"EVAL "redis.call('XREADGROUP', 'GROUP', 'group', 'old', 'STREAMS', KEYS[1], '>')" 1 jobs"#,
    ],
    batches: Some(8),
    ..SETS
};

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
    row("everyday, GETEX of 100 KB", Op::Line("GETEX @key EX 600"), PAGES),
    row("everyday, GET and EXPIRE of 100 KB", Op::Lines(&["GET @key", "EXPIRE @key 600"]), PAGES),
    // memcached has no replica, so this ratio has no target.
    row(
        "everyday, touch of 100 KB",
        Op::Touch,
        Workload { protocol: Protocol::Memcached, rival_bound: None, batches: Some(20), ..PAGES },
    ),
    Workload { name: "everyday, script claims one of 100", keys: 100, ..CLAIM },
    Workload { name: "everyday, script claims one of 100 k", keys: 100_000, ..CLAIM },
    row("everyday, GET of 100 KB", Op::Get, PAGES),
    row("everyday, SET of 100 KB", Op::Set, PAGES),
    row("everyday, GET of 2 MB", Op::Get, HUGE),
    row("everyday, SET of 2 MB", Op::Set, HUGE),
];

const IDLE: &str = "everyday, three idle nodes : 15 ms/s";
const IDLE_MS_PER_S: f64 = 15.0;

/// Measures the selected rows.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let (chosen, mut rows) = (Vec::from_iter(ROWS.iter().filter(|row| options.names(row.name))), Vec::new());
    if chosen.is_empty() && !options.names(IDLE) {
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
