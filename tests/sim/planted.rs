//! Bugs planted on purpose, to verify that the checks find them. They are implemented here, around the
//! simulated parts, which do not know of them.

use crate::ambushes::{Ambush, Harm, Message, Moment, Party, Plan};
use crate::sessions::Workload;
use crate::world::{Setting, Trace, World};
use shoal::internals::cluster::hint_holders;
use shoal::internals::cluster::metadata::{Change, Metadata};
use shoal::internals::routing::header::{FOLLOWS, RequestHeader, TRACKS};
use shoal::internals::state::keyspace::partition::partition_of;
use shoal::internals::state::replication::completions::Attempt;
use shoal::internals::state::replication::{Record, ReplicationStream};
use shoal::internals::state::transaction::{Answer, Ask, End, Seen, Status, Step, Work};
use shoal::internals::transaction::participant;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

/// A bug that takes effect always or occasionally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Replies do not wait for replicas.
    AcknowledgesEarly,
    /// A node continues to serve after its lease has expired.
    OutstaysItsLease,
    /// A replica answers reads after its primary's pledge has ended.
    OutstaysItsReadLease,
    /// A node that is not in sync becomes primary.
    PromotesAnyone,
    /// A new primary continues in the previous epoch.
    KeepsEpochs,
    /// A replica applies an entry twice.
    AppliesTwice,
    /// A replica skips an entry.
    LeavesOut,
    /// A forwarded request is run although the node has meanwhile lost the partition and regained it.
    RunsLate,
    /// A hint holder does not tell a new primary what it keeps.
    WithholdsHints,
    /// A request that is sent again is run without a look at the records.
    RunsTwice,
    /// A partition drops records without a trace while a retry is on its way.
    DropsAwaitedRecords,
    /// Hint holders stand in for a replica that lacks the first entry of the epoch.
    StandsInBeforeTheEpoch,
    /// Hint holders stand in for an in-sync replica that lacks a part of its full sync.
    StandsInDuringFullSync,
    /// Entries that a new primary passes on count as written in its own epoch.
    RelabelsEntries,
    /// Hint holders change before all members know the number of copies.
    HurriesHintHolders,
    /// A coordinator takes a vote whose answer was lost for one that was not sent.
    RetriesVotes,
    /// A coordinator takes the lost answer to a delegation for a refusal.
    RetriesDelegations,
    /// A node that misses the coordinator aborts the transaction, whatever other nodes say.
    SettlesByAborting,
    /// An ordered transaction runs when its commit arrives, without waiting for its turn.
    CommitsOutOfTurn,
    /// No node raises its horizon for another.
    RaisesNoHorizons,
    /// Only the participants of a transaction raise their horizons.
    RaisesOnlyParticipants,
    /// A partition forgets the results of its share once it has sent them.
    ForgetsResults,
    /// A watched key counts as unchanged once its partition has another primary.
    MissesWatchedChanges,
    /// No record is kept of what a blocked request takes.
    ForgetsServedPops,
    /// A blocked request stays at a node that no longer serves its keys.
    SleepsThroughMoves,
    /// A read whose answer was lost is run again, whatever follows it in its pipeline.
    RepeatsFollowedReads,
    /// A forwarded request runs although the one before it in its pipeline was refused.
    OvertakesRefused,
    /// A forwarded script has all rights.
    IgnoresUsers,
    /// The keys of forwarded reads are not tracked.
    TracksNothing,
    /// The messages of a forwarded request do not wait for those of earlier ones.
    HoldsNoMessages,
    /// Each node sends its messages straight to the subscribers' nodes, as beside a member of 0.4.0.
    HasNoHub,
    /// As `RunsTwice`, but only for a sender that is in no map.
    RunsTwiceForGateways,
    /// A part of a split read always reports that its keys are unchanged.
    TrustsSplitReads,
    /// A single read of a pipeline always reports that its key is unchanged.
    TrustsPipelinedReads,
    /// A participant runs the appends of a combined transaction backwards.
    ReversesCombined,
    /// As `CommitsOutOfTurn`, but among bulk commands, so that two MSETs leave a mix.
    MixesBulkWrites,
    /// A participant undoes its part of a bulk write when it is told to commit.
    UndoesAtCommit,
    /// A participant skips its part of a flush.
    MissesFlushes,
    /// A former primary that catches up does not name the keys of its writes that nobody else has got.
    KeepsUnconfirmedWrites,
    /// A catch-up leaves out the keys of the first entry that the copy has missed.
    SkipsFirstMissedEntry,
    /// A comparison overlooks the keys that only the replica has.
    KeepsDeletedKeys,
    /// A patch overlooks the members that only the replica has.
    KeepsRemovedMembers,
    /// A primary takes entries for arrived that its replica has refused.
    OverlooksRefusals,
    /// A replica refuses the whole stream for one record. `refusals.rs` looks for this one.
    RefusesWholeStreams,
}

