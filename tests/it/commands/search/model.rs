//! Random commands change hashes and JSON documents, and every search is compared with what a reader of the keys finds.

use super::page;
use crate::harness::asking::ask;
use crate::harness::cluster::Cluster;
use crate::harness::{self, text};
use fastrand::Rng;
use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use std::collections::BTreeMap;

const KEYS: u8 = 24;
const VECTOR: &str = "VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2";

/// With their stems.
const WORDS: [(&str, &str); 6] = [
    ("red", "red"),
    ("sock", "sock"),
    ("socks", "sock"),
    ("run", "run"),
    ("runs", "run"),
    ("running", "run"),
];

/// A key as plain commands show it.
struct Document {
    key: String,
    tag: Option<String>,
    number: Option<i64>,
    vector: Vec<u8>,
    /// The words of its two texts, of which the second has twice the weight.
    texts: [Vec<String>; 2],
    /// In whole degrees, on the equator.
    longitude: Option<i64>,
}

/// Several keys share a partition, and the indexes do not cover those that begin with `x`. All have the same length.
fn key(number: u8) -> String {
    format!("{}{{{}}}{number:02}", if number < 3 { 'x' } else { 'd' }, number % 4)
}

fn change(rng: &mut Rng) -> String {
    let (a, b) = (key(rng.u8(..KEYS)), key(rng.u8(..KEYS)));
    let (tag, number, [x, y]) = (rng.char('p'..='r'), rng.i8(-5..5), [(); 2].map(|()| rng.u8(b'a'..b'k')));
    // A long text gives a column postings.
    let [t, u] = [if rng.u8(..8) == 0 { 400 } else { 5 }, 2].map(|most| {
        Vec::from_iter((0..rng.usize(..=most)).map(|_| WORDS[rng.usize(..WORDS.len())].0)).join(" ")
    });
    let longitude = rng.i8(-3..3);
    match rng.u8(..26) {
        0..5 => format!(
            "HSET {a} g {tag} n {number} v {}{} t '{t}' u '{u}' p {longitude},0",
            x as char, y as char
        ),
        5..10 => format!(
            r#"JSON.SET {a} $ '{{"g":"{tag}","n":{number},"v":[{x},{y}],"t":"{t}","u":"{u}","p":"{longitude},0"}}'"#
        ),
        10 => format!("HINCRBY {a} n 1"),
        11 => format!("HDEL {a} g v t"),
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
    let words = |text: &str| Vec::from_iter(text.split_whitespace().map(String::from));
    let longitude = |text: &str| text.strip_suffix(",0")?.parse().ok();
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
            texts: ["t", "u"].map(|name| words(json[name].as_str().unwrap_or_default())),
            longitude: json["p"].as_str().and_then(longitude),
        });
    }
    let fields = (!is_json && kind == "hash").then(|| ask(client, &format!("HMGET {key} g n v t u p")))?;
    let [tag, number, vector, t, u, p] = [0, 1, 2, 3, 4, 5].map(|at| text(&fields.items()[at]));
    Some(Document {
        key,
        tag: Some(tag).filter(|tag| !tag.is_empty()),
        number: number.parse().ok(),
        vector: vector.into(),
        texts: [words(&t), words(&u)],
        longitude: longitude(&p),
    })
}

type Test = Box<dyn Fn(&Document) -> bool>;

fn distance(document: &Document) -> Option<i64> {
    document.vector.iter().map(|x| (i64::from(*x) - i64::from(b'e')).pow(2)).reduce(|a, b| a + b)
}

/// A query, and what it means.
fn condition(rng: &mut Rng, depth: u8) -> (String, Test) {
    let (tag, least, radius) = (rng.char('p'..='r').to_string(), rng.i64(-5..5), rng.i64(0..30));
    match rng.u8(..if depth == 0 { 4 } else { 7 }) {
        0 => (format!("@g:{{{tag}}}"), Box::new(move |it| it.tag.as_ref() == Some(&tag))),
        1 => (format!("@n:[({least} +inf]"), Box::new(move |it| it.number > Some(least))),
        2 => (
            format!("@v:[VECTOR_RANGE {radius} $v]"),
            Box::new(move |it| distance(it).is_some_and(|far| far <= radius)),
        ),
        3 => (
            format!("@p:[{least} 0 250 km]"),
            Box::new(move |it| it.longitude.is_some_and(|own| own.abs_diff(least) <= 2)),
        ),
        kind => match (kind, condition(rng, depth - 1), condition(rng, depth - 1)) {
            (4, (a, is_a), (b, is_b)) => (format!("({a} {b})"), Box::new(move |it| is_a(it) && is_b(it))),
            (5, (a, is_a), (b, is_b)) => (format!("({a}|{b})"), Box::new(move |it| is_a(it) || is_b(it))),
            (_, (a, is_a), _) => (format!("-{a}"), Box::new(move |it| !is_a(it))),
        },
    }
}

