//! The definitions of search indexes travel with the data.
//!
//! Redis 8.8 has written the samples `redis-8.8-indexes.*`. The snapshot has [`SAVED`], and indexes that need what Shoal
//! lacks. The log that followed it alters, drops and adds some, and ends with the alias `end`.

use super::faults::{following, following_port, full_sync, scripted};
use super::*;
use crate::commands::modules::expect;
use crate::harness::disk::Host;
use crate::harness::leases::LONG_LEASE;
use shoal_testkit::resp::encode;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;

const SNAPSHOT: &[u8] = include_bytes!("../../samples/redis-8.8-indexes.rdb");
const LOG: &[u8] = include_bytes!("../../samples/redis-8.8-indexes.aof");

const SAVED: &[&str] = &[
    "FT.CREATE people PREFIX 2 p: q: STOPWORDS 2 x y NOFREQS SCHEMA name TEXT NOSTEM SORTABLE \
     bio AS about TEXT WITHSUFFIXTRIE INDEXEMPTY SORTABLE UNF team TAG SEPARATOR 1 CASESENSITIVE INDEXMISSING \
     age NUMERIC SORTABLE NOINDEX",
    "FT.CREATE docs ON JSON PREFIX 1 d: SCHEMA $.t[*] AS t TAG $.v AS v VECTOR HNSW 8 TYPE FLOAT64 DIM 2 DISTANCE_METRIC IP M 11 \
     $.w AS w VECTOR FLAT 6 TYPE FLOAT16 DIM 3 DISTANCE_METRIC COSINE",
    "FT.CREATE old PREFIX 1 o: SCHEMA t TAG",
    "FT.ALIASADD staff people",
    "HSET p:1 name Ann team A1B age 30 city Oslo",
    "HSET o:1 t a",
    r#"JSON.SET d:1 $ {"t":["a","b"],"v":[1,2]}"#,
];
/// The others that Shoal keeps. The last one had an option which it lacks.
const OF_TEXTS: &[&str] = &[
    "FT.CREATE german LANGUAGE german SCHEMA t TEXT",
    "FT.CREATE ranked SCHEMA t TEXT WEIGHT 2",
    "FT.CREATE sounds SCHEMA t TEXT",
];
const LEFT_OUT: &[&str] = &[
    "\"places\" is left out: GEOSHAPE",
    "\"adults\" is left out: FILTER",
    "\"sounds\" is kept without PHONETIC",
    "the synonyms of the index \"people\"",
];
const NONE: &str = "-SEARCH_INDEX_NOT_FOUND";

fn run(server: &Server, lines: &[&str]) {
    let mut client = server.connect();
    for line in lines {
        let reply = client.call(&Vec::from_iter(line.split(' '))).expect("a reply").to_string();
        assert!(!reply.starts_with('-'), "{line}: {reply}");
    }
}

fn loaded(name: &str, contents: &[u8]) -> Option<Host> {
    let mut host = Host::new(&["--appendonly", if name.ends_with(".aof") { "yes" } else { "no" }])?;
    std::fs::write(host.dir.join(name), contents).expect("room for the file");
    host.start();
    Some(host)
}

/// Restores a file, which must give this exit `code`, and returns what the tool has said.
fn restore(file: &Path, target: &Server, code: i32) -> String {
    let output = harness::command()
        .arg("restore")
        .arg(file)
        .arg(target.resp_addr().to_string())
        .output()
        .expect("it runs");
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into()
}

fn await_log(node: &Server, parts: &[&str]) {
    parts.iter().for_each(|part| await_that(node, part, || log(node).contains(part)));
}

fn await_index(node: &Server, name: &str) {
    await_that(node, name, || ask_node(node, &format!("FT.INFO {name}")).starts_with('['));
}