/// Within how many seeds each bug must be found. Its [`setting`] should let at least one seed in ten find it: then no change
/// of timing or of the order of random draws makes all of them miss it.
const SEEDS: u64 = 100;

/// Each bug, and words of the expected failure.
const FAULTS: [(Fault, &[&str]); 42] = [
    (Fault::KeepsUnconfirmedWrites, &["differs after catching up"]),
    (Fault::SkipsFirstMissedEntry, &["differs after catching up"]),
    (Fault::KeepsDeletedKeys, &["differs after catching up"]),
    (Fault::KeepsRemovedMembers, &["differs after catching up"]),
    (Fault::AcknowledgesEarly, &["no order explains"]),
    (Fault::OutstaysItsLease, &["at once"]),
    (Fault::OutstaysItsReadLease, &["no order explains"]),
    (Fault::PromotesAnyone, &["no order explains"]),
    (Fault::KeepsEpochs, &["two nodes answer in epoch"]),
    (Fault::AppliesTwice, &["copies differ", "no order explains"]),
    (Fault::LeavesOut, &["copies differ", "no order explains"]),
    (Fault::RunsLate, &["is run in epoch"]),
    (Fault::WithholdsHints, &["no order explains"]),
    (Fault::RunsTwice, &["no order explains"]),
    (Fault::DropsAwaitedRecords, &["no order explains"]),
    (Fault::StandsInBeforeTheEpoch, &["no order explains"]),
    (Fault::StandsInDuringFullSync, &["no order explains"]),
    (Fault::RelabelsEntries, &["no order explains"]),
    (Fault::HurriesHintHolders, &["no order explains"]),
    (Fault::RetriesVotes, &["in its journals", "audit"]),
    (Fault::RetriesDelegations, &["kind: Doubled", "is no element"]),
    (Fault::SettlesByAborting, &["kind: Lost", "kind: Torn"]),
    (Fault::CommitsOutOfTurn, &["kind: Cycle"]),
    (Fault::RaisesNoHorizons, &["kind: Cycle"]),
    (Fault::RaisesOnlyParticipants, &["kind: Cycle"]),
    (Fault::ForgetsResults, &["has not recovered the results"]),
    (Fault::MissesWatchedChanges, &["kind: Cycle", "kind: Interleaved"]),
    (Fault::ForgetsServedPops, &["kind: Lost"]),
    (Fault::SleepsThroughMoves, &["is still blocked"]),
    (Fault::RepeatsFollowedReads, &["precedes in a pipeline"]),
    (Fault::OvertakesRefused, &["one Redis would reply"]),
    (Fault::IgnoresUsers, &["denied"]),
    (Fault::TracksNothing, &["keeps a stale", "would miss its own write"]),
    (Fault::HoldsNoMessages, &["has overtaken"]),
    (Fault::HasNoHub, &["disagree on the order"]),
    (Fault::RunsTwiceForGateways, &["no order explains"]),
    (Fault::TrustsSplitReads, &["twins differ", "kind: Cycle"]),
    (Fault::TrustsPipelinedReads, &["precedes in a pipeline"]),
    (Fault::ReversesCombined, &["precedes in a pipeline"]),
    (Fault::MixesBulkWrites, &["twins differ"]),
    (Fault::UndoesAtCommit, &["twins differ"]),
    (Fault::MissesFlushes, &["no order explains"]),
];

/// Has a partition drop its records while a retry is held up, and claim that it has them all.
pub fn turn_records_over(w: &mut World, at: usize, partition: u8) {
    if w.errs(Fault::DropsAwaitedRecords, 100)
        && let Some(own) = &mut w.nodes[at].state.keyspace.enter(partition).replication
    {
        own.completions.restart(0);
        own.completions.count_from(0);
    }
}

