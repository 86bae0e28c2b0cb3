//! Hot keys count exactly while nodes die, keys move and files are written.

use std::io::{BufRead, BufReader, Read, Write};

use shoal_testkit::{Server, TempDir};

use super::{CALM, heated, order};
use crate::harness::cluster::{SETTLES, member_with, signal};
use crate::harness::disk::await_rewrite;
use crate::harness::{await_loaded, node, raw, text};

fn kill(at: usize) {
    let (mut cluster, load) = heated(&[]);
    let victim = cluster.nodes.remove(at);
    load.expect_end_of(&victim);
    signal(&victim, "KILL");
    cluster.settle(2);
    load.await_ordered(&cluster);
    load.stop(&cluster).assert_exact(&cluster);
}

/// One file with the keys of all nodes.
fn backup(node: &Server) -> Vec<u8> {
    let mut stream = BufReader::new(raw(node.resp_addr()));
    stream.get_mut().write_all(b"SYNC\r\n").expect("it is sent");
    let head = stream.by_ref().lines().map(|line| line.expect("a line")).find(|line| !line.is_empty());
    let len = head.as_deref().and_then(|head| head.strip_prefix('$')?.parse::<usize>().ok());
    let mut file = vec![0; len.unwrap_or_else(|| panic!("SYNC: {head:?}"))];
    stream.read_exact(&mut file).expect("a file");
    file
}

mod long {
    use super::*;

    #[test]
    fn the_node_of_the_hottest_key_is_killed() {
        kill(0);
    }

    #[test]
    fn another_node_is_killed() {
        kill(1);
    }

    #[test]
    fn a_node_joins_and_another_is_drained() {
        let (mut cluster, load) = heated(&[]);
        let fourth = member_with(Some(&cluster.nodes[0]), &CALM);
        cluster.nodes.push(fourth);
        cluster.settle(4);
        load.await_progress(&cluster);
        let id = text(&cluster.nodes[0].connect().line("CLUSTER MYID").expect("a reply"));
        order(&cluster.nodes[1], &format!("CLUSTER DRAIN {id}"));
        cluster.settle(3);
        load.stop(&cluster).assert_exact(&cluster);
    }

    #[test]
    fn regions_are_made_and_dissolved() {
        let (cluster, load) = heated(&[]);
        for change in ["ADD 0 hotshared", "DEL 0 hotshared", "ADD 0 hot", "DEL 0 hot"] {
            order(&cluster.nodes[1], &format!("CLUSTER REGION {change}"));
            load.await_progress(&cluster);
        }
        load.await_ordered(&cluster);
        load.stop(&cluster).assert_exact(&cluster);
    }

    #[test]
    fn snapshots_and_backups_hold_whole_transactions() {
        let (cluster, load) = heated(&[]);
        let dir = TempDir::new().expect("a directory");
        let reader = node(&["--dir", &*dir.to_string_lossy()]);
        await_loaded(&reader);
        let count_in = |files: Vec<Vec<u8>>| {
            order(&reader, "FLUSHALL");
            for file in files {
                std::fs::write(dir.join("dump.rdb"), file).expect("room for it");
                order(&reader, "DEBUG RELOAD NOSAVE NOFLUSH MERGE");
            }
            load.keys.audit(&reader)
        };
        let snapshot =
            |node: &Server| std::fs::read(node.dir().join("dump.rdb")).expect("each node has saved");
        for node in &cluster.nodes {
            let before = load.keys.audit(node);
            order(node, "SAVE");
            let saved = count_in(cluster.nodes.iter().map(snapshot).collect());
            let counts = [before, saved, count_in(vec![backup(node)]), load.keys.audit(node)];
            assert!(counts.is_sorted(), "{counts:?}");
        }
        load.stop(&cluster).assert_exact(&cluster);
    }

    #[test]
    fn all_nodes_restart_from_rewritten_logs() {
        let (mut cluster, load) = heated(&["--appendonly", "yes", "--appendfsync", "always"]);
        for node in &cluster.nodes {
            await_rewrite(&mut node.connect());
            order(node, "BGREWRITEAOF");
            await_rewrite(&mut node.connect());
        }
        load.await_ordered(&cluster);
        cluster.nodes.iter().for_each(|node| load.expect_end_of(node));
        // Stopped first, so that none reacts to the death of another.
        for name in ["STOP", "KILL"] {
            cluster.nodes.iter().for_each(|node| signal(node, name));
        }
        let tally = load.stop(&cluster);
        for mut node in std::mem::take(&mut cluster.nodes) {
            node.wait(SETTLES).expect("it ends");
            cluster.nodes.push(node.start_again().expect("it starts"));
        }
        cluster.settle(3);
        cluster.nodes.iter().for_each(await_loaded);
        tally.assert_exact(&cluster);
    }
}
