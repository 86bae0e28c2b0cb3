//! Requests on the whole keyspace while the keys of a region move.

use super::while_keys_move;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, member_with};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::text;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use shoal_testkit::resp::Client;

/// Runs `flush` while `client` writes each of its keys again as soon as that is gone. Each must go exactly once.
fn check_flush(client: &mut Client, flush: impl FnOnce() + Send) {
    const KEYS: usize = 12;
    let mut refill = || pipeline(client, (0..KEYS).map(|i| format!("SETNX app:{i} x")));
    refill();
    let (mut losses, mut is_done) = ([0; KEYS], false);
    std::thread::scope(|scope| {
        let flushing = scope.spawn(flush);
        while !is_done {
            is_done = flushing.is_finished();
            losses.iter_mut().zip(refill()).for_each(|(count, reply)| *count += u32::from(reply == ":1"));
        }
    });
    assert_eq!(losses, [1; KEYS]);
}

#[test]
fn a_scan_goes_on_while_keys_of_another_database_move() {
    let cluster = Cluster::start(2);
    let mut client = cluster.nodes[0].connect();
    pipeline(&mut client, (0..300).map(|i| format!("SET key:{i} x")));
    assert_eq!(says(&mut client, "CLUSTER REGION ADD 0 key:7"), "+OK");
    let (mut cursor, mut found) = ("0".to_string(), 0);
    for verb in ["ADD", "DEL"].repeat(4) {
        let reply = client.line(&format!("SCAN {cursor} COUNT 100")).expect("a reply");
        (cursor, found) = (text(&reply.items()[0]), found + reply.items()[1].items().len());
        if cursor == "0" {
            break;
        }
        assert_eq!(says(&mut client, &format!("CLUSTER REGION {verb} 1 key:")), "+OK");
    }
    assert_eq!((cursor.as_str(), found), ("0", 300));
}

mod long {
    use super::*;

    /// A step of a region may come when only some nodes have run a flush. If all were asked again, they would remove
    /// what clients have written after seeing the keys go.
    #[test]
    fn a_flush_removes_each_key_once_while_keys_move() {
        let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
        let witness = member_with(Some(&cluster.nodes[0]), &[LONGEST_LEASE, "--witness", "yes"]);
        cluster.await_that("the witness does not join", || says(&mut witness.connect(), "DBSIZE") == ":0");
        let nodes = Vec::from_iter(cluster.nodes.iter().chain([&witness]));
        let flush = |db: usize, client: &mut Client, turn: i64| {
            let (node, select) = (nodes[turn as usize % nodes.len()], format!("SELECT {db}"));
            says(client, &select);
            check_flush(client, || {
                if db == 0 && turn % 3 == 0 {
                    assert_eq!(node.connect_memcached().line("flush_all").expect("a reply"), "OK\r\n");
                } else {
                    assert_eq!(pipeline(&mut node.connect(), [select.as_str(), "FLUSHDB"]), ["+OK"; 2]);
                }
            });
        };
        let [first, second, third] =
            [0, 1, 2].map(|db| move |_: &Server, client: &mut Client, turn: i64| flush(db, client, turn));
        for _ in 0..3 {
            while_keys_move(&cluster, "app:", &[&first, &second, &third]);
        }
    }

    /// Each node runs a delayed flush by its own timer. A key that moved just then could escape it.
    #[test]
    fn keys_do_not_move_shortly_before_a_delayed_flush() {
        let cluster = Cluster::start(2);
        let mut client = cluster.nodes[0].connect();
        pipeline(&mut client, (0..30).map(|i| format!("SET app:{i} x")));
        assert_eq!(cluster.nodes[1].connect_memcached().line("flush_all 5").expect("a reply"), "OK\r\n");
        assert_eq!(says(&mut client, "CLUSTER REGION ADD 0 app:"), "+OK");
        assert_eq!(says(&mut client, "DBSIZE"), ":0");
    }
}
