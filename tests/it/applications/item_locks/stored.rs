//! Tags, versions and locks are there again after a restart.

use super::{lock, version};
use crate::applications::tags::fill;
use crate::harness::asking::{ask, says};
use crate::harness::cluster::Cluster;
use crate::harness::disk::{Host, LOGGED, await_rewrite};
use crate::harness::{self, eventually};
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, TempDir};
use std::path::Path;

/// What a client knows before the restart.
struct Known {
    version: i64,
    handles: [String; 2],
}

fn write(client: &mut Client) -> Known {
    for line in [
        "SET page v TAGS 2 shop product",
        "HSET cart field value",
        "TAG.SET cart product",
        "SET deleted v TAGS 2 shop old",
        "TAG.DEL ANY old",
        "MSET overdue v released v",
    ] {
        ask(client, line);
    }
    let released = lock(client, "released 600000");
    ask(client, &format!("ITEM.UNLOCK released {released}"));
    let handles = [lock(client, "overdue 600000"), lock(client, "missing 600000 CREATE")];
    lock(client, "outdated 600000 CREATE TAGS 1 price");
    ask(client, "PEXPIRE overdue 1");
    Known { version: version(client, "page"), handles }
}

fn check(node: &Server, known: &Known) {
    let mut client = node.connect();
    eventually("the data is loaded", || says(&mut client, "DBSIZE") == ":4");
    assert_eq!(says(&mut client, "TAG.KEYS ALL shop product"), "[\"page\"]");
    assert_eq!(ask(&mut client, "TAG.KEYS ANY shop product old").items().len(), 2);
    assert_eq!(says(&mut client, "TAG.DEL ANY price"), ":0");
    assert_eq!(ask(&mut client, "ITEM.LOCKS").items().len(), known.handles.len());
    assert_eq!(says(&mut client, "MGET overdue missing"), "[\"v\" nil]");
    assert!(ask(&mut client, &format!("ITEM.SET page {} new", known.version)).int() > Some(known.version));
    for (key, handle) in ["overdue", "missing"].into_iter().zip(&known.handles) {
        ask(&mut client, &format!("ITEM.UNLOCK {key} {handle}"));
    }
    assert_eq!(says(&mut client, "EXISTS overdue missing"), ":0");
}

fn node_in(dir: &Path, args: &[&str]) -> Server {
    harness::node(&[&["--dir", &*dir.to_string_lossy()], args].concat())
}

#[test]
fn a_snapshot_has_them() {
    let dir = TempDir::new().expect("a directory");
    let node = node_in(&dir, &[]);
    let known = write(&mut node.connect());
    ask(&mut node.connect(), "SAVE");
    drop(node);
    check(&node_in(&dir, &[]), &known);
}

#[test]
fn the_snapshot_of_a_cluster_has_them() {
    use std::io::{BufRead, BufReader, Write};
    let (cluster, dir) = (Cluster::start(3), TempDir::new().expect("a directory"));
    let known = write(&mut cluster.nodes[0].connect());
    let mut stream = BufReader::new(harness::raw(cluster.nodes[1].resp_addr()));
    stream.get_mut().write_all(b"SYNC\r\n").expect("sent");
    stream.read_line(&mut String::new()).expect("the length");
    let mut file = std::fs::File::create(dir.join("dump.rdb")).expect("a file");
    std::io::copy(&mut stream, &mut file).expect("the snapshot");
    check(&node_in(&dir, &[]), &known);
}

#[test]
fn the_log_has_them_before_and_after_a_rewrite() {
    for rewrites in [false, true] {
        let Some(mut host) = Host::new(&["--appendonly", "yes", "--appendfsync", "always"]) else { return };
        let mut client = host.start();
        // This deletion takes several slices.
        fill(&mut client, "key", 2000);
        assert_eq!(says(&mut client, "TAG.DEL ANY all"), ":2000");
        let known = write(&mut client);
        if rewrites {
            ask(&mut client, "BGREWRITEAOF");
            await_rewrite(&mut client);
        }
        host.cut_power();
        host.start();
        check(host.server(), &known);
    }
}

/// The samples are from version 0.3.0. With `SHOAL_WRITE_SAMPLE` set, the test first writes them.
#[test]
fn the_samples_with_tagged_locks_of_missing_keys_open() {
    const LOG: &str = "log-1-tagged-locks";
    const SNAPSHOT: &str = "shoal-1-tagged-locks.rdb";
    const CENTURY_MS: u64 = 100 * 365 * 24 * 3600 * 1000;
    if std::env::var_os("SHOAL_WRITE_SAMPLE").is_some() {
        let Some(mut host) = Host::new(LOGGED) else { return };
        let mut client = host.start();
        for name in ["price", "stock", "outdated"] {
            lock(&mut client, &format!("{name} {CENTURY_MS} CREATE TAGS 2 shop {name}"));
        }
        ask(&mut client, "TAG.DEL ANY outdated");
        ask(&mut client, "SAVE");
        host.stop();
        host.keep_log(LOG);
        host.keep_file("dump.rdb", SNAPSHOT);
    }
    for has_log in [false, true] {
        let Some(mut host) = Host::new(if has_log { LOGGED } else { &[] }) else { return };
        if has_log {
            host.restore_log(LOG);
        } else {
            host.restore_file("dump.rdb", SNAPSHOT);
        }
        let mut client = host.start();
        eventually("the data is loaded", || says(&mut client, "DBSIZE") == ":0");
        for (tag, locks_before) in [("price", 2), ("shop", 1)] {
            assert_eq!(ask(&mut client, "ITEM.LOCKS").items().len(), locks_before);
            ask(&mut client, &format!("TAG.DEL ANY {tag}"));
        }
        assert_eq!(says(&mut client, "ITEM.LOCKS"), "[]");
    }
}
