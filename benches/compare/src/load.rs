//! The load generator: connections in one thread, each of which sends a batch, reads its replies and sends
//! the next.

pub(crate) mod through;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use fastrand::Rng;
use hdrhistogram::Histogram;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

use crate::workload::{Op, Reply, Workload, line};

/// The results of a run.
pub struct Outcome {
    /// Number of requests answered.
    pub requests: u64,
    /// Time from sending a batch to its last reply, in nanoseconds.
    pub latency: Histogram<u64>,
}

/// The selection of keys for a run.
#[derive(Clone, Copy)]
pub enum Keys {
    /// Random keys from the workload's key space, with this seed.
    Drawn(u64),
    /// Each key in this range once.
    Each { from: u64, to: u64 },
    /// Random keys from this list, with this seed.
    Among(&'static [u64], u64),
}

/// How many bytes of requests a connection prepares at a time. They are prepared before any is sent: a load that
/// is slower than the server would let it fall asleep after each batch, and that would be measured instead.
const PREPARED_BYTES: usize = 1 << 20;

/// The reply of an EXEC whose watched key has changed.
const ABORTED: &[u8] = b"*-1\r\n";

/// Connects to `addr` for one [`Load::run`].
pub fn run(
    addr: SocketAddr,
    workload: &Workload,
    connections: usize,
    requests: u64,
    keys: Keys,
) -> io::Result<Outcome> {
    Load::connect(addr, connections)?.run(workload, requests, keys)
}

/// Connections to a server.
pub struct Load {
    connections: Vec<Connection>,
    runtime: Runtime,
    /// For a cluster-aware load, the keys of each server.
    routes: Vec<&'static [u64]>,
    /// What it sends in place of a workload's requests, if the two sides of a comparison differ in that.
    op: Option<Op>,
    /// The requests of all its runs, and the time from sending them to their last replies.
    answered: u64,
    elapsed: Duration,
    /// The latencies of all its runs: see [`Outcome::latency`].
    pub latency: Histogram<u64>,
}

impl Load {
    /// Opens `count` connections to `addr`.
    pub fn connect(addr: SocketAddr, count: usize) -> io::Result<Load> {
        Load::spread(&[addr], count)
    }

    /// Opens `count` connections, to each of `addrs` in turn.
    pub fn spread(addrs: &[SocketAddr], count: usize) -> io::Result<Load> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let connections =
            addrs.iter().cycle().take(count).map(|addr| runtime.block_on(Connection::open(*addr)));
        Ok(Load {
            connections: connections.collect::<io::Result<_>>()?,
            runtime,
            routes: Vec::new(),
            op: None,
            answered: 0,
            elapsed: Duration::ZERO,
            latency: histogram(),
        })
    }

    /// Like [`Load::spread`], but each server is asked only for its own `keys`, as by a cluster-aware client.
    pub fn routed(addrs: &[SocketAddr], keys: Vec<Vec<u64>>, count: usize) -> io::Result<Load> {
        let routes = keys.into_iter().map(|keys| &*keys.leak()).collect();
        Ok(Load { routes, ..Load::spread(addrs, count)? })
    }

    /// This load, sending `op` whatever the workload says.
    pub fn sending(self, op: Op) -> Load {
        Load { op: Some(op), ..self }
    }

    /// Requests per second, over all its runs.
    pub fn rate(&self) -> f64 {
        self.answered as f64 / self.elapsed.as_secs_f64()
    }

    /// Forgets the runs so far.
    pub fn reset(&mut self) {
        self.latency.reset();
        (self.answered, self.elapsed) = (0, Duration::ZERO);
    }

    /// Sends about `requests` requests (all keys of [`Keys::Each`]).
    pub fn run(&mut self, workload: &Workload, requests: u64, keys: Keys) -> io::Result<Outcome> {
        let workload = &Workload { op: self.op.unwrap_or(workload.op), ..*workload };
        let count = self.connections.len() as u64;
        let mut shares: Vec<Share> = (0..count).map(|at| Share::of(at, count, requests, keys)).collect();
        for (share, keys) in shares.iter_mut().zip(self.routes.iter().cycle()) {
            share.among = Some(*keys);
        }
        let requests: u64 = shares.iter().map(|share| share.left).sum();
        self.answered += requests;
        let latency = Rc::new(RefCell::new(histogram()));
        while shares.iter().any(|share| share.left > 0) {
            let local = LocalSet::new();
            let mut tasks = Vec::new();
            for (mut connection, share) in self.connections.drain(..).zip(&mut shares) {
                connection.prepare(workload, share);
                tasks.push(local.spawn_local(connection.drive(*workload, Rc::clone(&latency))));
            }
            let began = Instant::now();
            for task in tasks {
                self.connections.push(local.block_on(&self.runtime, task).map_err(io::Error::other)??);
            }
            self.elapsed += began.elapsed();
        }
        let latency = Rc::unwrap_or_clone(latency).into_inner();
        self.latency.add(&latency).map_err(io::Error::other)?;
        Ok(Outcome { requests, latency })
    }
}

/// A histogram for times of up to a minute, in nanoseconds.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("a minute in three digits is within bounds")
}