#[test]
fn a_snapshot_of_redis_gives_the_indexes_that_shoal_can_serve() {
    let Some(host) = loaded("dump.rdb", SNAPSHOT) else { return };
    let (made, target) = (harness::node(&[]), harness::node(&[]));
    run(&made, &[SAVED, OF_TEXTS].concat());
    let said = restore(&host.dir.join("dump.rdb"), &target, 1);
    for warning in LEFT_OUT {
        assert!(said.contains(warning), "{said}");
        await_that(host.server(), warning, || host.log().contains(warning));
    }
    for node in [host.server(), &target] {
        assert_same(&made, node);
        expect(&mut node.connect(), &[("FT.SEARCH staff @team:{B}", "[:1 \"p:1\""), ("FT.INFO map", NONE)]);
    }

    run(&target, &["FT.DROPINDEX docs", "FT.ALTER old SCHEMA ADD n NUMERIC"]);
    let (code, said) = compare(&[&made.resp_addr().to_string(), &target.resp_addr().to_string()]);
    let lines = "db 0 index \"docs\": missing in the target\ndb 0 index \"old\": the definition differs\n";
    assert!(code == Some(1) && said.contains(lines), "{said}");
}

#[test]
fn the_log_and_the_stream_of_redis_change_indexes() {
    let Some(mut host) = loaded("appendonly.aof", &[SNAPSHOT, LOG].concat()) else { return };
    let importer = following(full_sync(SNAPSHOT, LOG), &[]);
    await_index(&importer, "end");
    await_log(&importer, &[LEFT_OUT, &["FT.DICTADD is left out"]].concat());
    // From now on it has a log of its own.
    host.stop();
    host.start();
    for node in [host.server(), &importer] {
        let answers = [
            ("FT._LIST", "[+docs +german +late +people +ranked +shops +sounds]"),
            ("FT.SEARCH staff @city:{oslo}", "[:1 \"p:1\""),
            ("FT.SEARCH current @t:{b}", "[:1 \"d:1\""),
            ("FT.SEARCH end *", "[:1 \"l:1\""),
            ("FT.INFO former", NONE),
            ("FT.INFO spare", NONE),
            ("EXISTS o:1", ":0"),
        ];
        expect(&mut node.connect(), &answers);
    }
}

#[test]
fn redis_drops_its_indexes_with_any_database() {
    let lines = ["SELECT 1", "FLUSHDB", "SELECT 0", "FT._CREATEIFNX end SCHEMA t TAG"];
    let stream = lines.map(|line| encode(&Vec::from_iter(line.split(' ')))).concat();
    let Some(host) = loaded("appendonly.aof", &[SNAPSHOT, &stream].concat()) else { return };
    for node in [host.server(), &following(full_sync(SNAPSHOT, &stream), &[])] {
        await_index(node, "end");
        expect(&mut node.connect(), &[("FT._LIST", "[+end]"), ("DBSIZE", ":3")]);
    }
}

/// All documents of such an index can be found, so there is no reason to leave it out.
#[test]
fn an_index_is_kept_without_the_options_that_leave_its_documents_as_they_are() {
    let lines = [
        "FT.CREATE i PREFIX 2 language skipinitialscan LANGUAGE irish LANGUAGE_FIELD l SCORE 0.5 SCORE_FIELD s \
         PAYLOAD_FIELD schema TEMPORARY 90 SKIPINITIALSCAN SCHEMA t TEXT weight NUMERIC language TAG phonetic TEXT",
        "FT.ALTER i SCHEMA ADD title TEXT WEIGHT 5.0 PHONETIC dm:fr SORTABLE",
        "HSET language:1 weight 3 language fr phonetic pe title mer",
        "FT.ALIASADD end i",
    ];
    let stream = lines.map(|line| encode(&Vec::from_iter(line.split(' ')))).concat();
    let node = following(full_sync(SNAPSHOT, &stream), &[]);
    await_index(&node, "end");
    expect(
        &mut node.connect(),
        &[("FT.SEARCH i '@weight:[3 3] @language:{fr} @phonetic:pe @title:mer'", "[:1 ")],
    );
    let of_index =
        "without LANGUAGE, LANGUAGE_FIELD, PAYLOAD_FIELD, SCORE_FIELD, SKIPINITIALSCAN, TEMPORARY,";
    await_log(&node, &[of_index, "\"i\" is kept without PHONETIC,"]);
}

