//! The targets for one node: CPU time per request in pipelines, and scripts on several workers.

use std::time::Instant;

use crate::contender::{self, Contender, Kind, RIVALS};
use crate::cost::{Figures, median};
use crate::load::{Keys, Load};
use crate::targets::Row;
use crate::workload::{CONNECTIONS, Op, RATE_LIMITER, RESP, Workload};
use crate::{Failure, Options};

/// With a million keys, few entries are in the processor's caches.
const PLAIN: Workload = Workload { pipeline: 16, keys: 1_000_000, rival_bound: Some(0.6), ..RESP };

const SLOW: Workload = Workload { keys: 50, batches: Some(8), rival_bound: Some(1.0), ..RESP };

/// Each workload is compared with the fastest of its servers.
const ROWS: [(Workload, &[Kind]); 6] = [
    (Workload { name: "one node, GET x16 : the faster rival", ..PLAIN }, &RIVALS),
    (Workload { name: "one node, SET x16 : the faster rival", op: Op::Set, ..PLAIN }, &RIVALS),
    (
        Workload { name: "one node, rate limiter x16 : Valkey", op: RATE_LIMITER, keys: RESP.keys, ..PLAIN },
        &[Kind::Valkey],
    ),
    (
        Workload {
            name: "one node, PFCOUNT of three keys : the faster rival",
            op: Op::Line("PFCOUNT a b @key"),
            fill: &[(1, "PFADD @key @run8000"), (1, "PFADD a @run500"), (1, "PFADD b @run900")],
            ..SLOW
        },
        &RIVALS,
    ),
    (Workload { name: "one node, INFO : the faster rival", op: Op::Line("INFO"), ..SLOW }, &RIVALS),
    (
        Workload {
            name: "one node, SET of 1 MB : the faster rival",
            op: Op::Set,
            value: 1 << 20,
            batches: Some(1),
            ..SLOW
        },
        &RIVALS,
    ),
];

/// A script that computes for long enough that the load takes next to nothing from the workers' cores.
const COMPUTING: Workload = Workload {
    name: "scripts, elapsed time of two workers : one",
    op: Op::Script {
        source: "local sum = 0 for n = 1, 20000 do sum = sum + n end return redis.call('incr', KEYS[1])",
        keys: 1,
    },
    ..RESP
};

/// Halfway between scripts that run at once and scripts that take turns.
const TWO_WORKERS_BOUND: f64 = 0.75;

/// Measures the selected rows.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let mut rows = Vec::new();
    for (workload, rivals) in ROWS.iter().filter(|(workload, _)| options.names(workload.name)) {
        let shoal = Kind::Shoal(options.workers);
        let kinds = [rivals, &[shoal][..]].concat();
        let figures = Figures::take(workload, &kinds, options.is_apart(), options)?;
        let figure = figures.ratio(shoal, figures.fastest(rivals)).ok_or("nothing was measured")?;
        let times = kinds
            .iter()
            .map(|&kind| format!("{} {} us ({:.0}/s)", kind.name(), figures.cell(kind), figures.rate(kind)));
        let detail = times.collect::<Vec<_>>().join(", ");
        rows.push(Row { name: workload.name.into(), figure, bound: workload.rival_bound, detail });
    }
    if options.names(COMPUTING.name) && contender::cores() > 1 {
        rows.push(scripts_at_once(options)?);
    }
    Ok(rows)
}

/// Compares the elapsed time, as the CPU time does not show whether scripts on different keys run at once.
fn scripts_at_once(options: &Options) -> Result<Row, Failure> {
    contender::pin(None);
    let start =
        |workers| Contender::start(Kind::Shoal(workers), &contender::all_cores(), &COMPUTING, options);
    let nodes = [start(1)?, start(2)?];
    let mut rounds = Vec::new();
    for round in 0..options.rounds as u64 {
        let mut seconds = [0.0; 2];
        for (node, seconds) in nodes.iter().zip(&mut seconds) {
            let mut load = Load::connect(node.addr(COMPUTING.protocol), CONNECTIONS)?;
            let began = Instant::now();
            load.run(&COMPUTING, if options.quick { 1000 } else { 4000 }, Keys::Drawn(round))?;
            *seconds = began.elapsed().as_secs_f64();
        }
        rounds.push(seconds);
    }
    let middle = |of: fn(&[f64; 2]) -> f64| median(rounds.iter().map(of).collect()).unwrap_or(f64::NAN);
    Ok(Row {
        name: COMPUTING.name.into(),
        figure: middle(|[one, two]| two / one),
        bound: Some(TWO_WORKERS_BOUND),
        detail: format!("one {:.2} s, two {:.2} s", middle(|round| round[0]), middle(|round| round[1])),
    })
}
