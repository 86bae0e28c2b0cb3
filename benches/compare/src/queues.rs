//! The CPU time that a job of real Sidekiq or Celery takes of three nodes, and of Valkey with its replica.
//!
//! These libraries take seconds to start and to stop, in which idle servers use CPU time too. So each load keeps running from
//! round to round, and only the time in which it has jobs is measured.

use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::cost::median;
use crate::nodes::Cluster;
use crate::targets::Row;
use crate::valkey::Valkeys;
use crate::{Failure, Options, contender};

const BOUND: f64 = 3.0;
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// Maximum time for each round, after which a load that hangs is ended.
const ROUND_SECONDS: usize = 300;

struct Library {
    name: &'static str,
    /// The program and its script, relative to [`ROOT`]. It takes a port, reads numbers of jobs, and answers each with `done`.
    load: [&'static str; 2],
    needs: &'static str,
}

const LIBRARIES: [Library; 2] = [
    Library {
        name: "Sidekiq",
        load: ["ruby", "tests/clients/ruby/load/sidekiq.rb"],
        needs: "Debian's ruby-sidekiq",
    },
    Library {
        name: "Celery",
        load: [".venv/bin/python", "tests/clients/python/load/celery_load.py"],
        needs: "`tests/clients/run --install`",
    },
];

/// Measures the selected rows.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let mut rows = Vec::new();
    for library in &LIBRARIES {
        let name = format!("three nodes, {} : Valkey and replica", library.name);
        if options.names(&name) {
            rows.push(measure(name, library, options)?);
        }
    }
    Ok(rows)
}

fn measure(name: String, library: &Library, options: &Options) -> Result<Row, Failure> {
    contender::pin(None);
    let valkey = Valkeys::pairs(1)?;
    let cluster = Cluster::start(3, 2, &contender::all_cores(), options)?;
    let mut at_valkey = Producer::start(library, valkey.addrs()[0], options)?;
    let mut at_shoal = Producer::start(library, cluster.nodes[0].addr(), options)?;
    let (jobs, mut rounds) = (if options.quick { 300 } else { 1000 }, Vec::new());
    for _ in 0..=options.rounds {
        let theirs = at_valkey.us_per_job(jobs, || valkey.cpu_ns())?;
        rounds.push((theirs, at_shoal.us_per_job(jobs, || cluster.cpu_ns())?));
    }
    // Round 0 includes the start of the workers and is not counted.
    let middle =
        |of: fn(&(f64, f64)) -> f64| median(rounds[1..].iter().map(of).collect()).unwrap_or(f64::NAN);
    Ok(Row {
        name,
        figure: middle(|(theirs, ours)| ours / theirs),
        bound: Some(BOUND),
        detail: format!("per job: rival {:.0} us, shoal {:.0} us", middle(|us| us.0), middle(|us| us.1)),
    })
}

/// A running load, which has started a worker of its library.
struct Producer<'l> {
    library: &'l Library,
    process: Child,
    answers: BufReader<ChildStdout>,
}

impl<'l> Producer<'l> {
    fn start(library: &'l Library, addr: SocketAddr, options: &Options) -> Result<Producer<'l>, Failure> {
        let mut command = Command::new("timeout");
        command.args(["--kill-after", "30", &(ROUND_SECONDS * (options.rounds + 1)).to_string()]);
        command.args(library.load).arg(addr.port().to_string()).current_dir(ROOT);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().map_err(|error| format!("cannot run {}: {error}", library.name))?;
        let answers = BufReader::new(process.stdout.take().expect("the output is piped"));
        Ok(Producer { library, process, answers })
    }

    fn us_per_job(&mut self, jobs: u32, cpu_ns: impl Fn() -> io::Result<u64>) -> Result<f64, Failure> {
        let before = cpu_ns()?;
        if !self.run(jobs).is_ok_and(|answer| answer == "done\n") {
            let Library { name, needs, .. } = self.library;
            return Err(format!("{name} has not finished its jobs; it needs {needs}").into());
        }
        Ok((cpu_ns()? - before) as f64 / 1000.0 / f64::from(jobs))
    }

    fn run(&mut self, jobs: u32) -> io::Result<String> {
        writeln!(self.process.stdin.as_ref().expect("the input is piped"), "{jobs}")?;
        let mut answer = String::new();
        self.answers.read_line(&mut answer)?;
        Ok(answer)
    }
}

impl Drop for Producer<'_> {
    fn drop(&mut self) {
        // Waiting closes the input, at whose end the load stops its worker.
        let _ = self.process.wait();
    }
}