#[test]
fn indexes_of_an_unknown_version_are_asked_for_or_left_out_with_a_warning() {
    let mut file = [&SNAPSHOT[..SNAPSHOT.len() - 8], &[0; 8]].concat();
    let id = file.windows(3).position(|bytes| bytes == b"\xb1\xd0\x1a").expect("the id of the module type");
    file[id + 2] -= 2;
    let Some(host) = loaded("dump.rdb", &file) else { return };
    let (target, warning) = (harness::node(&[]), "only those of Redis 8.8 can be read");
    await_that(host.server(), "the warning", || host.log().contains(warning));
    assert!(restore(&host.dir.join("dump.rdb"), &target, 0).contains(warning));
    assert_eq!([host.server(), &target].map(|node| ask_node(node, "DBSIZE")), [":3"; 2]);

    let importer = following(full_sync(&file, LOG), &[]);
    await_index(&importer, "end");
    await_log(&importer, &["search indexes are left out, as they cannot be read"]);

    let info = "*4 +index_definition *8 +key_type +HASH +prefixes *1 +p: +default_language +irish +default_score +1 \
                +attributes *1 *8 +identifier +name +attribute +name +type +TEXT +WEIGHT +2 ";
    let port = scripted(vec![
        ("PSYNC", full_sync(&file, b"")),
        ("FT._LIST", encode(&["people"])),
        ("FT.INFO", info.replace(' ', "\r\n").into()),
        ("DBSIZE", b":0\r\n".into()),
        ("SCAN", b"*2\r\n$1\r\n0\r\n*0\r\n".into()),
    ]);
    let importer = following_port(port, &[]);
    await_that(&importer, "the document", || ask_node(&importer, "FT.SEARCH people ann").starts_with("[:1 "));
    run(&target, &["FLUSHALL", "FT.CREATE people PREFIX 1 p: SCHEMA name TEXT WEIGHT 2"]);
    let (code, said) =
        compare(&[&format!("redis://127.0.0.1:{port}/0"), &format!("redis://{}/0", target.resp_addr())]);
    assert!(code == Some(0) && said.contains("the same but for LANGUAGE"), "{said}");
}

#[test]
fn a_source_without_psync_is_asked_for_its_indexes() {
    // Without INFO and REPLCONF, the source is not recognised as Shoal.
    let hidden = ["psync", "replconf", "info"].map(|name| ["--rename-command", name, ""]);
    let (source, node) = (harness::node(hidden.as_flattened()), harness::node(&[]));
    run(&source, SAVED);
    follow(&node, &source);
    await_info(&node, "shoal_import_state", "following");
    run(&source, &["FT.DROPINDEX old", "FT.CREATE late SCHEMA n NUMERIC"]);
    await_index(&node, "late");
    run(&source, &["FT.ALTER people SCHEMA ADD city TAG"]);
    cut_over(&node);
    assert_same(&source, &node);
    // The comparison relies on the same reader as the import.
    let shown = |server, name| {
        ask_node(server, name).split("num_docs").next().map(|head| head.replace("+NOFREQS", ""))
    };
    for request in ["FT.INFO people", "FT.INFO docs"] {
        assert_eq!(shown(&source, request), shown(&node, request));
    }
    await_log(&node, &["their aliases are left out"]);
}

#[test]
fn a_snapshot_with_indexes_that_are_left_out_outlasts_the_next_save() {
    let Some(mut host) = loaded("dump.rdb", SNAPSHOT) else { return };
    for _ in 0..2 {
        run(host.server(), &["SAVE"]);
        host.kill();
        host.start();
    }
    assert_eq!(std::fs::read(host.dir.join("dump.rdb.original")).expect("it is kept"), SNAPSHOT);
    assert!(!host.dir.join("dump.rdb.original.1").exists(), "its own snapshot is understood");
}

#[test]
fn a_restore_adds_the_indexes_whose_names_are_free() {
    let Some(host) = loaded("dump.rdb", SNAPSHOT) else { return };
    run(
        host.server(),
        &["SELECT 3", "FT.CREATE third SCHEMA t TAG", "FT.ALIASADD a third", "HSET k t x", "SAVE"],
    );
    let target = harness::node(&[]);
    run(&target, &["FT.CREATE people SCHEMA city TAG"]);
    let said = restore(&host.dir.join("dump.rdb"), &target, 0);
    assert!(said.contains("the index \"people\" of database 0 is kept as the target has it"), "{said}");
    let answers = [
        ("FT._LIST", "[+docs +german +old +people +ranked +sounds]"),
        ("FT.SEARCH staff @city:{oslo}", "[:1 "),
        ("SELECT 3", "+OK"),
        ("FT.SEARCH a *", "[:1 "),
    ];
    expect(&mut target.connect(), &answers);
}

