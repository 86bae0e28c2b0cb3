//! JSON documents and Bloom filters from and to other servers.
//!
//! Redis 8.8 with its modules has written the samples `redis-8.8-modules*`: a snapshot, the log that followed it, the snapshot
//! after that, and a rewritten log of its filters alone.

use super::faults::{following, following_port, full_sync, scripted};
use super::*;
use crate::commands::modules::{expect, fill};
use crate::harness::cluster::key_at;
use crate::harness::disk::Host;
use crate::harness::leases::LONG_LEASE;
use shoal_testkit::resp::encode;

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/samples/redis-8.8-modules");

fn sample(ending: &str) -> Vec<u8> {
    std::fs::read(format!("{SAMPLE}{ending}")).expect("the sample is there")
}

/// A node that has loaded a file of this `name`.
fn loaded(name: &str, contents: &[u8]) -> Option<Host> {
    let mut host = Host::new(&["--appendonly", if name.ends_with(".aof") { "yes" } else { "no" }])?;
    std::fs::write(host.dir.join(name), contents).expect("room for the file");
    host.start();
    assert!(
        !["left out", "passed over"].iter().any(|warning| host.log().contains(warning)),
        "{}",
        host.log()
    );
    Some(host)
}

#[test]
fn the_snapshots_logs_and_stream_of_redis_8_give_what_it_had() {
    let Some(end) = loaded("dump.rdb", &sample("-end.rdb")) else { return };
    let of_filters = [
        ("BF.MEXISTS growing 0 299 late other", "[:1 :1 :1 :0]"),
        ("BF.MEXISTS old a b late other", "[:1 :1 :1 :0]"),
        ("BF.ADD fixed other", "-ERR non scaling filter is full"),
        ("PEXPIRETIME sparse", ":4102444800000"),
    ];
    expect(&mut end.server().connect(), &of_filters);
    assert_eq!(
        read(end.server(), "JSON.GET doc"),
        r#"{"n":2.5,"ints":[1,2,300,4],"s":"é\n!","o":{"b":false,"c":1}}"#
    );
    let rewritten = loaded("appendonly.aof", &sample("-rewritten.aof")).expect("as before");
    expect(&mut rewritten.server().connect(), &of_filters);

    let logged = loaded("appendonly.aof", &[sample(".rdb"), sample(".aof")].concat()).expect("as before");
    assert_same(end.server(), logged.server());

    let importer = following(full_sync(&sample(".rdb"), &sample(".aof")), &[]);
    await_that(&importer, "the last command", || ask_node(&importer, "EXISTS end") == ":1");
    assert_same(end.server(), &importer);

    let target = harness::node(&[]);
    let restore = harness::command()
        .args(["restore", &format!("{SAMPLE}-end.rdb"), &target.resp_addr().to_string()])
        .output();
    assert!(restore.expect("it runs").status.success());
    assert_same(end.server(), &target);
    expect(&mut target.connect(), &[("JSON.NUMINCRBY doc .n 1e-9", "\""), ("BF.ADD sparse other", ":1")]);
    let (_, said) = compare(&[&end.server().resp_addr().to_string(), &target.resp_addr().to_string()]);
    assert!(
        said.contains("the JSON document differs") && said.contains("the Bloom filter differs"),
        "{said}"
    );
}

/// BF.ADD would make a filter that denies the items which Valkey's has.
#[test]
fn the_filters_of_valkey_are_refused_or_left_out_with_their_later_items() {
    let snapshot = b"REDIS0011\xfa\x0avalkey-ver\x059.1.0\xff\0\0\0\0\0\0\0\0";
    let stream = ["BF.INSERT f CAPACITY 100 TIGHTENING 0.5 SEED s ITEMS a", "BF.ADD f b", "JSON.SET end . 1"];
    let answer = full_sync(snapshot, &stream.map(|line| encode(&Vec::from_iter(line.split(' ')))).concat());
    await_info(&following(answer.clone(), &[]), "shoal_import_error", "module type bloomfltr");
    let node = following(answer, &["--skip-unknown-types", "yes"]);
    await_that(&node, "the last command", || ask_node(&node, "EXISTS end") == ":1");
    assert_eq!([ask_node(&node, "DBSIZE"), info(&node, "shoal_skipped_types")], [":1", "bloomfltr=1"]);
}

