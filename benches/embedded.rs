//! Measures reads of the typed API beside a GET over loopback, with three nodes in this process.
//!
//! Run it with `cargo bench --bench embedded`; after `-- --check` it fails if a bound is exceeded.

use shoal::Node;
use shoal::cache::Cache;
use shoal::config::Config;
use shoal_testkit::TempDir;
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use std::error::Error;
use std::hint::black_box;
use std::process::ExitCode;
use std::time::{Duration, Instant};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const KEYS: usize = 3000;
const VALUE_BYTES: usize = 100;
const ROUNDS: usize = 7;
const ROUND: Duration = Duration::from_millis(100);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let (dir, value) = (TempDir::new()?, "v".repeat(VALUE_BYTES));
    let mut nodes = vec![start(&dir, "first", None)?];
    let cache = nodes[0].cache("bench");
    let near = cache.with_near_cache(64 << 20);
    let keys: Vec<String> = (0..KEYS).map(|key| format!("key:{key}")).collect();
    for key in &keys {
        cache.set(key, &value).await?;
    }
    println!("Strings of {VALUE_BYTES} bytes, one caller; the median of {ROUNDS} rounds.\n");
    let mut held = row("get, lone node", Some(250.0), &keys, async |key| get(&cache, key).await).await?;

    for name in ["second", "third"] {
        nodes.push(start(&dir, name, nodes.first())?);
    }
    let mut client = Client::connect(nodes[0].addresses()[0])?;
    await_settled(&mut client)?;
    let (mut own, mut others) = (Vec::new(), Vec::new());
    for key in keys {
        let misses = near.near_cache_stats().misses;
        get(&near, &key).await?;
        if near.near_cache_stats().misses == misses { own.push(key) } else { others.push(key) }
    }
    held &= row("get, key of this node", Some(250.0), &own, async |key| get(&cache, key).await).await?;
    held &= row("get, near-cache hit", Some(200.0), &others, async |key| get(&near, key).await).await?;
    row("get, key of another node", None, &others, async |key| get(&cache, key).await).await?;
    row("set, key of this node", None, &own, async |key| Ok(cache.set(key, &value).await?)).await?;
    let over_loopback = async |key: &str| match client.call(&["GET", key])?.text() {
        Some(text) if text.len() == VALUE_BYTES => Ok(()),
        _ => Err("a key is lost".into()),
    };
    row("GET over loopback, key of that node", None, &own, over_loopback).await?;
    let fails = !held && std::env::args().any(|arg| arg == "--check");
    Ok(if fails { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn start(base: &TempDir, name: &str, seed: Option<&Node>) -> Result<Node> {
    let (dir, mut config) = (base.join(name), Config::default());
    std::fs::create_dir_all(&dir)?;
    config.set("dir", &dir.to_string_lossy())?;
    config.set("port", &free_port()?.to_string())?;
    config.set("cluster-port", &free_port()?.to_string())?;
    for (name, value) in [("memcached-port", "0"), ("workers", "1"), ("cache", "bench db=0")] {
        config.set(name, value)?;
    }
    if let Some(seed) = seed {
        config.set("join", &seed.addresses()[0].to_string())?;
    }
    Ok(Node::start(config)?)
}

fn await_settled(client: &mut Client) -> Result<()> {
    let start = Instant::now();
    let mut has = |command, text| client.line(command).map(|reply| reply.to_string().contains(text));
    while !(has("CLUSTER INFO", "cluster_size:3")? && has("CLUSTER STATUS", "left to do: nothing")?) {
        if start.elapsed() > Duration::from_secs(60) {
            return Err("the cluster does not settle".into());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

async fn get(cache: &Cache, key: &str) -> Result<()> {
    black_box(cache.get::<String>(key).await?.ok_or("a key is lost")?);
    Ok(())
}

/// Prints the time of `call` for one of `keys`; returns whether it is within `bound_ns`.
async fn row(
    name: &str,
    bound_ns: Option<f64>,
    keys: &[String],
    mut call: impl AsyncFnMut(&str) -> Result<()>,
) -> Result<bool> {
    let mut times_ns = Vec::new();
    for _ in 0..ROUNDS {
        let (start, mut calls) = (Instant::now(), 0);
        while start.elapsed() < ROUND {
            for key in keys {
                call(key).await?;
            }
            calls += keys.len();
        }
        times_ns.push(start.elapsed().as_nanos() as f64 / calls as f64);
    }
    times_ns.sort_by(f64::total_cmp);
    let median_ns = times_ns[ROUNDS / 2];
    let holds = bound_ns.is_none_or(|bound_ns| median_ns <= bound_ns);
    let bound =
        bound_ns.map(|bound_ns| format!("   at most {bound_ns}{}", if holds { "" } else { ": EXCEEDED" }));
    println!("{name:<38}{median_ns:>8.0} ns{}", bound.unwrap_or_default());
    Ok(holds)
}
