//! All that is needed only beside running nodes of the previous release, 0.3.0. Whatever reads old files is not here, as that
//! stays for good.
//!
//! Both releases speak link protocol 8. But a process of 0.3.0 assumes that a member may run 0.2.0 until it has had a link with
//! every serving member. Until then, it does the following:
//!
//! | 0.3.0 | this release |
//! |---|---|
//! | runs transactions as two-phase commits | refuses their steps with [`RETRY_LATER`] |
//! | completes those that need only primaries of 0.3.0 | may take over from one of these, and then answers with [`recall`] |
//! | refuses locks with tags | tries again without them in the typed API: [`refuses_lock_tags`] |
//!
//! Its blocking requests and subscriptions go by the protocol of each link, so they need nothing here.
//!
//! 0.3.0 forwards a WATCH only if it has one key ([`has_watched_only_the_first`]). For several, it sends `Ask::Look`, which this
//! release only answers.
//!
//! 0.3.0 names no database in its invalidations ([`encode_items`]). A client in broadcast mode whose user may not read the key in
//! all databases is then told to drop all keys.
//!
//! 0.3.0 cannot catch up, and gets full syncs ([`answers_for`]). In those that it sends, the votes and records come with the first
//! record instead of the last part, and entries come between the parts. A replica applies both like parts.
//! It is sent no stale values with tags (`state/replication/catch_up/sending.rs`).

use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::keyspace::partition::Partition;
use crate::state::pubsub::notice::Item;
use crate::state::replication::catch_up::{self, Cause, Query};
use crate::state::replication::completions::{Attempt, Began, Completions, Found};
use crate::state::transaction::{Answer, TransactionId, encode};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// The answer to a step of a two-phase commit. The coordinator undoes its attempt, and chooses the protocol anew after 50 ms.
///
/// It does so without a time limit. After any other refusal it would retry without a pause, or give up after ten seconds, which may
/// be before the member that it cannot reach is marked down.
pub(crate) const RETRY_LATER: Answer = Answer::Paused;

/// Minimum time for which the decision of a two-phase commit is kept, in ns. Its coordinator relies on that when it
/// asks for a [`recall`].
pub(crate) const KEEP_DECISION_NS: u64 = 20_000_000_000;

/// Tells a coordinator whether the former primary has committed `id`, which it was asked to do `age_ns` ago.
pub(crate) fn recall(
    decider: &mut Partition,
    id: TransactionId,
    is_alone: bool,
    age_ns: u64,
    now_ns: u64,
) -> Answer {
    if decider.ledger().is_some_and(|ledger| ledger.decisions.contains_key(&id)) {
        return Answer::Committed;
    }
    let Some(replication) = &mut decider.replication else { return Answer::Elsewhere };
    recorded(&mut replication.completions, id, is_alone, age_ns, now_ns)
}

/// The outcome of `id` if there is no decision. A commit that `is_alone` in its partition leaves only a record.
fn recorded(
    completions: &mut Completions,
    id: TransactionId,
    is_alone: bool,
    age_ns: u64,
    now_ns: u64,
) -> Answer {
    let attempt = Attempt { request: id.number, before: 1, is_followed: false };
    match completions.find(attempt, Began { version: None, age_ns }, now_ns) {
        Found::Answer(_) => Answer::Committed,
        Found::Unknown if is_alone => Answer::Forgotten,
        Found::Unknown | Found::Nothing => Answer::Aborted,
    }
}

/// Whether the coordinator at `node` would try an ordered transaction again and again, instead of under locks, if it were refused.
pub(crate) fn insists_on_ordering(state: &State, node: NodeId) -> bool {
    is_previous(state, node) == Some(true)
}

/// Whether another `node` runs 0.3.0; `None` if it has not reported lately.
fn is_previous(state: &State, node: NodeId) -> Option<bool> {
    let (loads, now_ns) = (&state.cluster.loads, state.cluster.now_ns());
    // 0.3.0 reports no catch-ups.
    loads.of(node, now_ns).map(|_| loads.progress_of(node, now_ns).is_none())
}

/// Whether some member runs 0.3.0. Transactions then sync each step, and have no boundaries between their events.
#[inline]
pub(crate) fn has_previous(state: &State) -> bool {
    state.cluster.has_previous.load(Relaxed)
}

/// Whether [`has_previous`] can be trusted: since its start, this node has once had reports of all members that are up.
pub(crate) fn knows_releases(state: &State) -> bool {
    if !state.cluster.knows_releases.load(Acquire) {
        look_for_previous(state);
    }
    state.cluster.knows_releases.load(Acquire)
}

/// Brings [`has_previous`] up to date. A member that is silent may still be one.
pub(crate) fn look_for_previous(state: &State) {
    let (map, before) = (state.cluster.local_map(), has_previous(state));
    let others = map.members.keys().filter(|node| **node != state.cluster.me());
    let told = Vec::from_iter(others.map(|node| (is_previous(state, *node), map.is_up(*node))));
    if told.iter().any(|(is_previous, is_up)| is_previous.unwrap_or(before && *is_up)) != before {
        state.cluster.has_previous.store(!before, Relaxed);
    }
    let has_heard_all = told.iter().all(|(is_previous, is_up)| is_previous.is_some() || !is_up);
    if has_heard_all && state.cluster.has_lease() && !state.cluster.knows_releases.load(Relaxed) {
        state.cluster.knows_releases.store(true, Release);
    }
}

