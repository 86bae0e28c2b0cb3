//! The replica's side of a catch-up: it answers its primary's queries, and knows which records belong to the present attempt.
//!
//! Queries and records travel on different links, and a primary may give up an attempt and begin another. So both name their attempt.
//!
//! Invariant: from the first query of an attempt until its last record, no record but its own changes the copy.

use super::comparing::describe;
use super::messages::{Answer, Answers, Ask, Cause, Query};
use super::survey::Survey;
use crate::state::State;
use crate::state::keyspace::lazyfree::Lazyfree;
use crate::state::keyspace::partition::{DbKey, Partition};
use crate::state::log::item::Item;
use crate::state::replication::{Head, Role};
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering::Relaxed;

/// The most slices of survey work that are done for one batch of queries.
const SLICES_PER_BATCH: usize = 64;
/// The most bytes of key names in one answer. Once a batch has this many, its other queries get [`Answer::Later`].
/// Leases are renewed over the same link, and larger messages would delay them.
const MAX_NAME_BYTES: usize = 256 << 10;

/// Identifies a catch-up within an epoch. A later one is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Attempt {
    /// The number of the stream that carries its records.
    pub(crate) stream: u64,
    /// The version of the map under which it was started.
    pub(crate) version: u64,
}

impl Attempt {
    /// The attempt that a record of a catch-up belongs to.
    pub(crate) fn of(head: Head) -> Attempt {
        Attempt { stream: head.stream, version: head.origin }
    }
}

/// The latest catch-up that a replica has heard of in this epoch.
pub(crate) struct Incoming {
    pub(crate) attempt: Attempt,
    stage: Stage,
}

enum Stage {
    /// No part has come yet, or those that came have been undone. A survey is made if the primary asks for checksums.
    Asked(Option<Box<Survey>>),
    Receiving,
    Done,
}

impl Incoming {
    pub(crate) fn receiving(attempt: Attempt) -> Incoming {
        Incoming { attempt, stage: Stage::Receiving }
    }

    pub(crate) fn done(attempt: Attempt) -> Incoming {
        Incoming { attempt, stage: Stage::Done }
    }

    /// Whether parts are arriving through `stream`.
    pub(crate) fn is_receiving(&self, stream: u64) -> bool {
        matches!(self.stage, Stage::Receiving) && self.attempt.stream == stream
    }

    /// Whether an entry from `stream` was meant for a copy that has been given up, and must not be applied to this one.
    #[inline]
    pub(crate) fn excludes(&self, stream: u64) -> bool {
        !matches!(self.stage, Stage::Done) && stream <= self.attempt.stream
    }
}

impl Partition {
    /// Makes `attempt` the current catch-up, and abandons any earlier one. Returns false if a later one is known.
    /// `number` is the number of this partition.
    pub(crate) fn expect_catch_up(&mut self, number: u8, attempt: Attempt, lazyfree: &Lazyfree) -> bool {
        let Some(own) = self.replication.as_mut().filter(|own| own.stream <= attempt.stream) else {
            return false;
        };
        let known = own.incoming.as_ref().map(|incoming| incoming.attempt);
        if known < Some(attempt) {
            own.incoming = Some(Incoming { attempt, stage: Stage::Asked(None) });
            self.abandon_catch_up(number, lazyfree);
        }
        known <= Some(attempt)
    }

    /// Undoes an unfinished catch-up, if the copy was complete before. Its further parts are ignored.
    pub(crate) fn abandon_catch_up(&mut self, number: u8, lazyfree: &Lazyfree) {
        let had_fallback = self.has_fallback();
        self.fall_back(lazyfree);
        let Some(own) = &mut self.replication else { return };
        if had_fallback {
            own.log(Item::FallBack(number));
        }
        if let Some(incoming) =
            own.incoming.as_mut().filter(|incoming| !matches!(incoming.stage, Stage::Done))
        {
            incoming.stage = Stage::Asked(None);
        }
    }

