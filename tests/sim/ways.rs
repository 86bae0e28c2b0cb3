//! The ways that requests can take. A test fails if one that it is meant for never occurs.

use crate::consensus::place;
use crate::sessions::Workload;
use shoal::internals::state::transaction::{Answer, Ask, End, Status, Values, Work};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    /// A transaction has run before its vote.
    Locked,
    /// A partition has run its share of one in its turn.
    Ordered,
    DelegatedScript,
    DelegatedCommand,
    Mirrored,
    Watched,
    ReadOnly,
    /// A coordinator has got results from a partition's record, as it has missed an answer.
    Recovered,
    /// Another node than the coordinator has asked for an outcome.
    Settled,
    /// A forwarded request has met an ordered transaction, and had to become one.
    Strayed,
    /// A plain request has waited for its key.
    ReadWaited,
    WriteWaited,
    /// A replica has answered a read.
    ReadLocally,
    /// A request that may have run was sent again.
    Retried,
    /// Stages of a pipeline have run as one transaction.
    Combined,
    /// A forwarded script has needed a key of another partition.
    ScriptStrayed,
    /// A string was stored compressed.
    Compressed,
}

impl Way {
    /// The ways that a `workload` is meant to test.
    pub fn due_in(workload: Workload) -> &'static [Way] {
        use Way::*;
        match workload {
            Workload::Hot => &[
                Locked,
                Ordered,
                DelegatedScript,
                DelegatedCommand,
                Mirrored,
                Watched,
                ReadOnly,
                Recovered,
                Settled,
                Strayed,
                ReadWaited,
                WriteWaited,
                ReadLocally,
            ],
            Workload::Pipelines => &[Retried, Combined, ScriptStrayed, ReadLocally],
            Workload::Lists | Workload::Messages => &[Retried, Combined],
            Workload::Bulk => &[Locked, Combined, ReadOnly, ReadLocally],
            Workload::Flushes => &[Retried, Compressed],
        }
    }

    /// What a message of node `at` and its answer show.
    pub fn of(at: usize, ask: &Ask, answer: &Answer) -> Option<Way> {
        let watches = |work: &Work| matches!(work, Work::Require(..));
        let mirrors = |work: &Work| matches!(work, Work::Copy { values: Values::Small(_), .. });
        let has_results = |(_, status): &(u8, Status)| match status {
            Status::Voted(record) | Status::Committed(record) => {
                !record.results.is_empty() && !record.is_decided_elsewhere
            }
            Status::Aborted | Status::Open => false,
        };
        Some(match (ask, answer) {
            (Ask::Step(step), Answer::Voted(..) | Answer::Proposed { .. })
                if step.work.iter().any(watches) =>
            {
                Way::Watched
            }
            (Ask::Step(_), Answer::Voted(..)) => Way::Locked,
            (Ask::Step(step), Answer::Stepped(_)) if step.work.iter().any(mirrors) => Way::Mirrored,
            (Ask::Step(step), Answer::Concluded(_)) if step.end == End::Release => Way::ReadOnly,
            (Ask::Commit { place: Some(_), .. }, Answer::Statuses(all)) if all.iter().any(has_results) => {
                Way::Ordered
            }
            (Ask::Delegate(delegation), Answer::Statuses(_)) => {
                let is_script = delegation.call.args.as_args()[0].starts_with(b"EVAL");
                if is_script { Way::DelegatedScript } else { Way::DelegatedCommand }
            }
            (Ask::Poll { id, .. }, Answer::Statuses(_)) if place(id.node) != at => Way::Settled,
            (Ask::Poll { gives_up: true, .. }, Answer::Statuses(all)) if all.iter().any(has_results) => {
                Way::Recovered
            }
            _ => return None,
        })
    }
}
