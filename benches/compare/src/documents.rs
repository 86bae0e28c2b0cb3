//! The targets for JSON documents, Bloom filters and search.

use std::sync::LazyLock;
use std::time::Instant;

use fastrand::Rng;
use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use crate::contender::{self, Contender, Kind, MODULES_VARIABLE, SERVER_CORE};
use crate::cost::{Figures, median};
use crate::targets::Row;
use crate::workload::{Op, Protocol, RESP, Workload};
use crate::{Failure, Options, memory};

/// An order of 1 KB, with short strings, numbers and nested objects.
pub static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    let item = |n| {
        format!(
            r#"{{"sku":"sku-{n:05}","title":"Article number {n}","count":{n},"price":{n}9.95,"gift":false}}"#
        )
    };
    let items = (1..=9).map(item).collect::<Vec<_>>().join(",");
    let head = format!(
        r#"{{"id":"{OWN}","customer":{{"name":"Customer {OWN}","email":"{OWN}@example.org"}},"tags":["web","paid"],"items":[{items}],"note":"{OWN}"#
    );
    format!("{head:x<1022}\"}}")
});
/// Stands for the number of the key, so that no two documents are the same.
pub const OWN: &str = "########";

const SET: &str = "JSON.SET @key $ @document";
const DOCUMENTS: Workload = Workload { value: 1024, keys: 10_000, fill: &[(1, SET)], ..RESP };
/// The rows that compare CPU time.
pub const COSTS: [Workload; 5] = [
    Workload { name: "documents, JSON.GET 1 KB : Redis", op: Op::Line("JSON.GET @key"), ..DOCUMENTS },
    Workload {
        name: "documents, JSON.GET 1 KB x16 : Redis",
        op: Op::Line("JSON.GET @key"),
        pipeline: 16,
        ..DOCUMENTS
    },
    Workload { name: "documents, JSON.SET 1 KB : Redis", op: Op::Line(SET), ..DOCUMENTS },
    Workload { name: "documents, JSON.SET 1 KB x16 : Redis", op: Op::Line(SET), pipeline: 16, ..DOCUMENTS },
    Workload {
        name: "documents, BF.ADD x16 : Redis",
        op: Op::Line("BF.ADD @key @any10000000"),
        pipeline: 16,
        keys: 100,
        fill: &[(1, "BF.RESERVE @key 0.01 100000")],
        ..RESP
    },
];
const MEMORY: &str = "documents, memory for those of 1 KB : Redis";
const NEAREST: [&str; 2] =
    ["search, nearest 10 vectors : 15 ms", "search, longest wait of another client meanwhile : 2 ms"];
const BY_TAG: [&str; 2] =
    ["search, by tag, ten times the keys : before", "search, by tag, ten times the matches : before"];

const DIMENSIONS: usize = 384;
const NEAREST_BOUND_MS: f64 = 15.0;
const WAIT_BOUND_MS: f64 = 2.0;
/// More keys only cost misses in the processor's caches. A scan would take ten times as long.
const KEYS_BOUND: f64 = 1.5;
const QUERIES_PER_ROUND: usize = 20;

/// Measures the selected rows.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let mut rows = Vec::new();
    let costs = Vec::from_iter(COSTS.iter().filter(|workload| options.names(workload.name)));
    if std::env::var_os(MODULES_VARIABLE).is_some() {
        for workload in costs {
            rows.push(cost(workload, options)?);
        }
        rows.extend(options.names(MEMORY).then(|| resident(options)).transpose()?);
    } else if !costs.is_empty() || options.names(MEMORY) {
        eprintln!(
            "documents are not measured: {MODULES_VARIABLE} does not name the folder of Redis's modules"
        );
    }
    if NEAREST.iter().any(|name| options.names(name)) {
        rows.extend(nearest(options)?);
    }
    if BY_TAG.iter().any(|name| options.names(name)) {
        rows.extend(by_tag(options)?);
    }
    Ok(rows)
}

fn row(name: &str, figure: f64, bound: f64, detail: String) -> Row {
    Row { name: name.into(), figure, bound: Some(bound), detail }
}

fn cost(workload: &Workload, options: &Options) -> Result<Row, Failure> {
    let kinds @ [redis, shoal] = [Kind::RedisWithModules, Kind::Shoal(options.workers)];
    let figures = Figures::take(workload, &kinds, options.is_apart(), options)?;
    let detail = kinds.map(|kind| format!("{} {} us", kind.name(), figures.cell(kind))).join(", ");
    Ok(row(workload.name, figures.ratio(shoal, redis).ok_or("nothing was measured")?, 1.0, detail))
}

fn resident(options: &Options) -> Result<Row, Failure> {
    let count = if options.quick { 20_000 } else { 1_000_000 };
    let bytes = |kind| {
        Ok::<_, Failure>(
            memory::per_item(kind, Op::Line(SET), count, options)?.ok_or("nothing was measured")?,
        )
    };
    let (redis, shoal) = (bytes(Kind::RedisWithModules)?, bytes(Kind::Shoal(0))?);
    Ok(row(
        MEMORY,
        shoal / redis,
        1.0,
        format!("redis 8 {redis:.0} B, shoal {shoal:.0} B for each of {count}"),
    ))
}

