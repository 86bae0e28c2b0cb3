//! Random commands change hashes and JSON documents, and every search is compared with what a reader of the keys finds.

use super::page;
use crate::harness::cluster::Cluster;
use crate::harness::{self, text};
use crate::tags::ask;
use fastrand::Rng;
use shoal_testkit::Server;
use shoal_testkit::resp::Client;

const KEYS: u8 = 24;
const VECTOR: &str = "VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2";

/// A key as plain commands show it.
struct Document {
    key: String,
    tag: Option<String>,
    number: Option<i64>,
    vector: Vec<u8>,
}

/// Several keys share a partition, and the indexes do not cover those that begin with `x`. All have the same length.
fn key(number: u8) -> String {
    format!("{}{{{}}}{number:02}", if number < 3 { 'x' } else { 'd' }, number % 4)
}

fn change(rng: &mut Rng) -> String {
    let (a, b) = (key(rng.u8(..KEYS)), key(rng.u8(..KEYS)));
    let (tag, number, [x, y]) = (rng.char('p'..='r'), rng.i8(-5..5), [(); 2].map(|()| rng.u8(b'a'..b'k')));
    match rng.u8(..26) {
        0..5 => format!("HSET {a} g {tag} n {number} v {}{}", x as char, y as char),
        5..10 => format!(r#"JSON.SET {a} $ '{{"g":"{tag}","n":{number},"v":[{x},{y}]}}'"#),
        10 => format!("HINCRBY {a} n 1"),
        11 => format!("HDEL {a} g v"),
        12 => format!("HPEXPIREAT {a} 1 FIELDS 1 n"),
        13 => format!("JSON.NUMINCRBY {a} $.n 1"),
        14 => format!(r#"JSON.MERGE {a} $ '{{"g":"{tag}","v":null}}'"#),
        15 => format!("JSON.DEL {a} $.g"),
        16 => format!(r#"JSON.MSET {a} $ '{{"n":1}}' {b} $ '{{"g":"p"}}'"#),
        17 => format!("UNLINK {a} {b}"),
        18 => format!("PEXPIREAT {a} 1"),
        19 => format!("SET {a} text TAGS 1 strings"),
        20 => "TAG.DEL ANY strings".into(),
        21 => format!("RENAME {a} {b}"),
        22 => format!("COPY {a} {b} REPLACE"),
        23 => {
            if rng.u8(..4) == 0 {
                "SWAPDB 0 1".into()
            } else {
                format!("MOVE {a} 1")
            }
        }
        24 => format!(
            "EVAL \"redis.call('restore', KEYS[2], 0, redis.call('dump', KEYS[1]), 'replace')\" 2 {a} {b}"
        ),
        // In a cluster, this is undone at the search and runs again.
        _ => format!(
            "EVAL \"redis.call('hincrby', KEYS[1], 'n', 2) redis.call('ft.search', 'hash', '*') -- {}\" 1 {a}",
            rng.u32(..)
        ),
    }
}

fn read(client: &mut Client, key: String, is_json: bool) -> Option<Document> {
    let kind = text(&ask(client, &format!("TYPE {key}")));
    if is_json && kind == "ReJSON-RL" {
        let json: serde_json::Value =
            serde_json::from_str(&text(&ask(client, &format!("JSON.GET {key}")))).expect("JSON");
        let vector = serde_json::from_value(json["v"].clone()).unwrap_or_default();
        return Some(Document {
            key,
            tag: json["g"].as_str().map(String::from),
            number: json["n"].as_i64(),
            vector,
        });
    }
    let fields = (!is_json && kind == "hash").then(|| ask(client, &format!("HMGET {key} g n v")))?;
    let [tag, number, vector] = [0, 1, 2].map(|at| text(&fields.items()[at]));
    Some(Document { key, tag: Some(tag), number: number.parse().ok(), vector: vector.into() })
}

type Test = Box<dyn Fn(&Document) -> bool>;

fn distance(document: &Document) -> Option<i64> {
    document.vector.iter().map(|x| (i64::from(*x) - i64::from(b'e')).pow(2)).reduce(|a, b| a + b)
}

/// A query, and what it means.
fn condition(rng: &mut Rng, depth: u8) -> (String, Test) {
    let (tag, least, radius) = (rng.char('p'..='r').to_string(), rng.i64(-5..5), rng.i64(0..30));
    match rng.u8(..if depth == 0 { 3 } else { 6 }) {
        0 => (format!("@g:{{{tag}}}"), Box::new(move |it| it.tag.as_ref() == Some(&tag))),
        1 => (format!("@n:[({least} +inf]"), Box::new(move |it| it.number > Some(least))),
        2 => (
            format!("@v:[VECTOR_RANGE {radius} $v]"),
            Box::new(move |it| distance(it).is_some_and(|far| far <= radius)),
        ),
        kind => match (kind, condition(rng, depth - 1), condition(rng, depth - 1)) {
            (3, (a, is_a), (b, is_b)) => (format!("({a} {b})"), Box::new(move |it| is_a(it) && is_b(it))),
            (4, (a, is_a), (b, is_b)) => (format!("({a}|{b})"), Box::new(move |it| is_a(it) || is_b(it))),
            (_, (a, is_a), _) => (format!("-{a}"), Box::new(move |it| !is_a(it))),
        },
    }
}

/// Compares a random search with the keys; returns the number of matches.
fn compare(client: &mut Client, rng: &mut Rng) -> usize {
    let (is_json, (mut query, test), is_sorted, offset) =
        (rng.bool(), condition(rng, 2), rng.bool(), rng.usize(..2));
    let mut all =
        Vec::from_iter((3..KEYS).filter_map(|number| read(client, key(number), is_json)).filter(test));
    all.sort_by_key(|it| it.key.clone());
    if rng.bool() {
        query = format!("({query})=>[KNN 3 @v $v]");
        all.retain(|it| distance(it).is_some());
        all.sort_by_key(distance);
        all.truncate(3);
    }
    if is_sorted {
        all.sort_by_key(|it| (it.number.is_none(), it.number, it.key.clone()));
    }
    let (index, order) = (if is_json { "json" } else { "hash" }, if is_sorted { "SORTBY n" } else { "" });
    let line = format!("FT.SEARCH {index} '{query}' {order} LIMIT {offset} 4 DIALECT 2 PARAMS 2 v ee");
    assert_eq!(
        page(client, &line),
        (all.len(), all.iter().skip(offset).take(4).map(|it| it.key.clone()).collect()),
        "{line}"
    );
    all.len()
}

fn create(node: &Server) {
    ask(&mut node.connect(), &format!("FT.CREATE hash PREFIX 1 d SCHEMA g TAG n NUMERIC v {VECTOR}"));
    ask(
        &mut node.connect(),
        &format!("FT.CREATE json ON JSON PREFIX 1 d SCHEMA $.g AS g TAG $.n AS n NUMERIC $.v AS v {VECTOR}"),
    );
}

fn run(nodes: &[Server], seed: u64, rounds: usize) {
    let (mut rng, mut clients, mut matches) =
        (Rng::with_seed(seed), Vec::from_iter(nodes.iter().map(Server::connect)), 0);
    for _ in 0..rounds {
        matches += compare(&mut clients[rng.usize(..nodes.len())], &mut rng);
        let (client, is_transaction) = (&mut clients[rng.usize(..nodes.len())], rng.u8(..4) == 0);
        let (begin, end) = is_transaction.then(|| ("MULTI".to_string(), "EXEC".to_string())).unzip();
        // Some of them meet a key of another type.
        begin
            .into_iter()
            .chain((0..4).map(|_| change(&mut rng)))
            .chain(end)
            .for_each(|line| drop(client.line(&line).expect("a reply")));
    }
    assert!(matches > rounds / 2, "{matches}");
}

#[test]
fn one_node() {
    for (seed, directives) in
        [(1, &[][..]), (2, &["--sharded", "no"]), (3, &["--cache", "c db=0 ttl=1h sliding=yes"])]
    {
        let node = harness::node(directives);
        create(&node);
        run(&[node], seed, 150);
    }
}

/// The indexes that are searched after the failover were kept by replicas until then.
#[test]
fn three_nodes_and_a_failover() {
    let mut cluster = Cluster::start(3);
    create(&cluster.nodes[0]);
    run(&cluster.nodes, 4, 100);
    drop(cluster.nodes.remove(0));
    run(&cluster.nodes, 5, 40);
}