/// Changes the `header` of a forwarded request of node `from` into what its receiver takes it for. Its first command has this `name`.
pub fn misread_header(w: &World, from: usize, name: &[u8], header: &mut RequestHeader) {
    match w.setting.planted {
        Some(Fault::RunsLate) => header.known = u64::MAX,
        Some(Fault::RunsTwice) => header.attempt = Attempt::default(),
        Some(Fault::RunsTwiceForGateways) if w.nodes[from].is_gateway() => {
            header.attempt = Attempt::default()
        }
        Some(Fault::ForgetsServedPops) if name.starts_with(b"BL") => header.attempt = Attempt::default(),
        Some(Fault::RepeatsFollowedReads) if name == b"LRANGE" => header.attempt = Attempt::default(),
        Some(Fault::OvertakesRefused) => header.flags &= !FOLLOWS,
        Some(Fault::IgnoresUsers) => header.user = b"",
        Some(Fault::TracksNothing) => header.flags &= !TRACKS,
        Some(Fault::HoldsNoMessages) => header.holds = false,
        _ => {}
    }
}

/// Takes the blocked clients of node `at` out of the queues of keys that move away, so that they never hear of that.
pub fn drop_wake_ups(w: &World, at: usize) {
    if w.setting.planted != Some(Fault::SleepsThroughMoves) {
        return;
    }
    let node = &w.nodes[at];
    for waiter in node.state.clients.all().iter().filter_map(|client| client.waiter.lock().clone()) {
        for key in &waiter.keys {
            let assignment = &w.group.last().partitions[usize::from(partition_of(key))];
            if assignment.primary() != Some(node.id) || assignment.hand_over.is_some() {
                node.state.keyspace.enter(partition_of(key)).dequeue(&waiter, key);
            }
        }
    }
}

/// Drops the watches of keys whose partitions have begun another epoch, as far as node `at` knows.
fn miss_watched_changes(w: &World, at: usize, step: &mut Step) {
    let map = w.nodes[at].state.cluster.map();
    for work in &mut step.work {
        if let Work::Require(partition, all) = work {
            all.retain(|watched| {
                let (Seen::Absent { epoch, .. } | Seen::Version { epoch, .. }) = watched.seen;
                epoch >= map.partitions[usize::from(*partition)].epoch
            });
        }
    }
}

/// Replaces the flushes of a `step` by a command that has the same reply, and does nothing.
fn miss_flushes(step: &mut Step) {
    for work in &mut step.work {
        if let Work::Call(call) = work
            && call.args.as_args()[0].starts_with(b"FLUSH")
        {
            call.args = ["SELECT", "0"].into_iter().collect();
        }
    }
}

/// Reverses a `step` of combined requests if these only append, as nobody looks at their replies.
fn reverse_appends(step: &mut Step) {
    let appends = |work: &Work| matches!(work, Work::Call(call) if call.args.as_args()[0] == *b"APPEND");
    let count = step.work.iter().rev().take_while(|work| appends(work)).count();
    if step.work.iter().any(|work| matches!(work, Work::Combined)) {
        let start = step.work.len() - count;
        step.work[start..].reverse();
    }
}

/// What node `at` takes a message of a distributed transaction for.
pub fn misread(w: &World, at: usize, mut ask: Ask) -> Ask {
    match (w.setting.planted, &mut ask) {
        (Some(Fault::MissesFlushes), Ask::Step(step)) => miss_flushes(step),
        (Some(Fault::ReversesCombined), Ask::Step(step)) => reverse_appends(step),
        (Some(Fault::MissesWatchedChanges), Ask::Step(step)) => miss_watched_changes(w, at, step),
        (Some(Fault::CommitsOutOfTurn | Fault::MixesBulkWrites), Ask::Commit { place, .. })
        | (Some(Fault::RaisesNoHorizons), Ask::Poll { place, .. }) => *place = None,
        (Some(Fault::RaisesOnlyParticipants), Ask::Poll { place, partitions, .. })
            if partitions.is_empty() =>
        {
            *place = None
        }
        (Some(Fault::UndoesAtCommit), Ask::Commit { id, partitions, .. }) => {
            return Ask::Finish { id: *id, partitions: partitions.iter().collect(), commit: false };
        }
        _ => {}
    }
    ask
}

/// The `answer` to a validated read, but with keys that have not changed for seconds. `None` if it is to stay as it is.
pub fn claim_unchanged(w: &World, answer: &[u8]) -> Option<Vec<u8>> {
    let is_meant = match w.setting.planted? {
        Fault::TrustsSplitReads => !answer.starts_with(b"$"),
        Fault::TrustsPipelinedReads => answer.starts_with(b"$"),
        _ => false,
    };
    // Such an answer ends with a brief report of 16 bytes, which begins with that time.
    let (reply, report) =
        answer.split_last_chunk::<16>().filter(|(_, report)| report.ends_with(b"\xfe\xff"))?;
    is_meant.then(|| [reply, &[0xff; 4], &report[4..]].concat())
}

