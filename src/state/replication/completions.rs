//! Records of the changes that a partition has made for clients of other nodes.
//!
//! If a link ends before the answer to a change has arrived, the client's node cannot know whether the change was made.
//! So it asks again, and the partition answers from its record, or makes the change now if there is none. The record is
//! part of the change's entry, so that a replica which becomes the primary has both or neither.
//!
//! This is RIFL (Lee et al., "Implementing Linearizability at Large Scale and Low Latency", SOSP 2015), but records are
//! not kept until clients have acknowledged their answers. A partition keeps the latest ones, and knows since when none
//! is missing. Requests on their way when a primary dies are among its last, so that is enough.

/// The number of records in a batch. A partition keeps one to two batches of each kind.
const BATCH: usize = 64;
/// The length from which a batch is full.
const BATCH_BYTES: usize = 8 << 10;
/// Longer answers are not kept. Jobs that a worker takes out of a queue are seldom longer.
pub const MAX_ANSWER_BYTES: usize = 32 << 10;
/// How long a request that was sent again may still arrive for the first time, in ns.
const LATE_NS: u64 = 60_000_000_000;
/// Added to the age of a request, which is rounded, in ns.
const MARGIN_NS: u64 = 10_000_000;

/// A new number for a request. Those of requests that may block are odd, and have records of their own: others would drive
/// them out while such a request waits. Of two that wait for one key, the older one is served first, so few are served
/// while a request waits.
pub fn number(may_block: bool) -> u64 {
    (fastrand::u64(2..) & !1) | u64::from(may_block)
}

/// One of the times that a request is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempt {
    /// The request's [`number`]; 0 if no record is kept of it.
    pub request: u64,
    /// How often it was sent before.
    pub before: u8,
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

/// Records in one block of memory, as they are written with each change and hardly ever read: the request's number, the
/// answer's length plus one, or 0 if it is too long, and the answer.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    count: usize,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.count >= BATCH || self.bytes.len() >= BATCH_BYTES
    }

    fn push(&mut self, request: u64, answer: Option<&[u8]>) {
        let answer = answer.filter(|answer| answer.len() <= MAX_ANSWER_BYTES);
        let length = answer.map_or(0, |answer| answer.len() as u16 + 1);
        self.bytes.extend_from_slice(&request.to_le_bytes());
        self.bytes.extend_from_slice(&length.to_le_bytes());
        self.bytes.extend_from_slice(answer.unwrap_or_default());
        self.count += 1;
    }

    fn find(&self, request: u64) -> Option<Found> {
        let mut rest = self.bytes.as_slice();
        while let Some((number, after)) = rest.split_first_chunk()
            && let Some((length, after)) = after.split_first_chunk()
        {
            let length = u16::from_le_bytes(*length);
            let (answer, after) = after.split_at(usize::from(length.saturating_sub(1)));
            if u64::from_le_bytes(*number) == request {
                return Some(if length == 0 { Found::Unknown } else { Found::Answer(answer.to_vec()) });
            }
            rest = after;
        }
        None
    }
}

/// The records of one kind.
#[derive(Default)]
struct Log {
    newer: Batch,
    older: Batch,
    /// When `older` was full.
    older_until_ns: u64,
    /// Records of changes before this time may be missing.
    since_ns: u64,
}

impl Log {
    /// Asks for the time only once a batch.
    fn push(&mut self, request: u64, answer: Option<&[u8]>, now_ns: impl FnOnce() -> u64) {
        if self.newer.is_full() {
            std::mem::swap(&mut self.newer, &mut self.older);
            self.newer.bytes.clear();
            self.newer.bytes.shrink_to(2 * BATCH_BYTES);
            self.newer.count = 0;
            (self.since_ns, self.older_until_ns) = (self.older_until_ns, now_ns());
        }
        self.newer.push(request, answer);
    }

    fn find(&self, request: u64) -> Option<Found> {
        self.newer.find(request).or_else(|| self.older.find(request))
    }
}

/// A partition's records.
#[derive(Default)]
pub struct Completions {
    /// Those of requests that answer at once, and of those that may block.
    logs: [Log; 2],
    /// Requests that were sent again, and when.
    repeated: Vec<(Attempt, u64)>,
}

impl Completions {
    /// Adds the record of a change that was made now, here or at the primary.
    pub fn add(&mut self, request: u64, answer: Option<&[u8]>, now_ns: impl FnOnce() -> u64) {
        self.logs[(request & 1) as usize].push(request, answer, now_ns);
    }

    /// Removes all records, as the copy they belong to is replaced.
    pub fn restart(&mut self, now_ns: u64) {
        self.logs =
            [now_ns; 2].map(|now_ns| Log { since_ns: now_ns, older_until_ns: now_ns, ..Log::default() });
    }

