//! The servers of the benchmark, and the CPU time that they take for a request.

use shoal_testkit::Server;
use shoal_testkit::resp::{self, Client};

use super::QUICK_ELEMENTS;
use super::example::{Example, Words};
use super::scene::Scene;
use super::stage::Stage;
use super::values::split;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, joined_by};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{campaign_binary, eventually, text};

/// So many clients send their requests at the same time. Large values take long to prepare.
const CLIENTS: usize = 30;
const CLIENTS_IF_LARGE: usize = 9;
/// The median of so many rounds counts.
const ROUNDS: usize = 3;
const LOG: [&str; 2] = ["--appendonly", "yes"];

/// Servers, of which the first has the clients.
pub struct Contender {
    stage: Stage,
}

impl Contender {
    pub fn node(beside: &Contender) -> Contender {
        Contender { stage: beside.stage.twin(vec![shoal(&[])]) }
    }

    /// Three nodes with their logs, whose keys stay spread.
    pub fn cluster() -> Contender {
        let mut cluster = Cluster { nodes: Vec::new() };
        for _ in 0..3 {
            let seed = cluster.nodes.first().map(|seed| seed.resp_addr().to_string());
            cluster.nodes.push(joined_by(shoal, seed, &[LOG[0], LOG[1], LONGEST_LEASE]));
        }
        cluster.settle(3);
        Contender { stage: Stage::of_shoal(cluster, QUICK_ELEMENTS) }
    }

    /// The same behind a gateway. If the keys are `together`, they lie as those of a small database do.
    pub fn gateway(are_together: bool) -> Contender {
        let Contender { stage } = Contender::cluster();
        let gateway = shoal(&["--gateway", "yes", "--join", &stage.cluster.nodes[0].resp_addr().to_string()]);
        eventually("the gateway serves", || says(&mut gateway.connect(), "DBSIZE") == ":0");
        if are_together {
            assert_eq!(says(&mut gateway.connect(), "CLUSTER REGION ADD 0 \"\""), "+OK");
        }
        Contender { stage: stage.behind(gateway) }
    }

    pub fn valkey(beside: &Contender) -> Contender {
        Contender { stage: beside.stage.twin(vec![valkey(&[])]) }
    }

    /// Valkey and a replica, both with their logs.
    pub fn valkey_pair(beside: &Contender) -> Contender {
        let primary = valkey(&[LOG[0], LOG[1], "--repl-diskless-sync-delay", "0"]);
        let port = primary.resp_addr().port().to_string();
        let replica = valkey(&[LOG[0], LOG[1], "--replicaof", "127.0.0.1", &port]);
        eventually("the replica follows", || {
            text(&primary.connect().line("INFO replication").expect("a reply")).contains("state=online")
        });
        Contender { stage: beside.stage.twin(vec![primary, replica]) }
    }

    /// The CPU time of all its processes for one request of `example`, in ns.
    pub fn time_example(&mut self, example: &Example, large: &[usize]) -> Result<u64, String> {
        self.stage.begin(example);
        let count = if large.is_empty() { CLIENTS } else { CLIENTS_IF_LARGE };
        let mut clients = self.connect(count);
        median(|| {
            let requests = self.stage.prepare_many(example, large, count)?;
            self.time_round(&mut clients, &[requests.into_iter().map(|request| vec![request]).collect()])
        })
    }

    /// The same for one client of `scene`. This removes all keys, so no example may follow.
    pub fn time_scene(&mut self, scene: &Scene) -> Result<u64, String> {
        self.stage.call(&[split("FLUSHALL SYNC")])?;
        (0..CLIENTS).try_for_each(|client| self.stage.call(&scene.preparation(client)))?;
        let mut phases = vec![Vec::new(); scene.pipelines(0).len()];
        for client in 0..CLIENTS {
            phases.iter_mut().zip(scene.pipelines(client)).for_each(|(phase, pipeline)| phase.push(pipeline));
        }
        let mut clients = self.connect(phases.len() * CLIENTS);
        median(|| self.time_round(&mut clients, &phases))
    }

    /// Connections whose start is not timed.
    fn connect(&self, count: usize) -> Vec<Client> {
        let mut clients = Vec::from_iter((0..count).map(|_| self.stage.cluster.nodes[0].connect()));
        clients.iter_mut().for_each(|client| assert_eq!(says(client, "PING"), "+PONG"));
        clients
    }

    /// Each of the `phases` has a pipeline for each connection of its own group.
    fn time_round(&self, clients: &mut [Client], phases: &[Vec<Vec<Words>>]) -> Result<u64, String> {
        let encode =
            |pipeline: &Vec<Words>| Vec::from_iter(pipeline.iter().map(|words| resp::encode(words))).concat();
        let encoded = Vec::from_iter(phases.iter().flatten().map(encode));
        let (count, before_ns) = (phases[0].len(), self.cpu_ns_at_rest());
        for (at, (client, bytes)) in clients.iter_mut().zip(&encoded).enumerate() {
            if at > 0 && at % count == 0 {
                self.cpu_ns_at_rest();
            }
            client.send_raw(bytes).expect("it runs");
        }
        let mut error = None;
        for (client, pipeline) in clients.iter_mut().zip(phases.iter().flatten()) {
            let messages = usize::from(pipeline[0][0] == b"SUBSCRIBE");
            for _ in 0..pipeline.len() + messages {
                error = error.or(Some(client.recv().expect("a reply")).filter(|reply| reply.is_error()));
            }
        }
        let took_ns = self.cpu_ns_at_rest().saturating_sub(before_ns);
        error.map_or(Ok(took_ns / count as u64), |error| Err(error.to_string()))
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

fn median(round: impl FnMut() -> Result<u64, String>) -> Result<u64, String> {
    let mut times = std::iter::repeat_with(round).take(ROUNDS).collect::<Result<Vec<_>, _>>()?;
    times.sort_unstable();
    Ok(times[ROUNDS / 2])
}

fn shoal(args: &[&str]) -> Server {
    Server::shoal(&campaign_binary(), args).expect("shoal starts")
}

fn valkey(args: &[&str]) -> Server {
    Server::like_redis("valkey-server", args).expect("valkey-server starts")
}
