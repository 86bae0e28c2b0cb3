//! Measures snapshots beside Redis 8: the time to save and to load them, and what saving costs clients that write.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, TempDir};

use crate::load::{self, Keys, Load};
use crate::workload::{Op, RESP, Workload};
use crate::{Failure, Options};

/// The numbers of keys at which the servers are measured.
const SIZES: &[u64] = &[500_000, 5_000_000, 10_000_000, 50_000_000];
/// The bounds of Shoal while it saves under writes.
const MAX_EXTRA_PERCENT: f64 = 10.0;
const MAX_WAIT_MS: f64 = 10.0;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What one server has taken.
struct Figures {
    save_s: f64,
    load_s: f64,
    extra_percent: f64,
    longest_ms: f64,
}

/// Measures and prints the results; returns whether Shoal is within its bounds.
pub fn report(options: &Options) -> Result<bool, Failure> {
    let last = options.keys.unwrap_or(if options.quick { 500_000 } else { 5_000_000 });
    println!(
        "\nSnapshots of keys with 64 bytes. Extra memory and the longest wait are those under SETs of 10 clients."
    );
    println!("Shoal's bounds: Redis's times, {MAX_EXTRA_PERCENT} %, and {MAX_WAIT_MS} ms.\n");
    println!("| server  |     keys | save s | load s | extra memory | longest wait ms |");
    println!("|---------|---------:|-------:|-------:|-------------:|----------------:|");
    let mut held = true;
    for &keys in SIZES.iter().filter(|&&keys| keys <= last) {
        let redis = measure("redis 8", keys, &|args| Server::like_redis("redis-server-8", args))?;
        let own = measure("shoal", keys, &|args| Server::shoal(&options.shoal, args))?;
        held &= own.save_s <= redis.save_s && own.load_s <= redis.load_s;
        held &= own.extra_percent < MAX_EXTRA_PERCENT && own.longest_ms <= MAX_WAIT_MS;
    }
    Ok(held)
}

fn measure(name: &str, keys: u64, start: &dyn Fn(&[&str]) -> io::Result<Server>) -> Result<Figures, Failure> {
    let dir = TempDir::new()?;
    let start = |dir: &Path| start(&["--dir", &dir.to_string_lossy()]);
    let (server, write) = (start(&dir)?, Workload { op: Op::Set, keys, ..RESP });
    load::run(
        server.resp_addr(),
        &Workload { pipeline: 16, ..write },
        10,
        0,
        Keys::Each { from: 0, to: keys },
    )?;
    let (mut client, began) = (server.connect(), Instant::now());
    client.line("BGSAVE")?;
    while figure(&mut client, "rdb_bgsave_in_progress")? > 0 {
        std::thread::sleep(POLL_INTERVAL);
    }
    let save_s = began.elapsed().as_secs_f64();
    let (extra_percent, longest_ms) = save_under_writes(&server, &write)?;
    drop(server);

    let began = Instant::now();
    let server = start(&dir)?;
    let mut client = server.connect();
    while client.line("DBSIZE")?.is_error() {
        std::thread::sleep(POLL_INTERVAL);
    }
    let load_s = began.elapsed().as_secs_f64();
    if figure(&mut client, "rdb_last_load_keys_loaded")? != keys {
        return Err(format!("{name} has not loaded all keys").into());
    }
    println!(
        "| {name:<7} | {keys:>8} | {save_s:>6.2} | {load_s:>6.2} | {extra_percent:>10.1} % | {longest_ms:>15.1} |"
    );
    Ok(Figures { save_s, load_s, extra_percent, longest_ms })
}

/// The most extra memory in percent, and the longest wait of a client in ms.
fn save_under_writes(server: &Server, write: &Workload) -> Result<(f64, f64), Failure> {
    let (mut client, mut writers) = (server.connect(), Load::connect(server.resp_addr(), 10)?);
    let before = figure(&mut client, "used_memory_rss")?;
    let (mut most, mut longest_ns) = (before, 0);
    // The writers also wait for a fork.
    client.send(&["BGSAVE"])?;
    for round in 0.. {
        longest_ns = longest_ns.max(writers.run(write, 5000, Keys::Drawn(round))?.latency.max());
        if round == 0 {
            client.recv()?;
        }
        most = most.max(figure(&mut client, "used_memory_rss")?);
        if figure(&mut client, "rdb_bgsave_in_progress")? == 0 {
            break;
        }
    }
    // The pages that a child has kept are not among those of the server.
    let is_forked = figure(&mut client, "total_forks").unwrap_or(0) > 0;
    let extra = most - before + if is_forked { figure(&mut client, "rdb_last_cow_size")? } else { 0 };
    Ok((100.0 * extra as f64 / before as f64, longest_ns as f64 / 1e6))
}

/// A number in INFO.
fn figure(client: &mut Client, name: &str) -> Result<u64, Failure> {
    let info = client.line("INFO memory persistence stats")?;
    let info = String::from_utf8_lossy(info.text().unwrap_or_default());
    let number = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok());
    Ok(number.ok_or_else(|| format!("INFO lacks {name}"))?)
}