fn nearest(options: &Options) -> Result<[Row; 2], Failure> {
    let (count, mut rng) = (if options.quick { 2000 } else { 100_000 }, Rng::with_seed(1));
    let mut vector = || Vec::from_iter((0..DIMENSIONS).flat_map(|_| (rng.f32() - 0.5).to_le_bytes()));
    let field = format!("VECTOR FLAT 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC COSINE");
    let (node, mut client) = indexed(&field, (0..count).map(|_| vector()), options)?;
    let (target, mut other) = (vector(), Client::connect(node.addr(Protocol::Resp))?);
    let words =
        ["*=>[KNN 10 @f $v AS d]", "SORTBY", "d", "RETURN", "1", "d", "DIALECT", "2", "PARAMS", "2", "v"];
    let query = [&words.map(str::as_bytes)[..], &[&target]].concat();
    let _awake = contender::stay_awake();
    let (mut times_ms, mut waits_ms) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        times_ms.push(query_ms(&mut client, &query, 10)?);
        waits_ms.push(longest_wait_ms(&mut other, || query_ms(&mut client, &query, 10))?);
    }
    let worst_ms = waits_ms.iter().copied().fold(0.0, f64::max);
    let [time_ms, wait_ms] = [times_ms, waits_ms].map(|all| median(all).unwrap_or(f64::NAN));
    Ok([
        row(
            NEAREST[0],
            time_ms / NEAREST_BOUND_MS,
            1.0,
            format!("{time_ms:.1} ms for {count} of {DIMENSIONS} floats"),
        ),
        row(
            NEAREST[1],
            wait_ms / WAIT_BOUND_MS,
            1.0,
            format!("{wait_ms:.2} ms in the median round, {worst_ms:.2} ms in the worst"),
        ),
    ])
}

/// The longest time that a write of `client` takes during the `work`.
fn longest_wait_ms(
    client: &mut Client,
    work: impl FnOnce() -> std::io::Result<f64> + Send,
) -> Result<f64, Failure> {
    std::thread::scope(|scope| {
        let (work, mut longest_ms) = (scope.spawn(work), 0.0_f64);
        for n in (0..1000).cycle().take_while(|_| !work.is_finished()) {
            let sent = Instant::now();
            client.call(&["SET", &format!("other:{n}"), "value"])?;
            longest_ms = longest_ms.max(sent.elapsed().as_secs_f64() * 1000.0);
        }
        work.join().map_err(|_| "the searching client has failed")??;
        Ok(longest_ms)
    })
}

fn by_tag(options: &Options) -> Result<[Row; 2], Failure> {
    let keys = if options.quick { 2000 } else { 100_000 };
    let (few, many) = (keys / 100, keys / 10);
    let start = |count: usize| {
        let tag = |n| match (n % (count / few), n % (count / many)) {
            (0, _) => "few".into(),
            (_, 1) => "many".into(),
            _ => format!("t{n}").into_bytes(),
        };
        indexed("TAG", (0..count).map(tag), options)
    };
    let ((_small, mut small), (_large, mut large), mut rounds) =
        (start(keys)?, start(10 * keys)?, Vec::new());
    for _ in 0..options.rounds {
        rounds.push([
            query_ms(&mut small, &[b"@f:{few}"], few)?,
            query_ms(&mut large, &[b"@f:{few}"], few)?,
            query_ms(&mut large, &[b"@f:{many}"], many)?,
        ]);
    }
    let [first, second, third] =
        [0, 1, 2].map(|at| median(rounds.iter().map(|round| round[at]).collect()).unwrap_or(f64::NAN));
    Ok([
        row(
            BY_TAG[0],
            second / first,
            KEYS_BOUND,
            format!("{few} matches of {keys} keys {first:.2} ms, of {} {second:.2} ms", 10 * keys),
        ),
        row(BY_TAG[1], third / second, 10.0, format!("{few} matches {second:.2} ms, {many} {third:.2} ms")),
    ])
}

/// A node with one worker and a hash for each of `values`, whose field `f` is indexed as this `kind`.
fn indexed(
    kind: &str,
    values: impl Iterator<Item = Vec<u8>>,
    options: &Options,
) -> Result<(Contender, Client), Failure> {
    let node = Contender::start(Kind::Shoal(1), &SERVER_CORE.to_string(), &RESP, options)?;
    contender::pin(contender::load_core());
    let (mut client, mut values) =
        (Client::connect(node.addr(Protocol::Resp))?, values.enumerate().peekable());
    client.line(&format!("FT.CREATE index PREFIX 1 doc: SCHEMA f {kind}"))?;
    while values.peek().is_some() {
        let batch = Vec::from_iter(values.by_ref().take(100));
        for (n, value) in &batch {
            client.send(&[&b"HSET"[..], format!("doc:{n}").as_bytes(), b"f", value])?;
        }
        for _ in batch {
            if client.recv()? != Value::Int(1) {
                return Err("a document was not stored".into());
            }
        }
    }
    Ok((node, client))
}

/// The median time of a `query` that has so many `matches`.
fn query_ms(client: &mut Client, query: &[&[u8]], matches: usize) -> std::io::Result<f64> {
    let (request, mut times_ms) = ([&[&b"FT.SEARCH"[..], b"index"], query].concat(), Vec::new());
    for _ in 0..QUERIES_PER_ROUND {
        let sent = Instant::now();
        let reply = client.call(&request)?;
        times_ms.push(sent.elapsed().as_secs_f64() * 1000.0);
        if reply.items().first() != Some(&Value::Int(matches as i64)) {
            return Err(std::io::Error::other(format!("FT.SEARCH has answered {reply}")));
        }
    }
    Ok(median(times_ms).unwrap_or(f64::NAN))
}