    /// Looks for the record of a request that was first sent `age_ns` ago. From now on, its earlier attempts are
    /// [late](Completions::is_late).
    pub fn find(&mut self, attempt: Attempt, age_ns: u64, now_ns: u64) -> Found {
        let is_other = |other: &Attempt| other.request == attempt.request && *other != attempt;
        let was_repeated = self.repeated.iter().any(|(other, _)| is_other(other));
        self.repeated.retain(|(other, at_ns)| {
            other.request != attempt.request && now_ns.saturating_sub(*at_ns) < LATE_NS
        });
        self.repeated.push((attempt, now_ns));
        let log = &self.logs[(attempt.request & 1) as usize];
        if let Some(found) = log.find(attempt.request) {
            return found;
        }
        // Clocks may differ in speed by a tenth, as for leases.
        let sent_ns = now_ns.saturating_sub(age_ns + age_ns / 8 + MARGIN_NS);
        // An earlier repetition may have run and changed nothing, which leaves no record.
        if was_repeated || sent_ns < log.since_ns { Found::Unknown } else { Found::Nothing }
    }

    /// The recorded answer to a request, if there is one.
    pub fn answer_to(&self, request: u64) -> Option<Vec<u8>> {
        match self.logs[(request & 1) as usize].find(request) {
            Some(Found::Answer(answer)) => Some(answer),
            _ => None,
        }
    }

    /// Whether a later attempt has arrived before this one, which must not run any more.
    #[inline]
    pub fn is_late(&self, attempt: Attempt) -> bool {
        self.repeated
            .iter()
            .any(|(other, _)| other.request == attempt.request && other.before > attempt.before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn attempt(request: u64, before: u8) -> Attempt {
        Attempt { request, before }
    }

    #[test]
    fn a_change_is_answered_as_before_and_made_only_once() {
        let mut all = Completions::default();
        all.add(7, Some(b":1\r\n"), || 10 * SECOND);
        all.add(8, Some(&[b'x'; MAX_ANSWER_BYTES + 1]), || 10 * SECOND);
        let now_ns = 11 * SECOND;
        assert_eq!(all.find(attempt(7, 1), SECOND, now_ns), Found::Answer(b":1\r\n".to_vec()));
        assert_eq!(all.find(attempt(8, 1), SECOND, now_ns), Found::Unknown);
        assert!(!all.is_late(attempt(9, 0)));
        assert_eq!(all.find(attempt(9, 1), SECOND, now_ns), Found::Nothing);
        // The first attempt arrives now, and the second one is tried again, as its partition was locked.
        assert!(all.is_late(attempt(9, 0)) && !all.is_late(attempt(9, 1)));
        assert_eq!(all.find(attempt(9, 1), SECOND, now_ns), Found::Nothing);
        assert_eq!(all.find(attempt(9, 2), SECOND, now_ns), Found::Unknown);
        assert!(all.is_late(attempt(9, 1)));
    }

    #[test]
    fn nothing_is_claimed_of_a_time_without_records() {
        let mut all = Completions::default();
        all.restart(5 * SECOND);
        assert_eq!(all.find(attempt(1, 1), 2 * SECOND, 6 * SECOND), Found::Unknown);
        assert_eq!(all.find(attempt(2, 1), SECOND / 2, 6 * SECOND), Found::Nothing);
        // Three batches of which the first is forgotten: it was full when the second began.
        let batch = BATCH as u64;
        (0..=2 * batch).for_each(|nth| all.add(100 + 2 * nth, Some(b"x"), || (20 + nth) * SECOND));
        let now_ns = (20 + 2 * batch) * SECOND;
        let mut find = |request, sent_s| all.find(attempt(request, 1), now_ns - sent_s * SECOND, now_ns);
        assert_eq!(find(100, 20 + batch - 2), Found::Unknown);
        assert_eq!(find(100 + 2 * batch, 20 + batch), Found::Answer(b"x".to_vec()));
        assert_eq!(find(4, 20 + 2 * batch - 1), Found::Nothing);
        // A request that has been blocked since then was not served.
        assert_eq!(find(5, 22), Found::Nothing);
        let long = [b'x'; MAX_ANSWER_BYTES];
        (0..7).for_each(|nth| all.add(101 + 2 * nth, Some(&long), || (30 + nth) * SECOND));
        assert_eq!(all.find(attempt(101, 1), now_ns - 30 * SECOND, now_ns), Found::Unknown);
        assert_eq!(all.find(attempt(113, 1), now_ns - 36 * SECOND, now_ns), Found::Answer(long.to_vec()));
    }
}
