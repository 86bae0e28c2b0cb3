//! Measures the CPU time per request of the servers, in turns on one core, and prints ratios with the
//! required bounds.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use crate::contender::{self, Contender, Kind, RIVALS, SERVER_CORE};
use crate::forwarded::judged;
use crate::load::{Keys, Load};
use crate::targets::Row;
use crate::workload::{CONNECTIONS, Op, Protocol, WORKLOADS, Workload};
use crate::{Failure, Options, chart, collection};

/// By how much a second worker may raise the CPU time per request, beyond what a second thread costs the floor.
const SECOND_WORKER_BOUND: f64 = 1.1;

/// Measures and prints the results; returns whether all bounds were met.
pub fn report(options: &Options) -> Result<bool, Failure> {
    let chosen = |w: &&Workload| options.names(w.name) && (w.quick || !options.quick);
    let mut held = true;

    println!("\nServer processor time per request, one core, us (medians of {} rounds)\n", options.rounds);
    println!(
        "| {:<23} | floor | memcached | redis 8 | valkey | shoal | : floor       | : fastest       |",
        ""
    );
    println!(
        "|{:-<25}|------:|----------:|--------:|-------:|------:|:--------------|:----------------|",
        ""
    );
    for (name, workloads) in [("requests", WORKLOADS), ("collections", collection::WORKLOADS)] {
        let mut rows = Vec::new();
        for workload in workloads.iter().filter(chosen) {
            held &= compare(workload, &mut rows, options)?;
        }
        let title = "CPU time per request: Shoal to the fastest other server";
        chart::save(name, title, &rows, options)?;
    }

    println!("\nThe same with a second worker, on all cores together with the load, us\n");
    println!("| {:<22} | floor | floor x2 | x2 : x1 | shoal | shoal x2 | x2 : x1       |", "");
    println!("|{:-<24}|------:|---------:|:--------|------:|---------:|:--------------|", "");
    let has_two = |w: &&Workload| !w.changes && !matches!(w.op, Op::Line(_)) && w.value == 64;
    for workload in WORKLOADS.iter().filter(chosen).filter(has_two) {
        // The additional cost of two threads in a server without shared data is that of the machine.
        let kinds = [Kind::Floor(1), Kind::Floor(2), Kind::Shoal(1), Kind::Shoal(2)];
        let figures = Figures::take(workload, &kinds, false, options)?;
        let (machine, _) = figures.judged(Kind::Floor(2), Kind::Floor(1), None);
        let bound = figures.ratio(Kind::Floor(2), Kind::Floor(1)).map(|floor| floor * SECOND_WORKER_BOUND);
        let (cell, below) = figures.judged(Kind::Shoal(2), Kind::Shoal(1), bound);
        held &= below;
        println!(
            "| {:<22} | {:>5} | {:>8} | {machine:<7} | {:>5} | {:>8} | {cell:<13} |",
            workload.name,
            figures.cell(Kind::Floor(1)),
            figures.cell(Kind::Floor(2)),
            figures.cell(Kind::Shoal(1)),
            figures.cell(Kind::Shoal(2)),
        );
    }
    Ok(held)
}

/// Measures and prints one workload, and adds it to the `rows` of a chart; returns whether it met its bounds.
fn compare(workload: &Workload, rows: &mut Vec<Row>, options: &Options) -> Result<bool, Failure> {
    let rivals = match workload.protocol {
        Protocol::Resp => &RIVALS[..],
        Protocol::Memcached => &[Kind::Memcached(1)],
    };
    let (floor, shoal) = (Kind::Floor(1), Kind::Shoal(1));
    let mut kinds = [rivals, &[shoal]].concat();
    // The floor has a constant reply, so it is not comparable where replies differ.
    if !matches!(workload.op, Op::Line(_)) {
        kinds.insert(0, floor);
    }
    let figures = Figures::take(workload, &kinds, true, options)?;
    let (floor_cell, below_floor) = figures.judged(shoal, floor, workload.floor_bound);
    let fastest = figures.fastest(rivals);
    let (rival_cell, below_rival) = figures.judged(shoal, fastest, workload.rival_bound);
    println!(
        "| {:<23} | {:>5} | {:>9} | {:>7} | {:>6} | {:>5} | {floor_cell:<13} | {rival_cell:<15} |",
        workload.name,
        figures.cell(floor),
        figures.cell(Kind::Memcached(1)),
        figures.cell(Kind::Redis),
        figures.cell(Kind::Valkey),
        figures.cell(shoal),
    );
    let row = |figure| Row { name: workload.name.into(), figure, bound: None, detail: String::new() };
    rows.extend(figures.ratio(shoal, fastest).map(row));
    Ok(below_floor && below_rival)
}

/// What was measured of each server, by its name.
pub struct Figures {
    /// Microseconds per request, one value per round.
    us: BTreeMap<String, Vec<f64>>,
    rates: BTreeMap<String, f64>,
}

