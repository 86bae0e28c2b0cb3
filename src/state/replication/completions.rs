//! Records of the requests that a partition has run for clients of other nodes.
//!
//! If a link ends before the answer to a change has arrived, the client's node cannot know whether the change was made.
//! So it asks again, and the partition answers from its record, or makes the change now if there is none. The record is
//! part of the change's entry, so that a replica which becomes the primary has both or neither, and a catch-up ends with
//! the records.
//!
//! This is RIFL (Lee et al., "Implementing Linearizability at Large Scale and Low Latency", SOSP 2015): a record is kept
//! until the client's node has said that it no longer waits (`state/cluster/awaited.rs`). So no clock decides whether a
//! request may run.
//!
//! No such report comes for *foreign* records: those of a process that has ended, or that a replica has yet to hear of. They are
//! kept for [`FORGET_NS`], unless there are many. The greatest number that is dropped is kept for as long again, and then while
//! its process is known. A retry comes by a link, which makes it known.
//!
//! A new replica may lack older records, so it notes the version of the map from which it has them all. A retry names the
//! version under which it was first sent. Together, these tell whether a missing record proves that the request did not run.

use super::effect::{self, first_completion};
use super::quotes::Quoted;
use crate::state::cluster::awaited::{Senders, Status};
use crate::state::cluster::gateways::FORGET_NS;
use hashbrown::HashMap;
use std::collections::BTreeMap;

/// Records are tidied once they take twice the bytes that the last tidying kept, plus this many.
const SLACK_BYTES: usize = 4 << 10;
/// How many bytes of the latest foreign records are kept at least.
pub const FOREIGN_BYTES: usize = 256 << 10;
/// The request number of the pseudo-records by which a catch-up says which records may be missing. An answer of 8 bytes
/// is [`Completions::complete_since`]. One of 9 bytes is a number from [`Completions::dropped`] and a padding byte.
const COMPLETE_SINCE_RECORD: u64 = 0;

/// One attempt to send a request: the first, or a retry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempt {
    /// The request's number; 0 if no record is kept of it.
    pub request: u64,
    /// How often it was sent before.
    pub before: u8,
    /// Whether later requests of its pipeline follow it. It is then recorded even if it changes nothing, because a
    /// retry would run after them.
    pub(crate) is_followed: bool,
}

/// A mark of a foreign request lasts for at least [`FORGET_NS`], in which its process may open a link and become known.
#[derive(Clone, Copy, Default, PartialEq)]
enum Age {
    #[default]
    New,
    Old,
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

/// The range of request numbers that `request` lies in. It approximates the sending process, as two processes hardly
/// ever use the same range.
fn range_of(request: u64) -> u64 {
    request >> 32
}

/// Records, encoded as effects in one buffer. That is cheap to append to, which matters because each change writes a
/// record and few are ever read.
#[derive(Default)]
struct Records {
    bytes: Vec<u8>,
    /// The offset of each record, by request. It is built on demand, as a failover may bring thousands of lookups.
    index: HashMap<u64, usize>,
    /// The length of the prefix of `bytes` that `index` covers.
    indexed: usize,
}

impl Records {
    #[inline]
    fn push(&mut self, request: u64, answer: Option<&[u8]>) {
        // Records do not count against `maxmemory`, because evicting keys would not free them.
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
        let mut at = 0;
        let mut kept = 0;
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
        self.index = HashMap::new();
        self.indexed = 0;
    }
}

/// A partition's records.
#[derive(Default)]
pub struct Completions {
    records: Records,
    /// The records that share long values with the keys.
    quoted: BTreeMap<u64, Quoted>,
    /// The total length of the answers in `quoted`.
    quoted_bytes: usize,
    /// The bytes in `records` and `quoted` after the last [`Completions::tidy`].
    kept_bytes: usize,
    /// The copy has the records of all requests first sent under this version of the map or a later one. `None` if the
    /// copy was made without its records and is not in sync yet.
    complete_since: Option<u64>,
    /// Two generations of foreign records: from before `rotated_ns`, and since then. A rotation drops the older one.
    foreign: [Records; 2],
    rotated_ns: u64,
    /// For each [range](range_of) of requests, the greatest number whose record was dropped as foreign. If its process retries after
    /// all, a missing record is no proof that the request did not run.
    dropped: BTreeMap<u64, (u64, Age)>,
    /// The latest attempt of each request that was sent again.
    repeated: HashMap<u64, (u8, Age)>,
    /// When the marks in these two have last aged.
    aged_ns: u64,
    /// The senders' reports when `repeated` was last pruned. A late attempt of a request that was removed from it is
    /// recognized by these.
    settled: Option<Senders>,
}

impl Completions {
    /// Adds the record of a request that ran now, here or at the primary.
    #[inline]
    pub fn add(&mut self, request: u64, answer: Option<&[u8]>) {
        match answer {
            Some([number @ .., _])
                if request == COMPLETE_SINCE_RECORD
                    && let Ok(number) = number.try_into() =>
            {
                let number = u64::from_le_bytes(number);
                self.dropped.insert(range_of(number), (number, Age::New));
            }
            Some(version) if request == COMPLETE_SINCE_RECORD => {
                self.complete_since = version.try_into().ok().map(u64::from_le_bytes);
            }
            // Logs of 0.1.0 record an empty answer for a request that has created a consumer and is still blocked. Its number is odd.
            Some([]) if request & 1 == 1 => {}
            _ => self.records.push(request, answer),
        }
    }