/// Has node `at` forget the ordered transaction that it has just been asked to commit.
pub fn forget_results(w: &World, at: usize, ask: &Ask) {
    if let (Some(Fault::ForgetsResults), Ask::Commit { id, partitions, place: Some(_), .. }) =
        (w.setting.planted, ask)
    {
        let forget = Ask::ForgetAll(partitions.iter().map(|number| (*id, number)).collect());
        w.nodes[at].process.with_worker(|worker| {
            let net = worker.net();
            tokio::task::spawn_local(async move { participant::answer(&net, forget).await });
        });
    }
}

/// What node `at` takes the `answer` to a message of a distributed transaction for.
pub fn mishear(w: &mut World, at: usize, ask: &Ask, answer: Answer) -> Answer {
    match (w.setting.planted, ask, answer) {
        (Some(Fault::OutstaysItsReadLease), _, Answer::Granted(mut grant)) => {
            grant.length_ns *= 3;
            Answer::Granted(grant)
        }
        (Some(Fault::SettlesByAborting), Ask::Poll { id, partitions, .. }, _)
            if id.node != w.nodes[at].id =>
        {
            Answer::Statuses(partitions.iter().map(|number| (number, Status::Aborted)).collect())
        }
        (Some(Fault::RetriesDelegations), Ask::Delegate(_), Answer::Unknown) => Answer::Refused,
        (Some(Fault::RetriesVotes), Ask::Step(Step { end: End::Vote(_), .. }), Answer::Unknown) => {
            Answer::Elsewhere
        }
        (.., answer) => answer,
    }
}

/// Lets the hint holders of a `stream` stand in where they must not.
pub fn trust_hint_holders(w: &World, stream: &ReplicationStream) {
    match w.setting.planted {
        Some(Fault::StandsInBeforeTheEpoch) if !is_in_full_sync(stream) => stream.waive_required(),
        Some(Fault::StandsInDuringFullSync) if is_in_full_sync(stream) => stream.waive_required(),
        _ => {}
    }
}

/// Whether the node of `stream` has yet to acknowledge a part of a full sync.
fn is_in_full_sync(stream: &ReplicationStream) -> bool {
    let mut frames =
        std::iter::successors(stream.frame_after(stream.acked()), |frame| stream.frame_after(frame.end));
    frames.any(|frame| {
        let mut rest = &frame.records[..];
        std::iter::from_fn(|| Record::read(&mut rest)).any(|(record, _)| !matches!(record, Record::Entry(_)))
    })
}

/// Adds to the `changes` that a leader wants, if it does not wait for members to learn the number of copies.
pub fn hurry_hint_holders(w: &World, map: &Metadata, changes: &mut Vec<Change>) {
    if w.setting.planted != Some(Fault::HurriesHintHolders)
        || changes.iter().any(|change| matches!(change, Change::Keeper { .. }))
        || w.nodes.iter().all(|node| !node.alive || node.state.cluster.map().copies == map.copies)
    {
        return;
    }
    changes.extend(hint_holders::step(map, |node| {
        let cluster = &w.nodes[crate::consensus::place(node)].state.cluster;
        let known = cluster.map();
        let epochs =
            known.partitions.iter().zip(&map.partitions).all(|(known, now)| known.epoch == now.epoch);
        epochs && known.members == map.members && known.keepers == map.keepers && !cluster.relies_on_keepers()
    }));
}

