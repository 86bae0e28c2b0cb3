//! Counts the misses of a full cache: Shoal's `allkeys-adaptive` against the better of Redis's LRU and LFU.
//!
//! A client reads the keys of a trace and writes those that it does not find. All servers have the same `maxmemory`.

use std::collections::HashSet;
use std::path::Path;

use fastrand::Rng;
use shoal_testkit::resp::{self, Client};

use crate::contender::{self, Contender, Kind};
use crate::targets::Row;
use crate::workload::{Protocol, RESP};
use crate::{Failure, Options};

const VALUE_BYTES: usize = 1000;
/// Reads that are sent together.
const BATCH: usize = 50;
/// The memory for generated traces, which holds some 10,000 values.
const GENERATED_BYTES: usize = 12 << 20;
/// The memory for a trace from a file is this much for the server itself, and room for one key in so many.
const SERVER_BYTES: usize = 2 << 20;
const KEYS_PER_PLACE: usize = 10;
/// The bounds for each trace, and for the average of those from files.
const BOUND: f64 = 1.02;
const AVERAGE_BOUND: f64 = 0.9;
const AVERAGE: &str = "misses: average of the trace files";

/// Makes the key of request number `n`.
type Generator = fn(&mut Rng, u32) -> u32;

const GENERATED: &[(&str, Generator)] = &[
    ("Zipf's law", |rng, _| zipf(rng, 200_000)),
    ("Zipf's law and scans", |rng, n| if n % 60_000 < 45_000 { zipf(rng, 50_000) } else { 100_000 + n }),
    ("a loop", |_, n| n % 15_000),
    ("shifting popularity", |rng, n| n / 80_000 * 100_000 + zipf(rng, 60_000)),
    ("only recent keys", |rng, n| n / 8 + rng.u32(..12_000)),
];

/// Measures the selected rows.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let mut rows = Vec::new();
    for path in &options.traces {
        let name = format!("misses: {}", path.file_name().unwrap_or_default().display());
        if options.names(&name) {
            let trace = read(path)?;
            let keys = trace.iter().collect::<HashSet<_>>().len();
            rows.push(compare(name, &trace, SERVER_BYTES + keys / KEYS_PER_PLACE * VALUE_BYTES, options)?);
        }
    }
    if !rows.is_empty() {
        let figure = rows.iter().map(|row| row.figure).sum::<f64>() / rows.len() as f64;
        let detail = format!("{} traces", rows.len());
        rows.push(Row { name: AVERAGE.into(), figure, bound: Some(AVERAGE_BOUND), detail });
    }
    let requests = if options.quick { 150_000 } else { 400_000 };
    for (name, key) in GENERATED {
        let (name, mut rng) = (format!("misses: {name}"), Rng::with_seed(1));
        if options.names(&name) {
            let trace: Vec<u32> = (0..requests).map(|n| key(&mut rng, n)).collect();
            rows.push(compare(name, &trace, GENERATED_BYTES, options)?);
        }
    }
    Ok(rows)
}

/// One of `keys` keys, the n-th of which is drawn 1/n^0.9 times as often as the first.
fn zipf(rng: &mut Rng, keys: u32) -> u32 {
    ((f64::from(keys).powf(0.1) - 1.0) * rng.f64() + 1.0).powi(10) as u32
}

/// The keys in a file, each as four big-endian bytes.
fn read(path: &Path) -> Result<Vec<u32>, Failure> {
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    match bytes.as_chunks() {
        _ if bytes.starts_with(b"\xfd7zXZ\0") => Err(format!("{}: unpack it first", path.display()).into()),
        (keys @ [_, ..], []) => Ok(keys.iter().map(|key| u32::from_be_bytes(*key)).collect()),
        _ => Err(format!("{}: expected keys of four bytes each", path.display()).into()),
    }
}

fn compare(name: String, trace: &[u32], memory_bytes: usize, options: &Options) -> Result<Row, Failure> {
    let percent = |kind: Kind, policy| -> Result<f64, Failure> {
        let server = Contender::start(kind, &options.server_cores(), &RESP, options)?;
        server.set("maxmemory-policy", policy)?;
        server.set("maxmemory", &memory_bytes.to_string())?;
        contender::pin(options.load_core());
        let misses = replay(&mut Client::connect(server.addr(Protocol::Resp))?, trace)
            .map_err(|why| format!("{name}: {} with {policy} {why}", kind.name()))?;
        Ok(100.0 * misses as f64 / trace.len() as f64)
    };
    let (lru, lfu) = (percent(Kind::Redis, "allkeys-lru")?, percent(Kind::Redis, "allkeys-lfu")?);
    let own = percent(Kind::Shoal(options.workers), "allkeys-adaptive")?;
    let detail = format!("{own:.1} %; Redis {lru:.1} % (LRU), {lfu:.1} % (LFU); {} MB", memory_bytes >> 20);
    Ok(Row { name, figure: own / lru.min(lfu), bound: Some(BOUND), detail })
}

/// Returns the number of misses.
fn replay(client: &mut Client, trace: &[u32]) -> Result<usize, Failure> {
    let (value, mut misses) = ("x".repeat(VALUE_BYTES), 0);
    for batch in trace.chunks(BATCH) {
        // A key that occurs twice would be found the second time.
        let mut seen = HashSet::new();
        let keys = batch.iter().filter(|key| seen.insert(**key)).map(|key| format!("{key:08x}"));
        let keys: Vec<String> = keys.collect();
        client.send_raw(&keys.iter().flat_map(|key| resp::encode(&["GET", key])).collect::<Vec<_>>())?;
        let (mut writes, mut missing) = (Vec::new(), 0);
        for key in &keys {
            if answer(client)?.text().is_none() {
                writes.append(&mut resp::encode(&["SET", key, &value]));
                missing += 1;
            }
        }
        client.send_raw(&writes)?;
        (0..missing).try_for_each(|_| answer(client).map(drop))?;
        misses += missing;
    }
    Ok(misses)
}

fn answer(client: &mut Client) -> Result<shoal_testkit::Value, Failure> {
    let reply = client.recv()?;
    if reply.is_error() { Err(format!("answered {reply}").into()) } else { Ok(reply) }
}