    /// [`Completions::add`] for an answer with quotes. With `None`, a retry learns only that the request may have run.
    pub(crate) fn add_quoted(&mut self, request: u64, answer: Option<Quoted>) {
        let Some(answer) = answer else { return self.add(request, None) };
        self.quoted_bytes += answer.bytes();
        self.quoted.insert(request, answer);
    }

    /// The bytes of the buffer to which records are added.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.records.bytes.len()
    }

    /// Removes all records, as the copy they belong to is replaced.
    pub fn restart(&mut self, now_ns: u64) {
        *self = Completions { rotated_ns: now_ns, ..Completions::default() };
    }

    /// Notes that the copy gets all entries that are written under the map of `version`, and from then on.
    pub fn count_from(&mut self, version: u64) {
        self.complete_since.get_or_insert(version);
    }

    /// Appends the effects that give another copy these records.
    pub(crate) fn write_all(&self, effects: &mut Vec<u8>) {
        if let Some(version) = self.complete_since {
            for (number, _) in self.dropped.values() {
                effect::write_complete(
                    effects,
                    COMPLETE_SINCE_RECORD,
                    Some(&[&number.to_le_bytes()[..], &[0]].concat()),
                );
            }
            effect::write_complete(effects, COMPLETE_SINCE_RECORD, Some(&version.to_le_bytes()));
            // Foreign records are included: one may belong to a new process that the map does not name yet.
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
            && self.dropped.is_empty()
            && self.foreign.iter().chain([&self.records]).all(|records| records.bytes.is_empty())
    }

    /// Whether the records have grown enough for [`Completions::tidy`] to be worth its time.
    #[inline]
    pub(crate) fn has_grown(&self) -> bool {
        self.records.bytes.len() + self.quoted_bytes > 2 * self.kept_bytes + SLACK_BYTES
    }

    /// Drops the records that nobody waits for. `senders` must be no older than at the last call.
    pub(crate) fn tidy(&mut self, senders: &Senders, now_ns: u64) {
        let Completions { records, foreign: [older, newer], .. } = self;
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
        // Rotate the generations of foreign records. One whose sender has become known meanwhile is kept as usual.
        if now_ns.saturating_sub(self.rotated_ns) >= FORGET_NS || newer.bytes.len() >= FOREIGN_BYTES {
            std::mem::replace(older, std::mem::take(newer)).retain(|request, answer| {
                match senders.status(request) {
                    Status::Awaited => records.push(request, answer),
                    Status::Foreign => {
                        let latest = self.dropped.entry(range_of(request)).or_default();
                        *latest = (request.max(latest.0), Age::New);
                    }
                    Status::Done => {}
                }
                false
            });
            self.rotated_ns = now_ns;
        }
        self.kept_bytes = records.bytes.len() + self.quoted_bytes;
        crate::memory::aside(|| records.bytes.shrink_to(4 * (records.bytes.len() + SLACK_BYTES)));
        let is_ageing = now_ns.saturating_sub(self.aged_ns) >= FORGET_NS;
        let lasts = |age: &mut Age| !is_ageing || std::mem::replace(age, Age::Old) == Age::New;
        if is_ageing {
            self.aged_ns = now_ns;
            self.dropped.retain(|_, (number, age)| lasts(age) || senders.status(*number) != Status::Foreign);
        }
        if !self.repeated.is_empty() {
            self.repeated.retain(|request, (_, age)| match senders.status(*request) {
                // A coordinator of 0.4.0 may still open a link for its vote.
                Status::Foreign => lasts(age),
                status => status == Status::Awaited,
            });
            self.repeated.shrink_to_fit();
            self.settled = Some(senders.clone());
        }
    }

    /// Marks all earlier attempts of the same request as [late](Completions::is_late), so that they never run.
    pub(crate) fn reject_earlier_attempts(&mut self, attempt: Attempt) {
        let latest = self.repeated.entry(attempt.request).or_default();
        *latest = (attempt.before.max(latest.0), Age::New);
    }

    /// Looks for the record of a request that was first sent under the map of `version`; `None` if its record may be
    /// forgotten without a trace. From now on, its earlier attempts are [late](Completions::is_late).
    pub(crate) fn find(&mut self, attempt: Attempt, version: Option<u64>) -> Found {
        self.reject_earlier_attempts(attempt);
        if let Some(answer) = self.quoted.get(&attempt.request) {
            return Found::Answer(answer.join());
        }
        let [older, newer] = &mut self.foreign;
        let found =
            [&mut self.records, newer, older].into_iter().find_map(|records| records.find(attempt.request));
        // A missing record proves that the request did not run only if this copy would still have its record.
        let is_complete = version.zip(self.complete_since).is_some_and(|(version, since)| since <= version)
            && self
                .dropped
                .get(&range_of(attempt.request))
                .is_none_or(|(greatest, _)| attempt.request > *greatest);
        found.unwrap_or(if is_complete { Found::Nothing } else { Found::Unknown })
    }

    /// Prefetches the place of the next record.
    #[inline]
    pub(super) fn prefetch(&self) {
        crate::store::prefetch::prefetch(self.records.bytes.as_ptr_range().end);
    }

    /// Whether `attempt` must not run, because a later attempt has overtaken it or its sender no longer waits.
    #[inline]
    pub(crate) fn is_late(&self, attempt: Attempt) -> bool {
        if attempt.request == 0 {
            return false;
        }
        let is_overtaken =
            self.repeated.get(&attempt.request).is_some_and(|(latest, _)| *latest > attempt.before);
        is_overtaken
            || self.settled.as_ref().is_some_and(|senders| senders.status(attempt.request) == Status::Done)
    }
}

#[cfg(test)]
mod tests;