#[test]
fn a_standby_has_the_indexes_of_its_source_after_each_kind_of_flush() {
    let (site, standby) = (Cluster::start_with(2, &[LONG_LEASE]), Cluster::start_with(2, &[LONG_LEASE]));
    let (writer, reader) = (&site.nodes[1], &standby.nodes[1]);
    run(writer, SAVED);
    run(writer, &["CACHE SET pages db=3", "SELECT 3", "FT.CREATE third SCHEMA t TAG", "HSET gone t x"]);
    run(reader, &["FT.CREATE own SCHEMA t TAG"]);
    follow(&standby.nodes[0], &site.nodes[0]);
    await_info(reader, "shoal_import_state", "following");
    expect(&mut reader.connect(), &[("FT._LIST", "[+docs +old +people]"), ("FT.SEARCH staff ann", "[:1 ")]);
    expect(&mut reader.connect(), &[("FT.DROPINDEX old", "-READONLY")]);

    run(writer, &["FT.ALTER people SCHEMA ADD city TAG", "FT.ALIASADD altered people"]);
    await_that(reader, "the new field", || {
        ask_node(reader, "FT.SEARCH altered @city:{oslo}").starts_with("[:1 ")
    });
    run(
        writer,
        &["FLUSHDB", SAVED[2], "HSET o:2 t a", "FT.CREATE brief PREFIX 1 b SCHEMA t TAG", "HSET b t x"],
    );
    run(writer, &["FT.DROPINDEX brief DD", "CACHE FLUSH pages", "SELECT 3", "HSET k t x"]);
    cut_over(reader);
    assert_same(writer, reader);
    let answers = [
        ("FT._LIST", "[+old]"),
        ("FT.INFO staff", NONE),
        ("SELECT 3", "+OK"),
        ("FT.SEARCH third *", "[:1 \"k\""),
    ];
    expect(&mut reader.connect(), &answers);
}

/// Has `node` feed a follower. The result gives the words of the stream up to the one that it is given.
fn feed_of(node: &Server) -> impl FnMut(&str) -> String + use<> {
    let mut socket = TcpStream::connect(node.resp_addr()).expect("a connection");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout");
    socket.write_all(b"PSYNC ? -1\r\n").expect("it is sent");
    let mut input = BufReader::new(socket);
    let bytes = (&mut input).lines().find_map(|line| line.expect("a line").strip_prefix('$')?.parse().ok());
    input.read_exact(&mut vec![0; bytes.expect("a snapshot")]).expect("all of it");
    input.get_mut().write_all(&encode(&["REPLCONF", "ACK", "0"])).expect("it is sent");
    move |last| {
        let lines = (&mut input).lines().map(|line| line.expect("a line")).take_while(|line| line != last);
        Vec::from_iter(lines.filter(|line| !line.starts_with(['*', '$']) && line != "PING")).join(" ")
    }
}

#[test]
fn a_redis_with_modules_is_sent_the_indexes_of_database_0_again_after_a_flush() {
    let node = harness::node(&["--repl-modules", "yes", "--repl-ping-replica-period", "3600"]);
    run(&node, &["FT.CREATE i SCHEMA t TAG", "SELECT 3", "FT.CREATE third SCHEMA t TAG", "SET k v"]);
    let mut until = feed_of(&node);
    assert_eq!(until("TAG"), "SELECT 0 FT.CREATE i SCHEMA t");
    await_log(&node, &["is not sent FT.CREATE \"third\" of database 3"]);
    run(&node, &["SELECT 3", "FLUSHDB"]);
    assert_eq!(until("TAG"), "SELECT 3 FLUSHDB ASYNC SELECT 0 FT.CREATE i SCHEMA t");

    run(&node, &["CONFIG SET repl-modules no"]);
    let mut until = feed_of(&node);
    await_log(&node, &["is not sent FT.CREATE \"i\" of database 0"]);
    run(&node, &["SET k end"]);
    assert_eq!(until("end"), "SELECT 0 SET k");
}