/// What 0.3.0 answers when asked for a page of memcached's items. The listing then leaves the partition out, as in that release.
pub(crate) const KNOWS_NO_PAGES: &[u8] = b"ERROR\r\n";

/// Encodes numbered `items`. The databases of their changes follow the last one, where 0.3.0 stops reading.
pub(crate) fn encode_items(items: &[(u64, &Item)]) -> Vec<u8> {
    let changes = items.iter().flat_map(|(_, item)| match item {
        Item::Changed(change) => std::slice::from_ref(change),
        Item::Broadcast(changes) => changes,
        _ => &[],
    });
    encode(&(items, Vec::from_iter(changes.map(|change| change.db))))
}

/// Decodes what [`encode_items`] or 0.3.0 has written.
pub(crate) fn decode_items(bytes: &[u8]) -> postcard::Result<Vec<(u64, Item)>> {
    let (mut items, rest) = postcard::take_from_bytes::<Vec<(u64, Item)>>(bytes)?;
    let dbs: Vec<Option<usize>> = if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest)? };
    let changes = items.iter_mut().flat_map(|(_, item)| match item {
        Item::Changed(change) => std::slice::from_mut(change),
        Item::Broadcast(changes) => changes,
        _ => &mut [],
    });
    for (change, db) in changes.zip(dbs) {
        change.db = db;
    }
    Ok(items)
}

/// Whether `error` is the reply to `ITEM.LOCK ... TAGS` of a node that has just started.
pub(crate) fn refuses_lock_tags(error: &str) -> bool {
    error.contains("a lock takes TAGS only when")
}

/// What stands for the answers to `queries`, if `error` is how 0.3.0 refuses them.
pub(crate) fn answers_for(queries: &[Query], error: &str) -> Option<Vec<catch_up::Answer>> {
    error
        .contains("unknown kind of request")
        .then(|| vec![catch_up::Answer::Full(Cause::OldRelease); queries.len()])
}

/// Whether 0.3.0 has answered a forwarded WATCH of so many `keys`, with so many `states`. Each key must then be sent by itself.
pub(crate) fn has_watched_only_the_first(keys: usize, states: usize) -> bool {
    keys > 1 && states == 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::pubsub::notice::Change;
    use crate::state::transaction::Ask;

    const ID: TransactionId = TransactionId { node: 1, number: 4 };
    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn the_messages_of_a_two_phase_commit_are_recognised() {
        let step: &[&[u8]] = &[
            &[11, 1, 4, 9],                               // kind, identifier and age
            &[6, 0, 0, 0, 1, 0, 0, 0],                    // held and wanted partitions
            &[20, 1, 10, 8, 1, 0, 1],                     // patience, time and caller
            b"\x01\x01u\x00\x01",                         // user, needs memory, writes
            b"\x01\x00\x03\x02\x04INCR\x01k\x01\x00\x00", // work
            &[1, 1, 200],                                 // end
        ];
        let decide: &[&[u8]] = &[&[4, 1, 4, 200], &[0; 9], &[1, 7], &[255; 9], &[1]];
        for (bytes, ask) in [
            (step.concat(), Ask::TwoPhaseStep),
            (decide.concat(), Ask::Decide),
            (vec![5, 1, 4, 1, 7, 1], Ask::Finish { id: ID, partitions: vec![7], commit: true }),
            (vec![7, 1, 4, 200], Ask::Outcome { id: ID, decider: 200 }),
            (vec![10, 1, 4, 200, 1, 9], Ask::Recall { id: ID, decider: 200, is_alone: true, age_ns: 9 }),
        ] {
            assert_eq!(postcard::from_bytes::<Ask>(&bytes), Ok(ask));
        }
        assert_eq!(encode(&RETRY_LATER), [27]);
    }

    #[test]
    fn the_database_of_a_change_follows_what_the_old_release_reads() {
        let old = [1, 7, 9, 1, b'k', 5];
        let new = encode_items(&[(7, &Item::Changed(Change { key: b"k".into(), by: 5, db: Some(2) }))]);
        assert!(new.starts_with(&old));
        for (bytes, db) in [(&old[..], None), (&new, Some(2))] {
            assert!(
                matches!(&decode_items(bytes).unwrap()[..], [(7, Item::Changed(change))] if change.db == db)
            );
        }
    }

    #[test]
    fn a_commit_without_a_decision_is_recalled_from_its_record() {
        let mut completions = Completions::default();
        completions.restart(5 * SECOND);
        assert_eq!(recorded(&mut completions, ID, true, SECOND, 9 * SECOND), Answer::Aborted);
        // This copy is younger than the transaction, so it may lack the record.
        assert_eq!(recorded(&mut completions, ID, true, 8 * SECOND, 9 * SECOND), Answer::Forgotten);
        assert_eq!(recorded(&mut completions, ID, false, 8 * SECOND, 9 * SECOND), Answer::Aborted);
        completions.add(ID.number, Some(&encode(&Answer::Done)));
        assert_eq!(recorded(&mut completions, ID, true, SECOND, 9 * SECOND), Answer::Committed);
    }
}