/// Compares a random search with the keys; returns the number of matches.
fn compare(client: &mut Client, rng: &mut Rng) -> usize {
    let (is_json, (mut query, test), is_sorted, offset) =
        (rng.bool(), condition(rng, 2), rng.bool(), rng.usize(..2));
    let index = if is_json { "json" } else { "hash" };
    let mut all = Vec::from_iter((3..KEYS).filter_map(|number| read(client, key(number), is_json)));
    compare_scores(client, rng, index, &all);
    all.retain(test);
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
    compare_groups(client, &format!("FT.AGGREGATE {index} '{query}' DIALECT 2 PARAMS 2 v ee"), &all);
    let order = if is_sorted { "SORTBY n" } else { "" };
    let line = format!("FT.SEARCH {index} '{query}' {order} LIMIT {offset} 4 DIALECT 2 PARAMS 2 v ee");
    assert_eq!(
        page(client, &line),
        (all.len(), all.iter().skip(offset).take(4).map(|it| it.key.clone()).collect()),
        "{line}"
    );
    all.len()
}

/// What BM25 gives each document for a term. `is_term` says which words count as that, and the second text has this `weight`.
fn bm25(all: &[Document], weight: usize, is_term: impl Fn(&str) -> bool) -> Vec<f64> {
    let length = |it: &Document| (it.texts[0].len() + 2 * it.texts[1].len()) as f64;
    let frequency = |it: &Document| {
        let [first, second] =
            it.texts.each_ref().map(|text| text.iter().filter(|word| is_term(word)).count());
        (first + weight * second) as f64
    };
    let mean = all.iter().map(length).sum::<f64>().max(1.0) / all.len() as f64;
    let having = all.iter().filter(|it| frequency(it) > 0.0).count() as f64;
    let rarity = (1.0 + (all.len() as f64 - having + 0.5) / (having + 0.5)).ln();
    all.iter()
        .map(|it| rarity * frequency(it) * 2.2 / (frequency(it) + 1.2 * (0.25 + 0.75 * length(it) / mean)))
        .collect()
}

/// Compares the scores for two random words with the formula.
fn compare_scores(client: &mut Client, rng: &mut Rng, index: &str, all: &[Document]) {
    let asked = [(); 2].map(|()| WORDS[rng.usize(..WORDS.len())]);
    let mut parts = Vec::new();
    for (word, stem) in asked {
        parts.push(bm25(all, 2, |own| own == word));
        parts.push(bm25(all, 1, |own| own != stem && WORDS.contains(&(own, stem))));
        parts.push(bm25(all, 2, |own| own == stem && stem != word));
    }
    let sums = all.iter().enumerate().map(|(nth, it)| (&it.key, parts.iter().map(|part| part[nth]).sum()));
    let expected = BTreeMap::<_, f64>::from_iter(sums.filter(|(_, sum)| *sum > 0.0));
    let line = format!("FT.SEARCH {index} {}|{} WITHSCORES NOCONTENT LIMIT 0 99", asked[0].0, asked[1].0);
    let reply = ask(client, &line);
    let found = Vec::<(String, f64)>::from_iter(
        reply.items()[1..].chunks(2).map(|hit| (text(&hit[0]), text(&hit[1]).parse().expect("a score"))),
    );
    let is_right = found.len() == expected.len()
        && found.iter().all(|(key, score)| (score - expected[key]).abs() < 1e-9);
    assert!(
        is_right && found.is_sorted_by_key(|(key, score)| (-score, key)),
        "{line}: {found:?}, not {expected:?}"
    );
}

/// Compares the groups of an aggregation with `all` documents that its query matches.
fn compare_groups(client: &mut Client, start: &str, all: &[Document]) {
    let mut groups = BTreeMap::<_, Vec<i64>>::new();
    for (tag, number) in all.iter().filter_map(|it| it.tag.as_ref().zip(it.number)) {
        groups.entry(tag).or_default().push(number);
    }
    let expected = groups.iter().rev().take(2).map(|(tag, numbers)| {
        let (sum, least) = (numbers.iter().sum::<i64>(), numbers.iter().min().expect("one"));
        format!(r#" ["g" "{tag}" "count" "{}" "sum" "{sum}" "least" "{least}"]"#, numbers.len())
    });
    let line = format!(
        "{start} FILTER 'exists(@g) && exists(@n)' GROUPBY 1 @g REDUCE COUNT 0 AS count REDUCE SUM 1 n AS sum \
         REDUCE MIN 1 n AS least SORTBY 2 @g DESC MAX 2"
    );
    assert_eq!(
        ask(client, &line).to_string(),
        format!("[:{}{}]", groups.len(), String::from_iter(expected)),
        "{line}"
    );
}

fn create(node: &Server) {
    ask(
        &mut node.connect(),
        &format!("FT.CREATE hash PREFIX 1 d SCHEMA g TAG n NUMERIC v {VECTOR} t TEXT u TEXT WEIGHT 2 p GEO"),
    );
    ask(
        &mut node.connect(),
        &format!(
            "FT.CREATE json ON JSON PREFIX 1 d SCHEMA $.g AS g TAG $.n AS n NUMERIC $.v AS v {VECTOR} \
             $.t AS t TEXT $.u AS u TEXT WEIGHT 2 $.p AS p GEO"
        ),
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

mod long {
    use super::*;

    /// The indexes that are searched after the failover were kept by replicas until then.
    #[test]
    fn three_nodes_and_a_failover() {
        let mut cluster = Cluster::start(3);
        create(&cluster.nodes[0]);
        run(&cluster.nodes, 4, 100);
        drop(cluster.nodes.remove(0));
        run(&cluster.nodes, 5, 40);
    }
}