/// A run in which `fault` is likely to show.
fn setting(fault: Fault, seed: u64) -> Setting {
    // Other faults would keep the clients waiting, so that they have few answers to lose.
    let losing_answers =
        |usual| Setting { lost_answers: 15, pause_ms: 20_000, trouble_ms: 6000, nodes: 3, ..usual };
    let usual = Setting::of(seed);
    let for_story = |nodes, copies| Setting {
        nodes,
        copies,
        partitions: 4,
        pause_ms: 1500,
        trouble_ms: 5000,
        tells_only_stories: true,
        ..usual
    };
    let ambushed = |message, harm| {
        let ambush = Ambush { message, party: Party::Coordinator, moment: Moment::After, harm };
        Setting::with_ambushes(seed, Plan::Repeated(ambush))
    };
    let setting = match fault {
        // The abort comes too late only for a partition that is alone, as in a third of these transfers.
        Fault::RetriesVotes => {
            Setting { accounts: 3, workload: None, skew_ms: 3, ..ambushed(Message::Vote, Harm::BrokenLinks) }
        }
        Fault::RetriesDelegations => ambushed(Message::Delegate, Harm::BrokenLinks),
        Fault::ForgetsResults => ambushed(Message::Commit, Harm::BrokenLinks),
        // The decider has committed, and the other partitions have to ask it.
        Fault::SettlesByAborting => ambushed(Message::Delegate, Harm::Death),
        Fault::CommitsOutOfTurn | Fault::RaisesNoHorizons | Fault::RaisesOnlyParticipants => {
            Setting { nodes: 3, skew_ms: 3_600_000, ..Setting::with_ambushes(seed, Plan::Never) }
        }
        Fault::MissesWatchedChanges | Fault::SleepsThroughMoves => {
            Setting::with_workload(seed, Workload::Lists)
        }
        Fault::ForgetsServedPops | Fault::RepeatsFollowedReads => {
            losing_answers(Setting::with_workload(seed, Workload::Lists))
        }
        Fault::OutstaysItsReadLease => Setting { copies: 2, ..crate::local_reads::setting(seed) },
        Fault::OvertakesRefused | Fault::IgnoresUsers => Setting::with_workload(seed, Workload::Pipelines),
        Fault::TracksNothing | Fault::HoldsNoMessages | Fault::HasNoHub => {
            Setting::with_workload(seed, Workload::Messages)
        }
        Fault::RunsTwiceForGateways => losing_answers(Setting { gateways: 1, clients: 8, ..usual }),
        Fault::KeepsUnconfirmedWrites
        | Fault::SkipsFirstMissedEntry
        | Fault::KeepsDeletedKeys
        | Fault::KeepsRemovedMembers => crate::catching_up::setting(seed),
        Fault::TrustsSplitReads
        | Fault::TrustsPipelinedReads
        | Fault::ReversesCombined
        | Fault::MixesBulkWrites
        | Fault::UndoesAtCommit => Setting::with_workload(seed, Workload::Bulk),
        Fault::MissesFlushes => Setting::with_workload(seed, Workload::Flushes),
        Fault::RunsTwice | Fault::DropsAwaitedRecords => losing_answers(Setting { clients: 8, ..usual }),
        // These need one of the stories, and a cluster that suits it.
        Fault::StandsInBeforeTheEpoch
        | Fault::HurriesHintHolders
        | Fault::WithholdsHints
        | Fault::PromotesAnyone => for_story(3, 2),
        Fault::StandsInDuringFullSync | Fault::RelabelsEntries => for_story(5, 3),
        // The bug shows only if several faults coincide, which is rare.
        Fault::RunsLate => Setting {
            nodes: 4,
            copies: 3,
            partitions: 2,
            clients: 12,
            keys: 6,
            pause_ms: 500,
            trouble_ms: 20_000,
            ..usual
        },
        _ => usual,
    };
    Setting { planted: Some(fault), reads_locally: fault == Fault::OutstaysItsReadLease, ..setting }
}

/// The failure of a run with `fault`, if it has any of these `words`. A bug may also make something else fail first.
fn find(fault: Fault, words: &[&str], seed: u64) -> Option<String> {
    let trace = Rc::new(RefCell::new(Trace::default()));
    let failure = catch_unwind(AssertUnwindSafe(|| crate::play(setting(fault, seed), trace))).err()?;
    let what = failure.downcast_ref::<String>()?;
    words
        .iter()
        .any(|words| what.contains(words))
        .then(|| what.chars().take_while(|c| *c != '\n').take(150).collect())
}

mod long {
    use super::*;

    #[test]
    fn planted_faults_are_found() {
        // With a name, counts how many seeds find that bug.
        if let Ok(name) = std::env::var("SHOAL_SIM_PLANTED") {
            let (fault, words) =
                FAULTS.into_iter().find(|(fault, _)| format!("{fault:?}") == name).expect("a bug's name");
            let count = crate::number("SHOAL_SIM_SEEDS").unwrap_or(SEEDS);
            let found: Vec<u64> = (1..=count).filter(|seed| find(fault, words, *seed).is_some()).collect();
            println!("{fault:?} is found by {} of {count} seeds: {found:?}", found.len());
            return assert!(!found.is_empty());
        }
        for (fault, words) in FAULTS {
            let found = (1..=SEEDS).find_map(|seed| Some((seed, find(fault, words, seed)?)));
            let Some((seed, what)) = found else { panic!("{fault:?} is not found by {SEEDS} seeds") };
            println!("{fault:?} is found by seed {seed}: {what}");
        }
    }
}
