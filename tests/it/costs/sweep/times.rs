//! A benchmark: the CPU time of each example on three nodes, over that of Valkey with a replica. Unlike the counts, it also shows a
//! walk through a value that allocates nothing.

use shoal_testkit::Server;
use shoal_testkit::resp::{self, Client};

use super::example::{self, Example, Protocol};
use super::findings::Findings;
use super::stage::{CALM, Stage};
use super::{QUICK_ELEMENTS, QUICK_TYPES};
use crate::harness::cluster::{Cluster, joined_by};
use crate::harness::{campaign_binary, eventually, text};

const MAX_RATIO: f64 = 15.0;
/// So many clients of one node send a request at the same time.
const CLIENTS: usize = 30;
/// The median of so many rounds counts.
const ROUNDS: usize = 7;

#[test]
#[ignore = "it measures time: make bench-sweep"]
fn no_command_takes_fifteen_times_the_time_of_valkey() {
    let shoal = Stage::of_shoal(start_shoal(), QUICK_ELEMENTS);
    let valkey = shoal.twin(start_valkey());
    let (mut contenders, mut findings) = ([valkey, shoal].map(Contender::new), Findings::new());
    for example in example::chosen(QUICK_TYPES).iter().filter(|example| example.protocol() == Protocol::Resp)
    {
        let mut turns = example.turns();
        turns.push(Vec::new());
        turns.dedup();
        for large in turns {
            let title = example.title(&large);
            let [valkey, shoal] = &mut contenders;
            let Ok(valkey_ns) = valkey.time(example, &large) else {
                println!("     - {title}: Valkey lacks it");
                continue;
            };
            let shoal_ns = shoal.time(example, &large).unwrap_or_else(|why| panic!("{title}: {why}"));
            let ratio = shoal_ns as f64 / valkey_ns as f64;
            println!("{ratio:6.1} {title}: {} us, Valkey {} us", shoal_ns / 1000, valkey_ns / 1000);
            if ratio > MAX_RATIO {
                findings.note(&format!("time Apart Alone {title}"), &format!("{ratio:.1} times"));
            }
        }
    }
    findings.assert_all_are_listed();
}

struct Contender {
    stage: Stage,
    clients: Vec<Client>,
}

impl Contender {
    fn new(stage: Stage) -> Contender {
        Contender { clients: (0..CLIENTS).map(|_| stage.cluster.nodes[0].connect()).collect(), stage }
    }

    /// The CPU time of all its processes for one request, in ns.
    fn time(&mut self, example: &Example, large: &[usize]) -> Result<u64, String> {
        self.stage.begin(example);
        let mut times =
            (0..ROUNDS).map(|_| self.time_round(example, large)).collect::<Result<Vec<_>, _>>()?;
        times.sort_unstable();
        Ok(times[ROUNDS / 2] / CLIENTS as u64)
    }

    fn time_round(&mut self, example: &Example, large: &[usize]) -> Result<u64, String> {
        let requests = Vec::from_iter(
            self.stage.prepare_many(example, large, CLIENTS)?.iter().map(|words| resp::encode(words)),
        );
        let before_ns = self.cpu_ns_at_rest();
        for (client, request) in self.clients.iter_mut().zip(&requests) {
            client.send_raw(request).expect("it runs");
        }
        let replies = Vec::from_iter(self.clients.iter_mut().map(|client| client.recv().expect("a reply")));
        let took_ns = self.cpu_ns_at_rest().saturating_sub(before_ns);
        replies.iter().find(|reply| reply.is_error()).map_or(Ok(took_ns), |error| Err(error.to_string()))
    }

    /// Waits until no thread runs, as replicas and commits go on after the reply.
    fn cpu_ns_at_rest(&self) -> u64 {
        loop {
            let threads =
                self.stage.cluster.nodes.iter().flat_map(|node| {
                    std::fs::read_dir(format!("/proc/{}/task", node.pid())).expect("it runs")
                });
            let (mut total_ns, mut runs) = (0, false);
            for thread in threads.flatten() {
                // A thread may end meanwhile.
                let read = |name| std::fs::read_to_string(thread.path().join(name)).unwrap_or_default();
                runs |= read("stat").contains(") R ");
                total_ns +=
                    read("schedstat").split(' ').next().and_then(|ns| ns.parse::<u64>().ok()).unwrap_or(0);
            }
            if !runs {
                return total_ns;
            }
        }
    }
}

fn start_shoal() -> Cluster {
    let mut cluster = Cluster { nodes: Vec::new() };
    for _ in 0..3 {
        let seed = cluster.nodes.first().map(|seed| seed.resp_addr().to_string());
        cluster.nodes.push(joined_by(
            |args| Server::shoal(&campaign_binary(), args).expect("shoal starts"),
            seed,
            CALM,
        ));
    }
    cluster.settle(3);
    cluster
}

fn start_valkey() -> Vec<Server> {
    let start = |args: &[&str]| Server::like_redis("valkey-server", args).expect("valkey-server starts");
    let primary = start(&["--repl-diskless-sync-delay", "0"]);
    let replica = start(&["--replicaof", "127.0.0.1", &primary.resp_addr().port().to_string()]);
    eventually("the replica follows", || {
        text(&primary.connect().line("INFO replication").expect("a reply")).contains("state=online")
    });
    vec![primary, replica]
}
