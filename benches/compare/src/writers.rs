//! Clients that run during an event, each at a constant rate, and record the replies and latencies.
//!
//! Each client has keys of its own and writes increasing numbers, so that the loss of acknowledged writes can
//! be detected afterwards.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use fastrand::Rng;
use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use crate::Failure;
use crate::workload::name;

/// Number of clients, and the usual interval between two requests of one: together 4,000 requests per second.
pub const WRITERS: usize = 8;
pub const EVERY: Duration = Duration::from_millis(2);

/// The parameters of a client.
#[derive(Clone)]
pub struct Orders {
    /// The nodes to connect to: the first one, then the next after each failure.
    pub addrs: Vec<SocketAddr>,
    /// The keys that only this client writes.
    pub keys: Vec<u64>,
    /// Bytes of a value.
    pub value: usize,
    /// One in this many requests is a write; the others are reads.
    pub write_one_in: u64,
    /// The interval between two requests.
    pub every: Duration,
}

/// A running client.
pub struct Writer {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Written>,
}

/// The records of a client.
pub struct Written {
    /// Start and end time.
    began: Instant,
    ended: Instant,
    /// Time and latency of each successful request.
    pub answered: Vec<(Instant, Duration)>,
    /// Time and error of each failed request.
    pub failed: Vec<(Instant, String)>,
    /// The last acknowledged number of each key.
    acknowledged: HashMap<u64, u64>,
}

impl Writer {
    /// Starts a client.
    pub fn start(orders: Orders) -> Writer {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        Writer { stop, thread: std::thread::spawn(move || write(orders, &stopped)) }
    }

    /// Stops the client and returns its records.
    pub fn stop(self) -> Result<Written, Failure> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| "a writer panicked".into())
    }
}

fn write(mut orders: Orders, stopped: &AtomicBool) -> Written {
    let began = Instant::now();
    let mut written = Written {
        began,
        ended: began,
        answered: Vec::new(),
        failed: Vec::new(),
        acknowledged: HashMap::new(),
    };
    let (mut rng, mut client, mut next) = (Rng::new(), None, began);
    let width = orders.value;
    for turn in 1u64.. {
        sleep(next.saturating_duration_since(Instant::now()));
        // Requests that could not be sent in time are skipped.
        next = next.max(Instant::now() - orders.every) + orders.every;
        if stopped.load(Ordering::Relaxed) {
            break;
        }
        let key = orders.keys[rng.usize(..orders.keys.len())];
        let is_write = turn.is_multiple_of(orders.write_one_in);
        let sent = Instant::now();
        let reply = match &mut client {
            Some(client) => call(client, key, is_write.then(|| format!("{turn:0>width$}"))),
            None => Client::connect(orders.addrs[0])
                .and_then(|new| call(client.insert(new), key, is_write.then(|| format!("{turn:0>width$}")))),
        };
        let answered = Instant::now();
        match reply {
            Ok(value) if !value.is_error() => {
                written.answered.push((answered, answered - sent));
                if is_write {
                    written.acknowledged.insert(key, turn);
                }
            }
            Ok(error) => written.failed.push((answered, error.to_string())),
            Err(error) => {
                written.failed.push((answered, error.to_string()));
                client = None;
                orders.addrs.rotate_left(1);
            }
        }
    }
    written.ended = Instant::now();
    written
}

fn call(client: &mut Client, key: u64, value: Option<String>) -> std::io::Result<Value> {
    match value {
        Some(value) => client.call(&[b"SET".as_slice(), &name(key), value.as_bytes()]),
        None => client.call(&[b"GET".as_slice(), &name(key)]),
    }
}

impl Written {
    /// The longest time without a reply after `from`.
    pub fn silence(&self, from: Instant) -> Duration {
        let mut last = from.max(self.began);
        let mut longest = Duration::ZERO;
        for &(at, _) in self.answered.iter().filter(|(at, _)| *at > from) {
            longest = longest.max(at - last);
            last = at;
        }
        longest.max(self.ended.saturating_duration_since(last)).saturating_sub(EVERY)
    }

    /// Number of keys whose value is older than the last acknowledged one.
    pub fn lost(&self, addr: SocketAddr) -> Result<usize, Failure> {
        let mut client = Client::connect(addr)?;
        let mut lost = 0;
        for (key, acknowledged) in &self.acknowledged {
            let reply = client.call(&[b"GET".as_slice(), &name(*key)])?;
            let found = reply.text().and_then(|text| std::str::from_utf8(text).ok()?.parse::<u64>().ok());
            lost += usize::from(found.unwrap_or(0) < *acknowledged);
        }
        Ok(lost)
    }
}
