//! Compares Shoal with Redis, Valkey, memcached and a minimal tokio server on this machine.
//!
//! Absolute times vary between machines and from minute to minute. The results are therefore ratios between
//! servers that did the same work in turns, and they are based on the CPU time of the servers instead of the
//! elapsed time. The bounds that Shoal must meet are printed beside them.

mod append_log;
mod bullmq;
mod chart;
mod clusters;
mod collection;
mod contender;
mod cost;
mod distance;
mod documents;
mod failover;
mod floor;
mod forwarded;
mod full;
mod growth;
mod idle;
mod load;
mod memory;
mod misses;
mod mix;
mod moving;
mod nodes;
mod one_node;
mod peers;
mod production;
mod proxy;
mod queues;
mod resident;
mod scale;
mod scraping;
mod snapshots;
mod tags;
mod targets;
mod training;
mod valkey;
mod workload;
mod writers;

use std::path::PathBuf;
use std::process::ExitCode;

const USAGE: &str = "usage: shoal-compare [targets|production|cost|memory|full|growth|scale|cluster|distance|log|snapshots|tags|all] [options]
       shoal-compare train [--shoal FILE]    measures nothing: the training for `make dist`
  --quick         a look in under a minute instead of a measurement
  --shoal FILE    the binary to measure (target/dist/shoal)
  --only TEXT     only workloads whose names contain TEXT (are TEXT, after =), or one of several separated by commas
  --workers N     the workers of clusters, targets and production loads, instead of one for each core;
                  with 1, a single server gets a core to itself
  --rounds N      measured rounds per workload and server, and times that each fault strikes
  --keys N        to how many keys the servers grow: 10 million, at most 50
  --charts DIR    draw the results as SVG files in this directory
  --trace FILE    also count the misses on this trace of big-endian 32-bit keys; may be repeated
  --check         fail if a bound is exceeded
REDIS_MODULES names the folder of rejson.so and redisbloom.so, for the targets of documents.";

/// The selected measurements and their duration.
pub struct Options {
    quick: bool,
    shoal: PathBuf,
    only: String,
    /// 0 for the default.
    workers: usize,
    rounds: usize,
    keys: Option<u64>,
    charts: Option<PathBuf>,
    traces: Vec<PathBuf>,
    check: bool,
}

impl Options {
    /// Whether a single server has one core, and the load another. Otherwise they share all, as on one core the default
    /// would be one worker.
    fn is_apart(&self) -> bool {
        self.workers == 1
    }

    /// The cores of a single server, in the format of `taskset -c`.
    fn server_cores(&self) -> String {
        if self.is_apart() { contender::SERVER_CORE.to_string() } else { contender::all_cores() }
    }

    /// The core of its load; `None` for all.
    fn load_core(&self) -> Option<usize> {
        if self.is_apart() { contender::load_core() } else { None }
    }

    /// Whether the row `name` is selected.
    fn names(&self, name: &str) -> bool {
        let is_meant = |text: &str| text.strip_prefix('=').map_or(name.contains(text), |whole| name == whole);
        self.only.split(',').any(is_meant)
    }
}

type Failure = Box<dyn std::error::Error>;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match args.split_first() {
        Some((first, rest)) if first == "floor" => floor::serve(rest).map(|()| true),
        _ => compare(&args),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("shoal-compare: {e}");
            ExitCode::from(2)
        }
    }
}

/// Runs the measurements; returns false if a bound was not met.
fn compare(args: &[String]) -> Result<bool, Failure> {
    let (what, options) = parse(args)?;
    if what == "train" {
        // The profile must not depend on how many cores the machine that builds has.
        return training::run(&Options { workers: 1, ..options }).map(|()| true);
    }
    if !options.shoal.exists() {
        if ["targets", "production", "distance"].contains(&what.as_str()) {
            return Err(format!(
                "{} is not there: build it, or name another with --shoal",
                options.shoal.display()
            )
            .into());
        }
        eprintln!("{} is not there: measuring the others alone", options.shoal.display());
    }
    println!("{}\n{}", contender::machine(), contender::versions(&options));
    match options.workers {
        0 => println!("Workers in clusters, targets and production loads: the default, one for each core"),
        workers => println!("Workers in clusters, targets and production loads: {workers}"),
    }
    let all = what == "all";
    let mut held = true;
    if (all || what == "targets") && options.shoal.exists() {
        held &= targets::report(&options)?;
    }
    if (all || what == "production") && options.shoal.exists() {
        held &= production::report(&options)?;
    }
    if all || what == "cost" {
        held &= cost::report(&options)?;
    }
    if all || what == "memory" {
        held &= memory::report(&options)?;
    }
    if all || what == "full" {
        held &= full::report(&options)?;
    }
    if all || what == "growth" {
        growth::report(&options)?;
    }
    if all || what == "scale" {
        scale::report(&options)?;
    }
    if (all || what == "cluster") && options.shoal.exists() {
        held &= forwarded::report(&options)?;
        held &= failover::report(&options)?;
        held &= moving::report(&options)?;
    }
    if (all || what == "distance") && options.shoal.exists() {
        held &= distance::report(&options)?;
    }
    if (all || what == "tags") && options.shoal.exists() {
        held &= tags::report(&options)?;
    }
    if (all || what == "log") && options.shoal.exists() {
        held &= append_log::report(&options)?;
    }
    if (all || what == "snapshots") && options.shoal.exists() {
        held &= snapshots::report(&options)?;
    }
    Ok(held || !options.check)
}

fn parse(args: &[String]) -> Result<(String, Options), Failure> {
    let mut what = None;
    let mut options = Options {
        quick: false,
        shoal: PathBuf::from("target/dist/shoal"),
        only: String::new(),
        workers: 0,
        rounds: 0,
        keys: None,
        charts: None,
        traces: Vec::new(),
        check: false,
    };
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or(format!("{arg} needs a value\n{USAGE}"));
        match arg.as_str() {
            "--quick" => options.quick = true,
            "--check" => options.check = true,
            "--shoal" => options.shoal = PathBuf::from(value()?),
            "--charts" => options.charts = Some(PathBuf::from(value()?)),
            "--trace" => options.traces.push(PathBuf::from(value()?)),
            "--only" => options.only = value()?.clone(),
            "--keys" => options.keys = Some(value()?.parse()?),
            "--workers" => options.workers = value()?.parse()?,
            "--rounds" => options.rounds = value()?.parse()?,
            "targets" | "cost" | "memory" | "full" | "growth" | "scale" | "cluster" | "log" | "snapshots"
            | "tags" | "distance" | "production" | "all" | "train"
                if what.is_none() =>
            {
                what = Some(arg.clone());
            }
            _ => return Err(USAGE.into()),
        }
    }
    if options.rounds == 0 {
        options.rounds = if options.quick || what.as_deref() == Some("targets") { 3 } else { 7 };
    }
    // Servers run in directories of their own, so the path must be absolute.
    if let Ok(absolute) = options.shoal.canonicalize() {
        options.shoal = absolute;
    }
    Ok((what.unwrap_or_else(|| "all".into()), options))
}
