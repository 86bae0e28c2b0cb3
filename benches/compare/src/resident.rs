//! Measures resident memory after mass deletes, of idle connections, and while a huge string arrives.

use std::thread;
use std::time::{Duration, Instant};

use shoal_testkit::resp::{Client, encode};

use crate::contender::{self, Contender, Kind};
use crate::targets::Row;
use crate::workload::{Protocol, RESP};
use crate::{Failure, Options};

const MB: f64 = (1 << 20) as f64;
/// The sizes of the values in the rounds of writing and deleting.
const SIZES: [usize; 3] = [700, 3000, 12_000];
/// How long a server has to return memory.
const SETTLING: Duration = Duration::from_secs(20);
/// The longest pause that returning memory may cause.
const PAUSE_BOUND_MS: f64 = 5.0;
/// Fewer than a process may open by default.
const CONNECTIONS: usize = 900;

/// The rows of the targets.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let mut rows = Vec::new();
    let mut add = |name: &str, figure, bound, detail| {
        rows.push(Row { name: name.into(), figure, bound: Some(bound), detail });
    };
    let name = "resident memory : data, after mass deletes";
    if options.names(name) {
        let [shoal, redis, valkey] = each(options, |server| after_deletes(server, options))?;
        let ratio = |left: &Left| left.resident / left.data;
        let detail = format!(
            "{:.0} MB for {:.0} MB; Redis {:.1}, Valkey {:.1} with their defaults",
            shoal.resident / MB,
            shoal.data / MB,
            ratio(&redis),
            ratio(&valkey)
        );
        add(name, ratio(&shoal), 1.4, detail);
        let detail =
            format!("{:.1} ms; Redis {:.1}, Valkey {:.1}", shoal.pause_ms, redis.pause_ms, valkey.pause_ms);
        add("the longest PING meanwhile : 5 ms", shoal.pause_ms / PAUSE_BOUND_MS, 1.0, detail);
    }
    let name = "memory per idle connection : Valkey";
    if options.names(name) {
        let [shoal, redis, valkey] = each(options, per_connection)?.map(|bytes| bytes / 1024.0);
        add(name, shoal / valkey, 1.0, format!("{shoal:.1} KB; Redis {redis:.1}, Valkey {valkey:.1}"));
    }
    let name = "peak memory : size of a huge SET";
    if options.names(name) {
        let len = if options.quick { 256 << 20 } else { 512 << 20 };
        let [shoal, redis, valkey] = each(options, |server| Ok(peak_of_set(server, len)? / len as f64))?;
        add(name, shoal, 1.1, format!("{} MB; Redis {redis:.2}, Valkey {valkey:.2}", len >> 20));
    }
    Ok(rows)
}

/// What `measure` finds with a new Shoal, Redis and Valkey.
fn each<T>(options: &Options, measure: impl Fn(&Contender) -> Result<T, Failure>) -> Result<[T; 3], Failure> {
    contender::pin(None);
    let of = |kind| measure(&Contender::start(kind, &contender::all_cores(), &RESP, options)?);
    Ok([of(Kind::Shoal(0))?, of(Kind::Redis)?, of(Kind::Valkey)?])
}

fn connect(server: &Contender) -> Result<Client, Failure> {
    Ok(Client::connect(server.addr(Protocol::Resp))?)
}

/// A server some time after the last delete.
struct Left {
    /// The bytes of its keys and values.
    data: f64,
    resident: f64,
    /// The longest wait of a client since the delete.
    pause_ms: f64,
}

/// For each size, writes 400 MB and deletes nine keys in ten at random.
fn after_deletes(server: &Contender, options: &Options) -> Result<Left, Failure> {
    let (mut client, mut data) = (connect(server)?, 0);
    let mut random = fastrand::Rng::with_seed(1);
    for size in SIZES {
        let (value, mut keys) =
            ("v".repeat(size), Vec::from_iter((0..400_000_000 / size).map(|n| format!("{size}:{n}"))));
        for some in keys.chunks(100) {
            pipeline(&mut client, some.iter().map(|key| encode(&["SET", key, &value])))?;
        }
        random.shuffle(&mut keys);
        let (kept, deleted) = keys.split_at(keys.len() / 10);
        for some in deleted.chunks(100) {
            pipeline(&mut client, some.iter().map(|key| encode(&["DEL", key])))?;
        }
        data += kept.iter().map(|key| key.len() + size).sum::<usize>();
    }
    let (deleted_at, mut longest) = (Instant::now(), Duration::ZERO);
    let _awake = contender::stay_awake();
    while deleted_at.elapsed() < if options.quick { SETTLING / 4 } else { SETTLING } {
        let sent_at = Instant::now();
        client.line("PING")?;
        longest = longest.max(sent_at.elapsed());
        thread::sleep(Duration::from_micros(200));
    }
    Ok(Left {
        data: data as f64,
        resident: server.resident()? as f64,
        pause_ms: longest.as_secs_f64() * 1000.0,
    })
}

fn pipeline(client: &mut Client, requests: impl ExactSizeIterator<Item = Vec<u8>>) -> Result<(), Failure> {
    let count = requests.len();
    client.send_raw(&requests.collect::<Vec<_>>().concat())?;
    for _ in 0..count {
        let reply = client.recv()?;
        if reply.is_error() {
            return Err(reply.to_string().into());
        }
    }
    Ok(())
}

/// The resident bytes of a connection that has written and read a key, and has been idle since.
fn per_connection(server: &Contender) -> Result<f64, Failure> {
    let open = |count| -> Result<(Vec<Client>, u64), Failure> {
        let mut clients = (0..count).map(|_| connect(server)).collect::<Result<Vec<_>, _>>()?;
        for client in &mut clients {
            client.line("SET key value")?;
            client.line("GET key")?;
        }
        // Redis and Valkey shrink the buffers of a client that has been idle for two seconds.
        thread::sleep(Duration::from_secs(4));
        Ok((clients, server.resident()?))
    };
    let (_first, before) = open(20)?;
    let (_others, after) = open(CONNECTIONS)?;
    Ok(after.saturating_sub(before) as f64 / CONNECTIONS as f64)
}

/// By how many bytes a SET of `len` bytes raises the peak of resident memory.
fn peak_of_set(server: &Contender, len: usize) -> Result<f64, Failure> {
    let (mut client, before) = (connect(server)?, server.resident()?);
    pipeline(&mut client, [encode(&[&b"SET"[..], b"key", &vec![b'v'; len]])].into_iter())?;
    Ok(server.peak_resident()?.saturating_sub(before) as f64)
}
