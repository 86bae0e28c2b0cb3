//! Snapshots of a cluster: the file of each node, and one file of all.

use super::*;
use crate::harness::cluster::{Cluster, key_at, member_with};
use crate::harness::leases::{LONG_LEASE, LONGEST_LEASE};
use std::io::{BufRead, BufReader, Read, Write};
use std::process::Command;

/// Has redis-cli fetch a file from `node` with `option`; `None` if it is not installed.
fn fetched(node: &Server, option: &str) -> Option<TempDir> {
    let (dir, port) = (directory(), node.resp_addr().port().to_string());
    let Ok(output) = Command::new("redis-cli").args(["-p", &port, option]).arg(dir.join("dump.rdb")).output()
    else {
        shoal_testkit::missing("redis-cli");
        return None;
    };
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(dir)
}

#[test]
fn a_node_that_cannot_save_is_named() {
    let lost = directory();
    let first = member_with(None, &[LONG_LEASE, "--enable-protected-configs", "yes"]);
    let second = member_with(Some(&first), &[LONG_LEASE]);
    let cluster = Cluster { nodes: vec![first, second] };
    cluster.settle(2);
    assert_eq!(says(&mut cluster.nodes[0].connect(), &format!("CONFIG SET dir {}", lost.display())), "+OK");
    drop(lost);
    let mut client = cluster.nodes[1].connect();
    let reply = says(&mut client, "SAVE");
    let port = cluster.nodes[0].resp_addr().port();
    assert!(reply.starts_with("-ERR node") && reply.contains(&format!("{port}): cannot save")), "{reply}");
    assert_eq!(figure(&mut client, "rdb_last_bgsave_status"), "err");
}

