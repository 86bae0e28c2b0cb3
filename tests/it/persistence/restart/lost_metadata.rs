//! A member whose metadata is missing or damaged never serves alone, unless its operator wants that.

use super::{ALWAYS, KEYS, Three};
use crate::harness::asking::says;
use crate::harness::disk::Host;
use crate::harness::{eventually, patiently};
use shoal_testkit::TempDir;
use std::fs;

const METADATA: &str = "shoal-cluster.redb";

/// A running node that has founded a cluster after these `requests`, and the other member.
fn founder(args: &[&str], requests: &[&str]) -> Option<(Host, Host)> {
    let mut host = Host::new(args)?;
    let mut client = host.start();
    requests.iter().for_each(|line| assert_eq!(says(&mut client, line), "+OK"));
    let mut other = Host::new(&["--witness", "yes", "--join", &host.place.addr.to_string()])?;
    other.spawn();
    eventually("it has joined", || other.log().contains("joined cluster"));
    Some((host, other))
}

/// It must not take a file that begins with zeros for missing, load its log, and serve outdated keys beside its cluster.
#[test]
fn a_member_with_data_starts_alone_only_on_purpose() {
    for (args, requests) in
        [(ALWAYS, &["SET k v"][..]), (&[], &["SET k v", "SAVE"]), (ALWAYS, &["SAVE", "SET k v"])]
    {
        let Some((mut host, _)) = founder(args, requests) else { return };
        host.kill();
        let path = host.dir.join(METADATA);
        let intact = fs::read(&path).expect("it is a member");
        let zeroed = [&[0; 4096], &intact[4096..]].concat();
        for damaged in [&[], &zeroed[..], &intact[..3], &intact[..5000]] {
            fs::write(&path, damaged).expect("written");
            assert!(host.refuses_to_start().contains("To make it a single node"), "{}", host.log());
            assert!(fs::read(&path).expect("it stays") == damaged);
        }
        fs::remove_file(&path).expect("it is there");
        assert!(host.refuses_to_start().contains("is missing"), "{}", host.log());
        let embedded = shoal::Node::builder().dir(&*host.dir).start_blocking();
        assert!(embedded.is_err_and(|error| error.to_string().contains("is missing")));

        fs::write(&path, intact).expect("written");
        host.make_single();
        assert_eq!(says(&mut host.start(), "EXISTS k"), ":1");
    }
}

#[test]
fn a_member_without_data_is_new_once_its_metadata_is_removed() {
    let Some((mut host, other)) = founder(&[], &[]) else { return };
    // It would call this node back.
    drop(other);
    host.kill();
    fs::write(host.dir.join(METADATA), "").expect("written");
    assert!(host.refuses_to_start().contains("empty or damaged"), "{}", host.log());
    fs::remove_file(host.dir.join(METADATA)).expect("it is there");
    assert_eq!(says(&mut host.start(), "SAVE"), "+OK");
    host.kill();
    assert_eq!(says(&mut host.start(), "DBSIZE"), ":0");
}

#[test]
fn the_data_of_a_member_stays_marked_in_another_dir() {
    let Some((host, _other)) = founder(&["--enable-protected-configs", "yes"], &[]) else { return };
    let dir = TempDir::new().expect("a directory");
    let mut client = host.server().connect();
    assert_eq!(says(&mut client, &format!("CONFIG SET dir {}", dir.display())), "+OK");
    assert_eq!(patiently(&mut client, "SAVE").to_string(), "+OK");
    let started = shoal::Node::builder().dir(&*dir).start_blocking();
    assert!(started.is_err_and(|error| error.to_string().contains("is missing")));
}

mod long {
    use super::*;

    #[test]
    fn with_join_it_returns_as_a_new_node_and_keeps_the_damaged_file() {
        let Some(mut three) = Three::start(ALWAYS) else { return };
        three.0[2].kill();
        three.delete(0, 0..100);
        fs::write(three.0[2].dir.join(METADATA), [0; 100]).expect("written");
        three.0[2].spawn();
        assert_eq!(three.existing(2), KEYS - 100);
        assert_eq!(fs::read(three.0[2].dir.join("shoal-cluster.redb.damaged")).expect("kept"), [0; 100]);
    }

    #[test]
    fn it_founds_no_second_cluster_with_its_data() {
        let Some((mut host, _)) = founder(ALWAYS, &["SET k v"]) else { return };
        host.kill();
        fs::remove_file(host.dir.join(METADATA)).expect("it is there");
        let Some(mut new) = Host::new(&["--join", &host.place.addr.to_string()]) else { return };
        new.spawn();
        host.args.extend(["--join".into(), new.place.addr.to_string()]);
        assert!(host.refuses_to_start().contains("another cluster's member"), "{}", host.log());
    }
}
