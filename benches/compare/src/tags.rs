//! Measures what tags cost: a SET with two against a plain one, and how long other clients wait while a million keys
//! are deleted by tag.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use crate::contender::{self, Contender, Kind, SERVER_CORE};
use crate::cost::median;
use crate::load::{self, Keys};
use crate::nodes::Cluster;
use crate::workload::{CONNECTIONS, KEYS, Op, Protocol, RESP, Workload};
use crate::{Failure, Options};

/// Maximum ratio of the CPU time of a SET with two tags to that of a plain one.
const SET_BOUND: f64 = 1.5;
/// Maximum time that a request of another client waits during TAG.DEL.
const WAIT_BOUND: Duration = Duration::from_millis(10);

const PLAIN: &str = "SET @key xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx";
/// All keys share the first tag, and a thousand the second.
const TAGGED: &str =
    "SET @key xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx TAGS 2 all @big";

/// The name of a row, the length of its pipelines, and whether its keys are new.
const SETS: &[(&str, usize, bool)] = &[
    ("SET TAGS", 1, false),
    ("SET TAGS x16", 16, false),
    ("SET TAGS, new keys", 1, true),
    ("SET TAGS, new keys x16", 16, true),
];

/// Measures and prints the results; returns whether all bounds were met.
pub fn report(options: &Options) -> Result<bool, Failure> {
    let mut held = true;
    println!("\nProcessor time of a SET, one core, us (medians of {} rounds)\n", options.rounds);
    println!("| {:<22} | plain | two tags | two tags : plain |", "");
    println!("|{:-<24}|------:|---------:|:-----------------|", "");
    for &(name, pipeline, are_new) in SETS.iter().filter(|(name, ..)| options.names(name)) {
        let [plain, tagged, ratio] = cost_of_sets(pipeline, are_new, options)?;
        held &= ratio <= SET_BOUND;
        let cell = format!("{ratio:.2} <={SET_BOUND:.2}{}", if ratio > SET_BOUND { " OVER" } else { "" });
        println!("| {name:<22} | {plain:>5.2} | {tagged:>8.2} | {cell:<16} |");
    }

    let keys = if options.quick { 200_000 } else { 1_000_000 };
    println!("\nTAG.DEL of {keys} keys, while another client writes, ms\n");
    println!("| {:<22} | TAG.DEL | 99.9 % of writes | longest write |", "");
    println!("|{:-<24}|--------:|-----------------:|:--------------|", "");
    let _awake = contender::stay_awake();
    if options.names("TAG.DEL, one node") {
        let node = Contender::start(Kind::Shoal(1), &SERVER_CORE.to_string(), &RESP, options)?;
        contender::pin(contender::load_core());
        held &= report_deletion("TAG.DEL, one node", node.addr(Protocol::Resp), keys)?;
    }
    if options.names("TAG.DEL, three nodes") {
        contender::pin(None);
        let cluster = Cluster::start(3, 2, &contender::all_cores(), options)?;
        held &= report_deletion("TAG.DEL, three nodes", cluster.nodes[0].addr(), keys)?;
    }
    Ok(held)
}

/// The microseconds of a plain SET, those of one with tags, and their ratio. Each has a server of its own.
fn cost_of_sets(pipeline: usize, are_new: bool, options: &Options) -> Result<[f64; 3], Failure> {
    let start = || Contender::start(Kind::Shoal(1), &SERVER_CORE.to_string(), &RESP, options);
    let servers = [(start()?, PLAIN), (start()?, TAGGED)];
    contender::pin(contender::load_core());
    let mut rounds = Vec::new();
    // Round 0 makes the keys and is not counted.
    for round in 0..=options.rounds {
        let mut us = [0.0; 2];
        for ((server, line), us) in servers.iter().zip(&mut us) {
            if are_new {
                server.flush(Protocol::Resp)?;
            }
            let workload = Workload { op: Op::Line(line), pipeline, ..RESP };
            let (before_ns, each) = (server.cpu_ns()?, Keys::Each { from: 0, to: KEYS });
            let outcome = load::run(server.addr(Protocol::Resp), &workload, CONNECTIONS, 0, each)?;
            *us = (server.cpu_ns()? - before_ns) as f64 / outcome.requests as f64 / 1000.0;
        }
        rounds.extend((round > 0).then_some([us[0], us[1], us[1] / us[0]]));
    }
    Ok([0, 1, 2].map(|at| median(rounds.iter().map(|round| round[at]).collect()).unwrap_or(f64::NAN)))
}

/// Deletes so many `keys` through `addr`, and prints the row; returns whether the bound was met.
fn report_deletion(name: &str, addr: SocketAddr, keys: u64) -> Result<bool, Failure> {
    let fill = Workload { op: Op::Line(TAGGED), pipeline: 16, ..RESP };
    load::run(addr, &fill, CONNECTIONS, 0, Keys::Each { from: 0, to: keys })?;
    let (mut deleting, mut other, mut waits) =
        (Client::connect(addr)?, Client::connect(addr)?, load::histogram());
    let began = Instant::now();
    let deletion = std::thread::spawn(move || {
        deleting.send(&["TAG.DEL", "ANY", "all"])?;
        deleting.recv_within(Duration::from_secs(120))
    });
    while !deletion.is_finished() {
        let sent = Instant::now();
        other.call(&["SET", &format!("other:{}", waits.len() % 1000), "value"])?;
        waits.saturating_record(sent.elapsed().as_nanos() as u64);
    }
    let took_ms = began.elapsed().as_secs_f64() * 1000.0;
    let reply = deletion.join().map_err(|_| "the deleting client has failed")??;
    if reply != Some(Value::Int(keys as i64)) {
        return Err(format!("{name}: the reply is {reply:?}").into());
    }
    let (is_met, ms) = (Duration::from_nanos(waits.max()) <= WAIT_BOUND, |ns: u64| ns as f64 / 1e6);
    let cell =
        format!("{:.1} <={}{}", ms(waits.max()), WAIT_BOUND.as_millis(), if is_met { "" } else { " OVER" });
    println!("| {name:<22} | {took_ms:>7.0} | {:>16.2} | {cell:<13} |", ms(waits.value_at_quantile(0.999)));
    Ok(is_met)
}