#[test]
fn a_node_that_cannot_save_refuses_the_writes_of_transactions_that_others_coordinate() {
    let name = unusable_name();
    // Both fail, so that neither can take the other's partitions.
    let cluster = Cluster::start_with(2, &[LONG_LEASE, "--save", "900 1", "--dbfilename", name.as_str()]);
    let (one, other) = (key_at(&cluster.nodes[0], "a"), key_at(&cluster.nodes[0], "b"));
    let mut client = cluster.nodes[1].connect();
    assert_eq!(says(&mut client, &format!("MSET {one} 1 {other} 2")), "+OK");
    assert_eq!(says(&mut client, "BGSAVE"), "+Background saving started");
    cluster.await_that("both disks fail", || cluster.status().matches("FAILING").count() == 2);
    for line in [format!("COPY {other} {one} REPLACE"), format!("RENAME {other} {one}")] {
        let reply = says(&mut client, &line);
        assert!(reply.starts_with("-MISCONF"), "{line}: {reply}");
    }
    assert_eq!(says(&mut client, &format!("MGET {one} {other}")), r#"["1" "2"]"#);
}

/// An operator may put a backup into the directory of a node that joins an empty cluster. The next snapshot must not replace it.
#[test]
fn a_node_that_joins_keeps_its_snapshot_aside() {
    let dir = directory();
    let alone = node_in(&dir, &[]);
    assert_eq!(says(&mut alone.connect(), "SET k v"), "+OK");
    assert_eq!(says(&mut alone.connect(), "SAVE"), "+OK");
    drop(alone);
    let backup = std::fs::read(dir.join("dump.rdb")).unwrap();

    let first = member_with(None, &[LONG_LEASE]);
    let path = dir.display().to_string();
    let second = member_with(Some(&first), &[LONG_LEASE, "--dir", path.as_str()]);
    let cluster = Cluster { nodes: vec![first, second] };
    cluster.settle(2);
    assert_eq!(says(&mut cluster.nodes[1].connect(), "SAVE"), "+OK");
    assert_ne!(std::fs::read(dir.join("dump.rdb")).unwrap(), backup);
    assert_eq!(std::fs::read(dir.join("dump.rdb.before-joining")).unwrap(), backup);
}

mod long {
    use super::*;

    #[test]
    fn one_file_of_a_cluster_loads_in_redis_and_restores_the_cluster() {
        let cluster = Cluster::start_with(3, &[LONG_LEASE]);
        let mut client = cluster.nodes[0].connect();
        write_all_types(&mut client);
        let alone = node(&[]);
        write_all_types(&mut alone.connect());
        let expected = contents(&mut alone.connect());
        let Some(dir) = fetched(&cluster.nodes[1], "--rdb") else { return };
        if let Some(redis) = other_in("redis-server", &dir) {
            assert_eq!(contents(&mut loaded(&redis)), expected);
        }
        let functions = fetched(&cluster.nodes[2], "--functions-rdb").expect("it is installed");
        assert_eq!(
            pipeline(&mut loaded(&node_in(&functions, &[])), ["FCALL answer 0", "DBSIZE"]),
            [":42", ":0"]
        );
        assert!(cluster.nodes.iter().all(|node| !node.dir().join("dump.rdb").exists()));
        drop(cluster);

        let first = member_with(None, &[LONG_LEASE, "--dir", &dir.to_string_lossy()]);
        loaded(&first);
        let others = [(); 2].map(|()| member_with(Some(&first), &[LONG_LEASE]));
        let restored = Cluster { nodes: [first].into_iter().chain(others).collect() };
        restored.settle(3);
        // A client that takes no mark at the end is told the length.
        let mut stream = BufReader::new(crate::harness::raw(restored.nodes[2].resp_addr()));
        stream.get_mut().write_all(b"SYNC\r\n").expect("it is sent");
        let (mut line, mut file, again) = (String::new(), Vec::new(), directory());
        stream.read_line(&mut line).and_then(|_| stream.read_to_end(&mut file)).expect("a file");
        assert_eq!(line, format!("${}\r\n", file.len()));
        std::fs::write(again.join("dump.rdb"), file).expect("room for it");
        assert_eq!(contents(&mut loaded(&node_in(&again, &[]))), expected);
    }

    #[test]
    fn no_snapshot_of_a_cluster_holds_half_of_a_transaction() {
        let cluster = Cluster::start_with(3, &[LONG_LEASE, "--rdb-key-save-delay", "200"]);
        let nodes: Vec<&Server> = cluster.nodes.iter().collect();
        open_accounts(&mut nodes[0].connect());
        amid_transfers(&nodes, || {
            for (node, line) in nodes.iter().zip(["SAVE", "BGSAVE"]) {
                let mut client = node.connect();
                assert!(says(&mut client, line).starts_with('+'), "{}", cluster.logs());
                await_saved(&mut client);
                // Each key is taken from any file that has it.
                let dir = directory();
                let merged = node_in(&dir, &[]);
                // It must have looked for a file before one is there.
                loaded(&merged);
                for node in &nodes {
                    std::fs::copy(node.dir().join("dump.rdb"), dir.join("dump.rdb"))
                        .expect("each node has saved");
                    assert_eq!(says(&mut merged.connect(), "DEBUG RELOAD NOSAVE NOFLUSH MERGE"), "+OK");
                }
                assert!(audit(&mut merged.connect()));
                if let Some(dir) = fetched(node, "--rdb") {
                    assert!(audit(&mut loaded(&node_in(&dir, &[]))));
                }
            }
        });
    }

    /// The other nodes are asked nothing while a slow client reads one node's large value, and must not give up even
    /// after 90 seconds.
    #[test]
    fn the_other_nodes_wait_while_a_large_value_is_read_slowly() {
        let cluster = Cluster::start_with(3, &[LONGEST_LEASE, "--rdbcompression", "no"]);
        let elements = format!(" {}", "e".repeat(10_000)).repeat(100);
        for node in &cluster.nodes {
            let (mut client, line) = (node.connect(), format!("RPUSH {}{elements}", key_at(node, "large")));
            (0..32).for_each(|_| assert!(says(&mut client, &line).starts_with(':')));
        }
        let mut stream = BufReader::new(crate::harness::raw(cluster.nodes[0].resp_addr()));
        let mut line = String::new();
        for request in ["REPLCONF capa eof\r\n", "REPLCONF rdb-only 1\r\n", "SYNC\r\n"] {
            stream.get_mut().write_all(request.as_bytes()).expect("it is sent");
            line.clear();
            stream.read_line(&mut line).expect("a reply");
        }
        let mark = line.trim_end().strip_prefix("$EOF:").expect("a mark");
        let mut bytes = vec![0; 150_000];
        for _ in 0..100 {
            stream.read_exact(&mut bytes).expect("a part");
            std::thread::sleep(std::time::Duration::from_secs(1));
        }
        stream.read_to_end(&mut bytes).expect("the rest");
        assert!(bytes.ends_with(mark.as_bytes()), "{}", cluster.logs());
    }
}