impl Figures {
    /// Runs `workload` against all of `kinds` in turns. `apart`: the servers share one core, and the load has another.
    pub fn take(
        workload: &Workload,
        kinds: &[Kind],
        apart: bool,
        options: &Options,
    ) -> Result<Figures, Failure> {
        let server_cores = if apart { SERVER_CORE.to_string() } else { contender::all_cores() };
        let mut contenders = Vec::new();
        for &kind in kinds {
            if matches!(kind, Kind::Shoal(_)) && !options.shoal.exists() {
                continue;
            }
            contenders.push(Contender::start(kind, &server_cores, workload, options)?);
        }
        contender::pin(contender::load_core().filter(|_| apart));
        let mut meters = Vec::new();
        for contender in &contenders {
            let load = Load::connect(contender.addr(workload.protocol), CONNECTIONS)?;
            meters.push(Meter { load, keys: None, cpu_ns: Box::new(|| contender.cpu_ns()) });
        }
        let mut figures: BTreeMap<String, Vec<f64>> = BTreeMap::new();
        // Round 0 warms up the caches and is not counted.
        for round in 0..=options.rounds {
            for contender in &contenders {
                if workload.changes {
                    contender.flush(workload.protocol)?;
                }
                if (workload.changes || round == 0) && !matches!(contender.kind, Kind::Floor(_)) {
                    fill(contender.addr(workload.protocol), workload)?;
                }
            }
            if round == 1 {
                meters.iter_mut().for_each(|meter| meter.load.reset());
            }
            let costs = in_turns(&mut meters, workload, round as u64, options)?;
            for (contender, us) in contenders.iter().zip(costs).filter(|_| round > 0) {
                figures.entry(contender.kind.name()).or_default().push(us);
            }
        }
        let rates = contenders
            .iter()
            .zip(&meters)
            .map(|(server, meter)| (server.kind.name(), meter.load.rate()))
            .collect();
        Ok(Figures { us: figures, rates })
    }

    /// The requests per second of a server that was measured.
    pub fn rate(&self, kind: Kind) -> f64 {
        self.rates[&kind.name()]
    }

    fn of(&self, kind: Kind) -> &[f64] {
        self.us.get(&kind.name()).map_or(&[], Vec::as_slice)
    }

    /// The median time of a server.
    pub fn cell(&self, kind: Kind) -> String {
        median(self.of(kind).to_vec()).map_or("-".into(), |us| format!("{us:.2}"))
    }

    /// The one of `kinds` with the lowest median.
    pub fn fastest(&self, kinds: &[Kind]) -> Kind {
        let us = |kind: &Kind| median(self.of(*kind).to_vec()).unwrap_or(f64::INFINITY);
        *kinds.iter().min_by(|one, other| us(one).total_cmp(&us(other))).expect("there is a rival")
    }

    /// The ratio of two servers: the median of the ratios of each round.
    pub fn ratio(&self, kind: Kind, to: Kind) -> Option<f64> {
        median(self.of(kind).iter().zip(self.of(to)).map(|(a, b)| a / b).collect())
    }

    /// That ratio as text, and whether it meets the bound.
    fn judged(&self, kind: Kind, to: Kind, bound: Option<f64>) -> (String, bool) {
        self.ratio(kind, to).map_or(("-".into(), true), |ratio| judged(ratio, bound, ""))
    }
}

/// A load, and the CPU time of the servers that answer it.
pub struct Meter<'s> {
    /// The connections.
    pub load: Load,
    /// The keys to ask for, if not all of the workload.
    pub keys: Option<&'static [u64]>,
    /// Reads the CPU time used so far, in nanoseconds.
    pub cpu_ns: Box<dyn Fn() -> io::Result<u64> + 's>,
}

/// One round: the CPU time per request of each of `meters`, in microseconds.
///
/// They take turns of a few hundredths of a second. The speed of a virtual machine changes by a third within seconds,
/// which then concerns all of them alike.
pub fn in_turns(
    meters: &mut [Meter],
    workload: &Workload,
    round: u64,
    options: &Options,
) -> io::Result<Vec<f64>> {
    let turns = if options.quick { 6 } else { 18 };
    let batches = match (workload.pipeline, workload.value) {
        _ if matches!(workload.op, Op::Script { keys: 2.., .. } | Op::MultiTen | Op::Watched) => 20,
        (1, _) => 80,
        (_, 1024..) => 4,
        _ if matches!(workload.op, Op::Line(_)) => 13,
        _ => 32,
    };
    let requests = (workload.batches.unwrap_or(batches) * workload.pipeline * CONNECTIONS) as u64;
    let mut used_ns = vec![0; meters.len()];
    for seed in round * turns..(round + 1) * turns {
        for (meter, used_ns) in meters.iter_mut().zip(&mut used_ns) {
            let before = (meter.cpu_ns)()?;
            meter.load.run(
                workload,
                requests,
                meter.keys.map_or(Keys::Drawn(seed), |keys| Keys::Among(keys, seed)),
            )?;
            *used_ns += (meter.cpu_ns)()? - before;
        }
    }
    Ok(used_ns.into_iter().map(|ns| ns as f64 / (turns * requests) as f64 / 1000.0).collect())
}

/// Fills the keys of `workload` at the server at `addr`.
pub fn fill(addr: SocketAddr, workload: &Workload) -> Result<(), Failure> {
    let each = Keys::Each { from: 0, to: workload.keys };
    for (times, filling) in workload.filling() {
        let mut load = Load::connect(addr, CONNECTIONS)?;
        for _ in 0..times {
            load.run(&filling, 0, each)?;
        }
    }
    Ok(())
}

/// The median; `None` if there are no values.
pub fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}