/// One connection's part of the work.
struct Share {
    rng: Rng,
    /// The next key, if each key is requested once.
    next: Option<u64>,
    /// The list of keys to choose from, if there is one.
    among: Option<&'static [u64]>,
    left: u64,
}

impl Share {
    fn of(index: u64, of: u64, requests: u64, keys: Keys) -> Share {
        let rng = |seed| Rng::with_seed(seed ^ (index << 32));
        match keys {
            Keys::Drawn(seed) => Share { rng: rng(seed), next: None, among: None, left: requests / of },
            Keys::Among(keys, seed) => {
                Share { rng: rng(seed), next: None, among: Some(keys), left: requests / of }
            }
            Keys::Each { from, to } => {
                let bound = |i: u64| from + (to - from) * i / of;
                let next = bound(index);
                let left = bound(index + 1) - next;
                Share { rng: Rng::with_seed(index), next: Some(next), among: None, left }
            }
        }
    }

    /// Appends the next request.
    fn request(&mut self, workload: &Workload, out: &mut Vec<u8>) {
        self.left -= 1;
        match (&mut self.next, self.among) {
            (Some(next), _) => {
                workload.request_for(*next, &mut self.rng, out);
                *next += 1;
            }
            (None, Some(keys)) => {
                let key = keys[self.rng.usize(..keys.len())];
                workload.request_for(key, &mut self.rng, out);
            }
            (None, None) => workload.request(&mut self.rng, out),
        }
    }
}

/// A connection with the requests that it is about to send.
struct Connection {
    stream: TcpStream,
    out: Vec<u8>,
    /// Where each batch lies in `out`, and its number of requests.
    batches: Vec<(Range<usize>, u64)>,
    input: Vec<u8>,
}

impl Connection {
    async fn open(addr: SocketAddr) -> io::Result<Connection> {
        let stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        Ok(Connection { stream, out: Vec::new(), batches: Vec::new(), input: vec![0; 256 * 1024] })
    }

    /// Takes the next requests of `share`.
    fn prepare(&mut self, workload: &Workload, share: &mut Share) {
        self.out.clear();
        while share.left > 0 && self.out.len() < PREPARED_BYTES {
            let (start, count) = (self.out.len(), share.left.min(workload.pipeline as u64));
            (0..count).for_each(|_| share.request(workload, &mut self.out));
            match workload.exchanges() {
                Some(exchanges) => self.divide(start, &exchanges.repeat(count as usize), workload),
                None => self.batches.push((start..self.out.len(), count * workload.replies())),
            }
        }
    }

    /// Makes batches with so many `commands` each of what has been prepared from `start` on.
    fn divide(&mut self, mut start: usize, commands: &[u64], workload: &Workload) {
        for &count in commands {
            // In RESP, a command is framed like a reply.
            let end = (0..count).fold(start, |at, _| match workload.protocol.reply(&self.out[at..]) {
                Reply::Whole(len) => at + len,
                other => unreachable!("a prepared command is {other:?}"),
            });
            self.batches.push((start..end, count));
            start = end;
        }
    }

    /// Sends the prepared batches, each once the one before is answered.
    async fn drive(mut self, workload: Workload, latency: Rc<RefCell<Histogram<u64>>>) -> io::Result<Self> {
        // Now and then, two connections draw the same key.
        let excused = (workload.op == Op::Watched).then_some(ABORTED);
        for (batch, count) in std::mem::take(&mut self.batches) {
            let sent = Instant::now();
            self.stream.write_all(&self.out[batch]).await?;
            self.read(&workload, count, excused).await?;
            latency.borrow_mut().saturating_record(sent.elapsed().as_nanos() as u64);
        }
        Ok(self)
    }

    /// Reads `count` replies. A miss or an error fails, unless it begins with `excused`. Returns the positions of those.
    async fn read(
        &mut self,
        workload: &Workload,
        count: u64,
        excused: Option<&[u8]>,
    ) -> io::Result<Vec<usize>> {
        let mut positions = Vec::new();
        let Connection { stream, input, .. } = self;
        let (mut filled, mut used, mut answered) = (0, 0, 0);
        while answered < count {
            if filled == input.len() {
                input.copy_within(used.., 0);
                filled -= used;
                used = 0;
                if filled == input.len() {
                    input.resize(2 * filled, 0);
                }
            }
            let n = stream.read(&mut input[filled..]).await?;
            if n == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed"));
            }
            filled += n;
            while used < filled {
                match workload.protocol.reply(&input[used..filled]) {
                    Reply::Whole(n) => {
                        used += n;
                        answered += 1;
                    }
                    Reply::Partial => break,
                    Reply::Wrong if excused.is_some_and(|start| input[used..filled].starts_with(start)) => {
                        used += line(&input[used..filled]).expect("only a whole line is wrong");
                        positions.push(answered as usize);
                        answered += 1;
                    }
                    Reply::Wrong => {
                        let text = input[used..filled.min(used + 80)].escape_ascii();
                        return Err(io::Error::other(format!("{}: answered {text}", workload.name)));
                    }
                }
            }
        }
        Ok(positions)
    }
}
