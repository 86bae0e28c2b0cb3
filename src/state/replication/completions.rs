//! Records of the requests that a partition has run for clients of other nodes.
//!
//! If a link ends before the answer to a change has arrived, the client's node cannot know whether the change was made.
//! So it asks again, and the partition answers from its record, or makes the change now if there is none. The record is
//! part of the change's entry, so that a replica which becomes the primary has both or neither, and a full sync begins with
//! the records.
//!
//! This is RIFL (Lee et al., "Implementing Linearizability at Large Scale and Low Latency", SOSP 2015): a record is kept
//! until the client's node has said that it no longer waits (`state/cluster/awaited.rs`). So no clock decides whether a
//! request may run.
//!
//! Nobody says that of *foreign* records: those of processes that have ended, and of transactions
//! in link protocol 7. They are kept for some seconds, and their senders tell how old a request is.

use super::effect::{self, first_completion};
use super::quotes::Quoted;
use crate::state::cluster::awaited::{Senders, Status};
use hashbrown::HashMap;
use std::collections::BTreeMap;

/// By how much records may grow before the needless ones are dropped, in bytes, besides as much again as was kept.
const SLACK_BYTES: usize = 4 << 10;
/// How long foreign records are kept at least, in ns, unless there are many.
const FOREIGN_NS: u64 = 10_000_000_000;
/// How many bytes of the latest foreign records are kept at least.
pub const FOREIGN_BYTES: usize = 256 << 10;
/// How long a foreign request that was sent again may still arrive for the first time, in ns.
const LATE_NS: u64 = 60_000_000_000;
/// Added to the age of a request, which is rounded, in ns.
const MARGIN_NS: u64 = 10_000_000;
/// In a full sync, the record with this number has [`Completions::complete_since`] as its answer.
const SINCE: u64 = 0;

/// A number for a foreign record of a request that does not block.
pub(crate) fn foreign_number() -> u64 {
    fastrand::u64(2..) & !1
}

/// One of the times that a request is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempt {
    /// The request's number; 0 if no record is kept of it.
    pub request: u64,
    /// How often it was sent before.
    pub before: u8,
    /// Whether it is recorded even if it changes nothing. If it ran again, it would run after later requests of its pipeline.
    pub is_followed: bool,
}

/// When a request was first sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Began {
    /// The version of the sender's map by then; `None` if the request is foreign.
    pub version: Option<u64>,
    /// How long ago, in ns.
    pub age_ns: u64,
}

/// What is known of a request that is sent again.
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    /// It has run, and this is the answer.
    Answer(Vec<u8>),
    /// It has not run, and no earlier attempt will.
    Nothing,
    /// It may have run.
    Unknown,
}

/// Records in one block of memory and in the form of effects, as they are written with each change and hardly ever read.
#[derive(Default)]
struct Records {
    bytes: Vec<u8>,
    /// Where those of the first `indexed` bytes begin. After a failover, thousands may be looked for.
    index: HashMap<u64, usize>,
    indexed: usize,
}

impl Records {
    #[inline]
    fn push(&mut self, request: u64, answer: Option<&[u8]>) {
        // Evicting keys would free none of it.
        crate::memory::aside(|| effect::write_complete(&mut self.bytes, request, answer));
    }

    fn find(&mut self, request: u64) -> Option<Found> {
        while let Some((number, _, len)) = first_completion(&self.bytes[self.indexed..]) {
            self.index.insert(number, self.indexed);
            self.indexed += len;
        }
        let (_, answer, _) = first_completion(&self.bytes[*self.index.get(&request)?..])?;
        Some(answer.map_or(Found::Unknown, |answer| Found::Answer(answer.to_vec())))
    }

    fn retain(&mut self, mut keeps: impl FnMut(u64, Option<&[u8]>) -> bool) {
        let (mut at, mut kept) = (0, 0);
        while let Some((request, answer, len)) = first_completion(&self.bytes[at..]) {
            if keeps(request, answer) {
                if at > kept {
                    self.bytes.copy_within(at..at + len, kept);
                }
                kept += len;
            }
            at += len;
        }
        self.bytes.truncate(kept);
        (self.index, self.indexed) = Default::default();
    }
}

/// A partition's records.
#[derive(Default)]
pub struct Completions {
    records: Records,
    /// The records that share long values with the keys, and the length of their answers.
    quoted: BTreeMap<u64, Quoted>,
    quoted_bytes: usize,
    /// The length that both kinds had after the last [`Completions::tidy`].
    kept_bytes: usize,
    /// No record is missing of a request that was first sent under this version of the map or a later one. `None` while the
    /// copy is not in sync, if it has come without its records.
    complete_since: Option<u64>,
    /// The foreign records from before and since `turned_ns`.
    foreign: [Records; 2],
    turned_ns: u64,
    /// Foreign records from before this time may be missing: those with even numbers, and those of requests that may block,
    /// which wait for longer.
    foreign_since_ns: [u64; 2],
    /// The latest attempt of each request that was sent again, and when it came.
    repeated: HashMap<u64, (u8, u64)>,
    /// What was known when requests were last taken out of `repeated`. An earlier attempt of these may yet arrive.
    settled: Option<Senders>,
}

impl Completions {
    /// Adds the record of a request that ran now, here or at the primary.
    #[inline]
    pub fn add(&mut self, request: u64, answer: Option<&[u8]>) {
        match answer {
            Some(version) if request == SINCE => {
                self.complete_since = version.try_into().ok().map(u64::from_le_bytes);
            }
            // The logs of 0.1.0 have this for a request that has made a consumer, and waits.
            Some([]) if request & 1 == 1 => {}
            _ => self.records.push(request, answer),
        }
    }

