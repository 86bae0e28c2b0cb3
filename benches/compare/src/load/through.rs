//! A load that reads through a cache: its clients write what they miss, so its requests cannot be prepared.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Instant;

use fastrand::Rng;
use hdrhistogram::Histogram;
use tokio::io::AsyncWriteExt;
use tokio::task::LocalSet;

use super::{Connection, Load, histogram};
use crate::mix::{Mix, Operation};
use crate::workload::{Protocol, Workload};

/// What the clients have met.
pub(crate) struct Tally {
    pub(crate) requests: u64,
    pub(crate) reads: u64,
    pub(crate) misses: u64,
    /// The writes that were refused for lack of memory.
    pub(crate) refused: u64,
    /// Time from sending a batch to its last reply, in nanoseconds.
    pub(crate) latency: Histogram<u64>,
}

impl Default for Tally {
    fn default() -> Tally {
        Tally { requests: 0, reads: 0, misses: 0, refused: 0, latency: histogram() }
    }
}

impl Load {
    /// Has each connection do so many `batches` of operations of `mix`, with the protocol and the pipelines of `workload`.
    pub(crate) fn read_through(
        &mut self,
        mix: Mix,
        workload: Workload,
        batches: u64,
        seed: u64,
        tally: &Rc<RefCell<Tally>>,
    ) -> io::Result<()> {
        let local = LocalSet::new();
        let mut seeds = Rng::with_seed(seed);
        let mut tasks = Vec::new();
        for mut connection in self.connections.drain(..) {
            let mut rng = seeds.fork();
            let tally = Rc::clone(tally);
            tasks.push(local.spawn_local(async move {
                for _ in 0..batches {
                    // Servers miss different keys. That must not change the operations of the next batch.
                    connection.read_through(&mix, &workload, rng.fork(), &tally).await?;
                }
                io::Result::Ok(connection)
            }));
        }
        for task in tasks {
            self.connections.push(local.block_on(&self.runtime, task).map_err(io::Error::other)??);
        }
        Ok(())
    }
}

impl Connection {
    /// Does one batch: first its reads, then its writes and those of the keys that were missing.
    async fn read_through(
        &mut self,
        mix: &Mix,
        workload: &Workload,
        mut rng: Rng,
        tally: &RefCell<Tally>,
    ) -> io::Result<()> {
        let (miss, refusal): (&[u8], &[u8]) = match workload.protocol {
            Protocol::Resp => (b"$-1\r\n", b"-OOM"),
            Protocol::Memcached => (b"END\r\n", b"SERVER_ERROR out of memory"),
        };
        let mut reads = Vec::new();
        let mut writes = Vec::new();
        for _ in 0..workload.pipeline {
            match mix.draw(&mut rng) {
                Operation::Read(key) => reads.push(key),
                Operation::Write(key) => writes.push(key),
            }
        }

        self.out.clear();
        for key in &reads {
            mix.read(*key, workload.protocol, &mut self.out);
        }
        let missed = self.exchange(workload, reads.len(), miss, tally).await?;
        writes.extend(missed.iter().map(|at| reads[*at]).filter(|key| mix.has_value(*key)));

        self.out.clear();
        for key in &writes {
            mix.write(*key, workload.protocol, &mut rng, &mut self.out);
        }
        let refused = self.exchange(workload, writes.len(), refusal, tally).await?;

        let mut tally = tally.borrow_mut();
        tally.reads += reads.len() as u64;
        tally.misses += missed.len() as u64;
        tally.refused += refused.len() as u64;
        Ok(())
    }

    /// Sends the `count` requests in the output, and returns the positions of the replies that begin with `excused`.
    async fn exchange(
        &mut self,
        workload: &Workload,
        count: usize,
        excused: &[u8],
        tally: &RefCell<Tally>,
    ) -> io::Result<Vec<usize>> {
        if count == 0 {
            return Ok(Vec::new());
        }
        let sent = Instant::now();
        self.stream.write_all(&self.out).await?;
        let positions = self.read(workload, count as u64, Some(excused)).await?;
        let mut tally = tally.borrow_mut();
        tally.requests += count as u64;
        tally.latency.saturating_record(sent.elapsed().as_nanos() as u64);
        Ok(positions)
    }
}
