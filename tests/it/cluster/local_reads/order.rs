//! What relies on a write waits until all replicas that read have it.

use std::time::Duration;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};

use super::{await_lease, last_reply, start};
use crate::harness::cluster::{key_at, open_cluster_client_port, signal};
use crate::harness::eventually;

/// A write of `first` that has run at the `primary`, but cannot reach a paused replica. `second` is another key of that node.
struct Scene<'c> {
    primary: &'c Server,
    other: &'c Server,
    /// A client of the other replica, which sees all that the primary has run.
    observer: Client,
    first: String,
    second: String,
    clients: Vec<Client>,
}

impl Scene<'_> {
    /// Sends a pipeline to the primary on a new connection.
    fn send(&mut self, lines: &str) {
        let client = self.clients.push_mut(self.primary.connect());
        client.send_raw(format!("{lines}; ").replace("; ", "\r\n").as_bytes()).unwrap();
    }

    /// Sends a pipeline that stays in one partition, and waits until its first key has reached the observer.
    fn begin(&mut self, key: &str, then: &str) {
        self.send(&format!("SET {key} x; {then}"));
        eventually("it has run", || last_reply(&mut self.observer, &format!("EXISTS {key}")) == ":1");
    }

    /// Whether the primary has yet to write `second`, although it has run a later write in that partition.
    fn is_second_unwritten(&mut self) -> bool {
        self.begin(&format!("{{{}}}later", self.second), "");
        last_reply(&mut self.observer, &format!("EXISTS {}", self.second)) == ":0"
    }
}

/// Checks that something `waits` while a replica is paused. It does not if all leases have lapsed.
fn check(waits: impl Fn(&mut Scene) -> bool) {
    repeat_if_stalled(|| {
        let cluster = start(&["--workers", "1"]);
        let [primary, other, paused] = &cluster.nodes[..] else { panic!("three nodes") };
        let [first, second] = ["first", "second"].map(|name| key_at(primary, name));
        await_lease(other, &mut other.connect(), &first);
        let observer = Client::connect_resp(open_cluster_client_port(other), 2).unwrap();
        let mut scene = Scene { primary, other, observer, first, second, clients: Vec::new() };
        last_reply(&mut scene.observer, "READONLY");
        signal(paused, "STOP");
        let has_waited = waits(&mut scene);
        signal(paused, "CONT");
        if !has_waited {
            disturbed(format!("it has not waited{}", cluster.logs()));
        }
    });
}

/// Otherwise a worker at a replica could get the job, and not find its data.
#[test]
fn a_job_is_queued_only_when_its_data_can_be_read_everywhere() {
    check(|scene| {
        scene.send(&format!("SET {} x; LPUSH {} job", scene.first, scene.second));
        let mut reader = scene.primary.connect();
        let mut ask = || {
            reader.send(&["EXISTS", &scene.first]).unwrap();
            reader.recv_within(Duration::from_millis(200)).unwrap()
        };
        // Once the pipeline has begun, its first key waits for the paused replica.
        eventually("it has begun", || ask().is_none_or(|count| count.int() == Some(1)));
        last_reply(&mut scene.observer, &format!("EXISTS {}", scene.second)) != ":1"
    });
}

/// Otherwise the transaction could see only the first write, and a reader at a replica only the second.
#[test]
fn a_transaction_that_has_read_a_write_keeps_its_keys_until_that_has_arrived() {
    check(|scene| {
        let (first, second) = (scene.first.clone(), scene.second.clone());
        scene.begin(&first, "");
        scene.send(&format!("MULTI; GET {first}; GET {second}; EXEC"));
        scene.begin(&format!("{{{first}}}later"), "");
        scene.begin(&format!("{{{second}}}before"), &format!("SET {second} x"));
        scene.is_second_unwritten()
    });
}

/// Otherwise another connection could read an older value than the watched one, and EXEC would overwrite the write.
#[test]
fn watch_is_answered_only_when_its_version_can_be_read_everywhere() {
    check(|scene| {
        scene.begin(&scene.first.clone(), "");
        let mut watcher = scene.other.connect();
        watcher.send(&["WATCH", &scene.first]).unwrap();
        watcher.recv_within(Duration::from_millis(300)).unwrap().is_none()
    });
}

/// The observer, at `cluster-client-port`, sees the write already.
#[test]
fn readonly_at_the_usual_port_shows_no_unacknowledged_write() {
    check(|scene| {
        scene.begin(&scene.first.clone(), "");
        let mut reader = scene.other.connect();
        last_reply(&mut reader, "READONLY");
        reader.send(&["EXISTS", &scene.first]).unwrap();
        reader.recv_within(Duration::from_millis(300)).unwrap().is_none()
    });
}