/// With the importer's `bf-*` values, the filters that the stream makes would have other bits than at the source.
#[test]
fn new_filters_get_the_directives_of_the_source_or_are_copied() {
    let lines = [
        "BF.ADD a 1",
        "BF.MADD b 1 2 3 4 5",
        "BF.INSERT c CAPACITY 2 ITEMS 1 2 3",
        "BF.RESERVE d 0.1 9",
        "BF.RESERVE e 0.1 9 EXPANSION 7",
        "BF.RESERVE f 0.1 9 NONSCALING",
    ];
    let sync = |lines: &[&str]| {
        let stream = Vec::from_iter(lines.iter().flat_map(|line| encode(&Vec::from_iter(line.split(' ')))));
        (full_sync(b"REDIS0011\xff\0\0\0\0\0\0\0\0", &stream), stream.len())
    };
    let (model, mut answers) = (harness::node(&[]), vec![("PSYNC", sync(&lines).0)]);
    for (name, value) in [("bf-initial-size", "3"), ("bf-error-rate", "0.0001"), ("bf-expansion-factor", "5")]
    {
        assert_eq!(ask_node(&model, &format!("CONFIG SET {name} {value}")), "+OK");
        answers.push((name, encode(&[name, value])));
    }
    lines.iter().for_each(|line| assert!(!ask_node(&model, line).starts_with('-')));
    let node = following_port(scripted(answers), &[]);
    await_that(&node, "all filters", || ask_node(&node, "DBSIZE") == ":6");
    assert_same(&model, &node);

    let (answer, offset) = sync(&lines[..1]);
    let dump = model.connect().line("DUMP a").expect("a reply");
    let info = format!("master_replid:{}\r\nmaster_repl_offset:{offset}", "a".repeat(40));
    let bulk = |bytes: &[u8]| [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat();
    let copy =
        [&b"*3\r\n"[..], &bulk(dump.text().expect("a dump")), b":-1\r\n", &bulk(info.as_bytes())].concat();
    let answers = vec![("PSYNC", answer), ("CONFIG", b"-NOPERM\r\n".into()), ("EXEC", copy)];
    let node = following_port(scripted(answers), &[]);
    await_that(&node, "the copy", || ask_node(&node, "DUMP a") == ask_node(&model, "DUMP a"));
}

/// No key event tells of an item.
#[test]
fn a_source_without_psync_is_asked_for_new_items() {
    // Without INFO and REPLCONF, the source is not recognised as Shoal.
    let hidden = ["psync", "replconf", "info"].map(|name| ["--rename-command", name, ""]);
    let (source, node) = (harness::node(hidden.as_flattened()), harness::node(&[]));
    ask_node(&source, "BF.ADD early first");
    follow(&node, &source);
    await_info(&node, "shoal_import_state", "following");
    assert_eq!(info(&node, "shoal_import_method"), "scan");
    for item in ["early second", "late first", "late second"] {
        ask_node(&source, &format!("BF.ADD {item}"));
        await_that(&node, item, || ask_node(&node, &format!("BF.EXISTS {item}")) == ":1");
    }
    ask_node(&source, "BF.ADD early last");
    cut_over(&node);
    assert_eq!(ask_node(&node, "DUMP early"), ask_node(&source, "DUMP early"));
}

/// The nodes send the parts of their large values in turn, which must not be mixed.
#[test]
fn a_standby_gets_the_large_values_of_all_nodes_and_a_redis_without_modules_gets_none() {
    let Some(redis) = source("redis-server", &[]) else { return };
    let (cluster, standby) =
        (Cluster::start_with(2, &[LONG_LEASE, "--repl-modules", "no"]), harness::node(&[]));
    let node = &cluster.nodes[0];
    for own in &cluster.nodes {
        fill(&mut node.connect(), &key_at(own, "doc"), &key_at(own, "filter"));
    }
    ask_node(node, "MSET {a}plain 1 {a}replaced 1");
    for follower in [&standby, &redis] {
        follow(follower, node);
        await_info(follower, "master_link_status", "up");
    }
    expect(
        &mut node.connect(),
        &[
            ("JSON.SET {a}doc $ 1", "+OK"),
            ("RENAME {a}doc {a}replaced", "+OK"),
            ("BF.ADD new a", ":1"),
            ("SET {a}end 1", "+OK"),
        ],
    );
    await_that(&redis, "the last write", || ask_node(&redis, "EXISTS {a}end") == ":1");
    await_that(&standby, "all writes", || ask_node(&standby, "EXISTS {a}end new") == ":2");
    assert_same(node, &standby);
    assert_eq!([ask_node(&redis, "DBSIZE"), info(&redis, "unexpected_error_replies")], [":2", "0"]);
    assert!(log(node).contains("gets no JSON documents and Bloom filters"), "{}", log(node));
}
