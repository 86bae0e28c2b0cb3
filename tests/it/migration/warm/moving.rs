//! The move of docs/warm.md: an application on three memcached servers is pointed at three nodes under load.

use super::{PATIENT, check, figure, memcached, set_upstream, upstream};
use crate::harness::cluster::Cluster;
use shoal_testkit::Server;
use shoal_testkit::memcache::Client;
use std::net::SocketAddr;

/// Each instance of the application has this many rows in its database.
const ROWS: usize = 80;
/// The requests of an instance between two steps of the move.
const REQUESTS: usize = 400;

/// An instance of an application that caches the rows of a database, and places keys in a way of its own.
struct Application {
    name: usize,
    rows: Vec<u64>,
    random: fastrand::Rng,
}

impl Application {
    /// Reads and changes rows with these `servers` as its cache; returns the hits and the reads.
    fn run(&mut self, servers: &[SocketAddr]) -> (usize, usize) {
        let mut clients: Vec<Client> =
            servers.iter().map(|addr| Client::connect(*addr).expect("it listens")).collect();
        let (mut hits, mut reads) = (0, 0);
        for request in 0..REQUESTS {
            // Some rows are much more popular than others.
            let row = (self.random.f64().powi(3) * ROWS as f64) as usize;
            let (key, client) = (format!("{}:{row}", self.name), &mut clients[row * 7 % servers.len()]);
            if request % 50 == 0 {
                self.rows[row] += 1;
                client.line(&format!("delete {key}")).expect("a reply");
                continue;
            }
            let (value, reply) =
                (format!("{:08}", self.rows[row]), client.line(&format!("get {key}")).expect("a reply"));
            reads += 1;
            if reply == "END\r\n" {
                assert_eq!(
                    client.line(&format!("set {key} 3 600 8\r\n{value}")).expect("a reply"),
                    "STORED\r\n"
                );
            } else {
                assert_eq!(reply, format!("VALUE {key} 3 8\r\n{value}\r\nEND\r\n"));
                hits += 1;
            }
        }
        (hits, reads)
    }
}

/// Runs all `instances` side by side; returns their hit ratio in percent.
fn hit_ratio(instances: &mut [Application], servers: &[SocketAddr]) -> f64 {
    let (hits, reads) = std::thread::scope(|scope| {
        let running: Vec<_> =
            instances.iter_mut().map(|instance| scope.spawn(|| instance.run(servers))).collect();
        let counts = running.into_iter().map(|thread| thread.join().expect("it reads no old value"));
        counts.fold((0, 0), |all, own| (all.0 + own.0, all.1 + own.1))
    });
    100.0 * hits as f64 / reads as f64
}

#[test]
fn an_application_moves_from_three_memcached_servers_and_keeps_its_hit_ratio() {
    let (old, cluster) = ([(); 3].map(|()| memcached()), Cluster::start_with(3, &PATIENT));
    let addresses = |servers: &[Server]| servers.iter().map(Server::memcached_addr).collect::<Vec<_>>();
    let (theirs, ours) = (addresses(&old), addresses(&cluster.nodes));
    let instance =
        |name| Application { name, rows: vec![0; ROWS], random: fastrand::Rng::with_seed(name as u64) };
    let mut instances = [0, 1].map(instance);
    let before = (0..5).map(|_| hit_ratio(&mut instances, &theirs)).last().expect("it has run");

    check(
        &mut cluster.nodes[0].connect(),
        &[("CONFIG SET upstream-mode warm upstream-distribution all", "+OK")],
    );
    set_upstream(&cluster.nodes[0], &upstream("memcached", &theirs));
    let mut shares = Vec::new();
    while shares.last().is_none_or(|share| *share > 0.005) {
        cluster.nodes.iter().for_each(|node| check(&mut node.connect(), &[("CONFIG RESETSTAT", "+OK")]));
        let during = hit_ratio(&mut instances, &ours);
        assert!((during - before).abs() < 1.0, "{before} before, {during} during the move");
        let sum = |name| cluster.nodes.iter().map(|node| figure(node, name)).sum::<f64>();
        shares.push(sum("hits") / sum("reads"));
    }
    // Without warm mode, these would have been misses.
    assert!(shares[0] > 0.1, "{shares:?}");

    set_upstream(&cluster.nodes[1], "");
    drop(old);
    let after = hit_ratio(&mut instances, &ours);
    assert!((after - before).abs() < 1.0, "{before} before, {after} after the move");
}