    /// The answer to `query`; `None` if this has only done a slice of the work.
    fn answer(&mut self, query: &Query, state: &State) -> Option<Answer> {
        // An outdated query needs no real answer: the primary will learn from the map that this copy has been given up,
        // or that another primary has taken over.
        let is_replica = self
            .replication
            .as_ref()
            .is_some_and(|own| own.epoch == query.epoch && own.role == Role::Replica);
        if !is_replica || !self.expect_catch_up(query.partition, query.attempt, &state.lazyfree) {
            return Some(Answer::Later);
        }
        let own = self.replication.as_deref_mut().expect("it has a role");
        if let Ask::Values(questions) = &query.ask {
            // The query may have overtaken the first record.
            let has_begun = own.incoming.as_ref().is_some_and(|own| own.is_receiving(query.attempt.stream));
            return if has_begun { self.describe_values(questions) } else { Some(Answer::Later) };
        }
        let last = own.last_entry();
        let survey = match &mut own.incoming {
            Some(Incoming { stage: Stage::Asked(survey), .. }) if own.is_whole => survey,
            _ if own.was_dropped_for_memory => return Some(Answer::Full(Cause::Memory)),
            _ => return Some(Answer::Full(Cause::NoCopy)),
        };
        match &query.ask {
            Ask::History(spans) => {
                // A copy from disk lacks stale values, as snapshots omit them, including the one that begins a log. The
                // history does not show that, so only a comparison finds them.
                let lacks_stale = own.restored.is_some_and(|restored| restored.behind_since_ns.is_none())
                    && state.caches.all().iter().any(|cache| cache.stale_ms > 0);
                // After a fork of the metadata, other entries may have had the same numbers.
                let may_have_forked = own.restored.is_some() && state.cluster.has_forked.load(Relaxed);
                let common =
                    if lacks_stale || may_have_forked { None } else { own.history.last_common(spans) };
                let keys = common.and_then(|common| own.history.changed_after(common));
                let keys = keys.filter(|keys| name_bytes(keys) <= MAX_NAME_BYTES);
                Some(Answer::History {
                    last,
                    common: keys.as_ref().and(common),
                    keys: keys.into_iter().flatten().collect(),
                })
            }
            Ask::Total { seed, skipped } => {
                survey.take_if(|survey| survey.seed != *seed);
                let survey = survey.get_or_insert_with(|| Box::new(Survey::new(*seed, *skipped)));
                survey.advance(&self.dbs);
                survey.is_done().then_some(Answer::Total(survey.total))
            }
            Ask::Ranges { splits, singles } => {
                let survey = survey.as_ref().filter(|survey| survey.is_done());
                let answer = survey.and_then(|survey| describe(survey, &self.dbs, splits, singles));
                Some(
                    answer
                        .filter(|answer| answer.name_bytes() <= MAX_NAME_BYTES)
                        .unwrap_or(Answer::Full(Cause::MostlyChanged)),
                )
            }
            Ask::Values(_) => unreachable!("it has been answered"),
        }
    }
}

impl Answer {
    fn name_bytes(&self) -> usize {
        match self {
            Answer::History { keys, .. } => name_bytes(keys),
            Answer::Ranges { singles, .. } => name_bytes(singles.iter().flatten()),
            Answer::Values(replies) => postcard::serialized_size(replies).unwrap_or(0),
            Answer::Later | Answer::Full(_) | Answer::Total(_) => 0,
        }
    }
}

fn name_bytes<'k>(keys: impl IntoIterator<Item = &'k DbKey>) -> usize {
    keys.into_iter().map(|(_, key)| key.len()).sum()
}

/// Answers a primary's `queries`. That may take some ten milliseconds, in which each partition is locked only briefly.
pub fn answer(state: &State, queries: &[Query]) -> Answers {
    let mut slices = 0;
    let mut bytes = 0;
    let answer = |query: &Query| {
        while state.cluster.version() >= query.attempt.version
            && bytes < MAX_NAME_BYTES
            && let Some(mut partition) = state.keyspace.enter_unless_scripted(query.partition)
        {
            if let Some(answer) = partition.answer(query, state) {
                bytes += answer.name_bytes();
                return answer;
            }
            slices += 1;
            if slices >= SLICES_PER_BATCH {
                break;
            }
        }
        Answer::Later
    };
    Vec::from_iter(queries.iter().map(answer)).into()
}