    /// [`Completions::add`] for an answer with quotes.
    pub(crate) fn add_quoted(&mut self, request: u64, answer: Option<Quoted>) {
        let Some(answer) = answer else { return self.add(request, None) };
        self.quoted_bytes += answer.bytes();
        self.quoted.insert(request, answer);
    }

    /// Removes all records, as the copy they belong to is replaced.
    pub fn restart(&mut self, now_ns: u64) {
        *self = Completions { turned_ns: now_ns, foreign_since_ns: [now_ns; 2], ..Completions::default() };
    }

    /// Notes that the copy gets all entries that are written under the map of `version`, and from then on.
    pub fn count_from(&mut self, version: u64) {
        self.complete_since.get_or_insert(version);
    }

    /// Appends the effects that give another copy these records.
    pub(crate) fn write_all(&self, effects: &mut Vec<u8>) {
        if let Some(version) = self.complete_since {
            effect::write_complete(effects, SINCE, Some(&version.to_le_bytes()));
            // A foreign one may turn out to be of a process that the map does not name yet.
            for records in self.foreign.iter().chain([&self.records]) {
                effects.extend_from_slice(&records.bytes);
            }
            for (request, answer) in &self.quoted {
                effect::write_complete(effects, *request, Some(&answer.join()));
            }
        }
    }

    /// Whether there is nothing that [`Completions::tidy`] could drop.
    pub(crate) fn is_empty(&self) -> bool {
        self.repeated.is_empty()
            && self.quoted.is_empty()
            && self.foreign.iter().chain([&self.records]).all(|all| all.bytes.is_empty())
    }

    /// Whether the records have grown enough for [`Completions::tidy`] to be worth its time.
    #[inline]
    pub(crate) fn has_grown(&self) -> bool {
        self.records.bytes.len() + self.quoted_bytes > 2 * self.kept_bytes + SLACK_BYTES
    }

    /// Drops the records that nobody waits for. `senders` must be no older than at the last call.
    pub(crate) fn tidy(&mut self, senders: &Senders, now_ns: u64) {
        let Completions { records, foreign: [older, newer], foreign_since_ns, .. } = self;
        records.retain(|request, answer| match senders.status(request) {
            Status::Foreign => {
                newer.push(request, answer);
                false
            }
            status => status == Status::Awaited,
        });
        self.quoted.retain(|request, answer| {
            let status = senders.status(*request);
            if status == Status::Foreign {
                newer.push(*request, Some(&answer.join()));
            }
            status == Status::Awaited
        });
        self.quoted_bytes = self.quoted.values().map(Quoted::bytes).sum();
        if now_ns.saturating_sub(self.turned_ns) >= FOREIGN_NS || newer.bytes.len() >= FOREIGN_BYTES {
            std::mem::replace(older, std::mem::take(newer)).retain(|request, answer| {
                match senders.status(request) {
                    Status::Awaited => records.push(request, answer),
                    Status::Foreign => foreign_since_ns[(request & 1) as usize] = self.turned_ns,
                    Status::Done => {}
                }
                false
            });
            self.turned_ns = now_ns;
        }
        self.kept_bytes = records.bytes.len() + self.quoted_bytes;
        crate::memory::aside(|| records.bytes.shrink_to(4 * (records.bytes.len() + SLACK_BYTES)));
        if !self.repeated.is_empty() {
            self.repeated.retain(|request, (_, at_ns)| match senders.status(*request) {
                Status::Foreign => now_ns.saturating_sub(*at_ns) < LATE_NS,
                status => status == Status::Awaited,
            });
            self.repeated.shrink_to_fit();
            self.settled = Some(senders.clone());
        }
    }

    /// Makes the attempts before this one [late](Completions::is_late).
    pub(crate) fn bar_earlier(&mut self, attempt: Attempt, now_ns: u64) {
        let latest = self.repeated.entry(attempt.request).or_default();
        *latest = (latest.0.max(attempt.before), now_ns);
    }

    /// Looks for the record of a request that `began` earlier. From now on, its earlier attempts are
    /// [late](Completions::is_late).
    pub fn find(&mut self, attempt: Attempt, began: Began, now_ns: u64) -> Found {
        self.bar_earlier(attempt, now_ns);
        if let Some(answer) = self.quoted.get(&attempt.request) {
            return Found::Answer(answer.join());
        }
        let [older, newer] = &mut self.foreign;
        let found = [&mut self.records, newer, older].into_iter().find_map(|all| all.find(attempt.request));
        let is_complete = match began.version {
            Some(version) => self.complete_since.is_some_and(|since| since <= version),
            None => {
                // Clocks may differ in speed by a tenth, as for leases.
                let sent_ns = now_ns.saturating_sub(began.age_ns + began.age_ns / 8 + MARGIN_NS);
                sent_ns >= self.foreign_since_ns[(attempt.request & 1) as usize]
            }
        };
        found.unwrap_or(if is_complete { Found::Nothing } else { Found::Unknown })
    }

    /// Prefetches the place of the next record.
    #[inline]
    pub(super) fn prefetch(&self) {
        crate::store::prefetch::prefetch(self.records.bytes.as_ptr_range().end);
    }

    /// Whether a later attempt has arrived before this one, which must not run any more.
    #[inline]
    pub fn is_late(&self, attempt: Attempt) -> bool {
        attempt.request != 0
            && (self.repeated.get(&attempt.request).is_some_and(|(latest, _)| *latest > attempt.before)
                || self.settled.as_ref().is_some_and(|all| all.status(attempt.request) == Status::Done))
    }
}

#[cfg(test)]
mod tests;
