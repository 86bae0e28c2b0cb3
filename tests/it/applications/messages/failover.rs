//! A transaction that publishes runs once and is heard once when the node of its keys dies. Its client only waits.

use shoal::internals::state::keyspace::partition::slot;
use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use super::shapes::{Shape, load_function};
use super::{FAILING, after, hear, increments_and, receive, send};
use crate::failures::once::{FOR_EVER, PRIMARY, Roles};
use crate::harness::asking::{ask, says};
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::eventually;

/// A transaction that is under way.
struct Call {
    client: Client,
    /// The text of its message.
    name: String,
    counters: Vec<String>,
    replies: usize,
}

struct Scene {
    /// The nodes, by what they are to the keys with the hash tag `a`.
    roles: Roles,
    /// A hash tag of a node that survives.
    other_tag: String,
    subscribers: [Client; 2],
    calls: Vec<Call>,
}

impl Scene {
    fn new() -> Scene {
        let roles = Roles::of(slot(b"a"), &FAILING);
        let [_, replica, other] = roles.nodes();
        load_function(&mut after(other, &["SET {a}word withheld"]));
        let subscribers = [replica, other].map(|node| after(node, &["SUBSCRIBE news", "SSUBSCRIBE news"]));
        Scene { other_tag: key_at(replica, "tag"), roles, subscribers, calls: Vec::new() }
    }

    /// Sends transactions of all shapes to the node without a copy. Each has counters of its own on so many `nodes`.
    fn send(&mut self, nodes: usize) {
        for shape in Shape::ATOMIC {
            for publish in ["PUBLISH", "SPUBLISH"] {
                let name = format!("{shape:?}-{publish}-{nodes}");
                let tags = ["a", &self.other_tag];
                let counters: Vec<String> =
                    tags[..nodes].iter().map(|tag| format!("{{{tag}}}{name}")).collect();
                let mut commands = increments_and(&counters, &format!("{publish} news {name}"));
                commands.push("GET {a}word".into());
                let lines = shape.lines(&[&counters[..], &["{a}word".into()]].concat(), &commands);
                let mut client = self.roles.nodes()[2].connect();
                send(&mut client, &lines);
                self.calls.push(Call { client, name, counters, replies: lines.len() });
            }
        }
    }

    fn assert_all_ran_and_were_heard_once(mut self) {
        let mut expected = Vec::new();
        for Call { client, name, counters, replies } in &mut self.calls {
            let reply = receive(client, *replies).pop().expect("a reply").to_string();
            assert_eq!(reply, format!(r#"[{}:2 "withheld"]"#, ":1 ".repeat(counters.len())), "{name}");
            for counter in counters {
                assert_eq!(says(client, &format!("GET {counter}")), r#""1""#, "{counter}");
            }
            expected.push(name.clone());
        }
        expected.sort();
        for subscriber in &mut self.subscribers {
            let mut heard = hear(subscriber, expected.len());
            heard.sort();
            assert_eq!(heard, expected);
        }
        // A repeated message would come before that of the next write to its key.
        for Call { client, counters, .. } in &mut self.calls {
            Shape::Multi.run(client, counters, &increments_and(counters, "PUBLISH news end"));
            for subscriber in &mut self.subscribers {
                assert_eq!(hear(subscriber, 1), ["end"]);
            }
        }
    }
}

#[test]
fn a_pipeline_that_is_cut_short_announces_no_push_that_never_ran() {
    let settings = ["--cache", "loose db=1 replicated=no", "--unknown-outcome", "close"];
    let cluster = Cluster::start_with(3, &[&FAILING[..], &settings].concat());
    let [entry, victim, other] = &cluster.nodes[..] else { panic!("three were started") };
    let job = key_at(victim, "job");
    let queue = key_at(other, "queue");
    let mut subscriber = after(other, &["SUBSCRIBE news"]);
    // A connection's batches get longer with each short reply.
    let reset = format!("SET {job} 0");
    let mut client = after(entry, &[&["SELECT 1"], &[&*reset; 10][..]].concat());

    signal(victim, "STOP");
    // Without replicas, the read has no record and cannot run again after the write. So its outcome is unknown.
    // So many reads are sent as they are, and not in a transaction with the rest.
    let (read, write, push) = (format!("GET {job}"), format!("SET {job} 1"), format!("RPUSH {queue} {job}"));
    let mut lines = vec![&*read; 40];
    lines.extend([&write, "PUBLISH news changed", &push, "PUBLISH news queued"]);
    send(&mut client, &lines);
    assert!(client.closes());
    signal(victim, "KILL");

    assert_eq!(hear(&mut subscriber, 1), ["changed"]);
    let mut observer = after(entry, &["SELECT 1", "PUBLISH news end"]);
    assert_eq!(ask(&mut observer, &format!("LLEN {queue}")), Value::Int(0));
    assert_eq!(hear(&mut subscriber, 1), ["end"]);
}

mod long {
    use super::*;

    /// If a MULTI with PUBLISH gets UNKNOWN, Celery marks a successful task as failed.
    #[test]
    fn transactions_whose_replies_die_with_their_node_are_heard_once() {
        let mut scene = Scene::new();
        let mut observer = scene.roles.nodes()[1].connect();
        scene.roles.trap(PRIMARY, "withheld", FOR_EVER);
        scene.send(1);
        let counters = Vec::from_iter(scene.calls.iter().map(|call| call.counters[0].as_str())).join(" ");
        eventually("some have run", || ask(&mut observer, &format!("EXISTS {counters}")) != Value::Int(0));
        scene.send(2);
        signal(scene.roles.nodes()[PRIMARY], "KILL");
        scene.assert_all_ran_and_were_heard_once();
    }

    #[test]
    fn transactions_that_a_hung_node_never_ran_are_heard_once() {
        let mut scene = Scene::new();
        signal(scene.roles.nodes()[PRIMARY], "STOP");
        scene.send(1);
        scene.send(2);
        signal(scene.roles.nodes()[PRIMARY], "KILL");
        scene.assert_all_ran_and_were_heard_once();
    }
}
