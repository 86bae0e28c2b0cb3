//! The properties that must hold: at all times, after the cluster has settled, and for the replies that
//! clients received.
//!
//! - At no time can two nodes serve the same partition, including paused ones.
//! - In each epoch of a partition, only one node serves it.
//! - After the cluster has settled, the map is as intended and in-sync copies are equal.
//! - For each key, some order of operations explains all replies ([`history`](crate::history)); therefore no
//!   acknowledged write is lost.
//!
//! A partition is exempt from the last property if all its in-sync copies were lost: nothing is guaranteed
//! then.

use crate::consensus::{self, Entry, Role};
use crate::gateways;
use crate::history;
use crate::node;
use crate::world::{MS, World};
use shoal::internals::cluster::metadata::{Assignment, Change, NodeId, Standing};
use shoal::internals::cluster::plan::plan;
use shoal::internals::ordered::VecSet;
use shoal::internals::state::keyspace::partition::partition_of;
use shoal::internals::state::replication;
use shoal::internals::store::digest::Digest;
use shoal::internals::store::entry::{Entry as Stored, ValueRef};
use shoal::internals::store::rdb;
use shoal::internals::store::table::Keyed;
use std::collections::BTreeMap;
use std::sync::Arc;

/// For how long a coordinator asks for an outcome at least, in ns, even if its clock is fast.
const ASKS_FOR: u64 = 9000 * MS;

pub struct Checks {
    /// The node that has served, by partition and epoch.
    served: BTreeMap<(u8, u64), NodeId>,
    pub excused: Vec<bool>,
}

impl Checks {
    pub fn new(partitions: usize) -> Checks {
        Checks { served: BTreeMap::new(), excused: vec![false; partitions] }
    }
}

/// Whether a node would serve a request for a partition now.
pub fn serves(w: &World, at: usize, number: u8) -> bool {
    w.nodes[at].alive && epoch_led(w, at, number).is_some() && {
        node::set_clock(w, at);
        w.nodes[at].state.cluster.has_lease()
    }
}

/// The epoch of a partition, if node `at` takes itself for its primary.
fn epoch_led(w: &World, at: usize, number: u8) -> Option<u64> {
    let partition = w.nodes[at].state.keyspace.enter(number);
    partition.replication.as_ref().filter(|own| own.role == replication::Role::Primary).map(|own| own.epoch)
}

/// Checks what must hold at every moment, after a task of node `at`: only its own tasks make a node serve.
pub fn after_task(w: &mut World, at: usize) {
    let node = &w.nodes[at];
    if !node.alive || !node.state.cluster.has_lease() {
        return;
    }
    for number in 0..w.setting.partitions as u8 {
        let Some(epoch) = epoch_led(w, at, number) else { continue };
        let known = *w.checks.served.entry((number, epoch)).or_insert(node.id);
        assert_eq!(known, node.id, "two nodes answer in epoch {epoch} of partition {number}");
        let other = (0..w.nodes.len()).find(|other| *other != at && serves(w, *other, number));
        assert!(other.is_none(), "partition {number} is served by nodes {at} and {other:?} at once");
    }
}

/// Why node `at` must refuse a request for `key` that was sent under the map of `version`, if its partition is in a later epoch.
/// A client that no longer waits relies on that refusal.
pub fn lateness(w: &World, at: usize, key: &[u8], version: u64) -> Option<String> {
    let number = partition_of(key);
    let epoch = epoch_led(w, at, number)?;
    let sent_in = w.group.map_at(version).partitions[usize::from(number)].epoch;
    (epoch > sent_in).then(|| {
        format!("what was sent to n{at} in epoch {sent_in} of partition {number} is run in epoch {epoch}")
    })
}

/// Checks that node `at` had a reason to give up on the outcome of a transaction, as results outlast any failover.
pub fn after_undecided(w: &World, at: usize) {
    let has_waited =
        w.nodes[at].process.sockets.waiting_since().is_some_and(|since| w.now - since > ASKS_FOR);
    assert!(
        has_waited || w.checks.excused.contains(&true),
        "n{at} has not recovered the results of a transaction"
    );
}

/// After the end of a process, records the partitions of which no copy is left.
pub fn after_end(w: &mut World) {
    for number in newly_lost(w) {
        w.checks.excused[number] = true;
        w.note(|| format!("nobody has partition {number} any more"));
    }
}

/// Checks that a change of the metadata has given up no copy that was the last one.
///
/// A primary may ask to continue without a silent replica and end before that is agreed. Both copies are lost
/// then, as if it had ended afterwards. And if as many nodes as there are to be copies end at once, the leader may
/// drop a copy too many before it notices.
pub fn after_commit(w: &mut World, entry: &Entry) {
    let mut lost = newly_lost(w);
    let map = Arc::clone(w.group.last());
    lost.retain(|number| {
        let in_sync = &map.partitions[*number].in_sync;
        let is_sudden = in_sync.len() >= w.setting.copies && in_sync.iter().all(|node| map.is_up(*node));
        w.checks.excused[*number] |= is_sudden;
        !is_sudden
    });
    let has_ended = |id: NodeId, incarnation: u64| {
        let node = &w.nodes[consensus::place(id)];
        !node.alive || node.incarnation != incarnation
    };
    match entry {
        Entry::Change(Change::Cut { primary, incarnation, .. }) if has_ended(*primary, *incarnation) => {
            lost.into_iter().for_each(|number| w.checks.excused[number] = true);
        }
        _ => assert!(
            lost.is_empty(),
            "the last copies of partitions {lost:?} are given up, though their nodes live"
        ),
    }
}

fn newly_lost(w: &World) -> Vec<usize> {
    let is_lost = |(number, a): &(u8, &Assignment)| {
        !w.setting.has_disks
            && !a.in_sync.is_empty()
            && !w.checks.excused[usize::from(*number)]
            && !a.in_sync.iter().any(|n| is_there(w, *n))
    };
    w.group.last().numbered().filter(is_lost).map(|(number, _)| usize::from(number)).collect()
}

/// Whether the process to which the map refers exists.
fn is_there(w: &World, id: NodeId) -> bool {
    let node = &w.nodes[consensus::place(id)];
    node.alive && w.group.last().members.get(&id).is_some_and(|member| member.incarnation == node.incarnation)
}

/// Whether a node's process may end without losing the last copy of a partition or the majority of the group.
pub fn can_lose(w: &World, at: usize, with_disk: bool) -> bool {
    let id = w.nodes[at].id;
    let mine = |a: &Assignment| a.in_sync.contains(&id);
    // A node that was told to stop may do so at any time, unless it is paused.
    let stays = |other: NodeId| {
        let node = &w.nodes[consensus::place(other)];
        other != id && node.alive && !node.is_leaving
    };
    // A node that is being drained may give up its copies at any time.
    let is_drained =
        |other: NodeId| w.group.last().is_draining(other) || w.nodes[consensus::place(other)].is_drained;
    let keeps = |other: NodeId| stays(other) && is_there(w, other) && !is_drained(other);
    let kept = |a: &Assignment| a.in_sync.iter().any(|other| keeps(*other));
    let can_agree = |voters: &VecSet<NodeId>| {
        let left = voters.iter().filter(|voter| stays(**voter)).count();
        with_disk || !voters.contains(&id) || left * 2 > voters.len()
    };
    w.group.last().partitions.iter().all(|a| !mine(a) || kept(a))
        && !keeps_last(w, at)
        && consensus::electorates(w).iter().all(can_agree)
}

/// Whether only this node has entries that a silent replica lacks.
fn keeps_last(w: &World, at: usize) -> bool {
    let id = w.nodes[at].id;
    let is_served =
        (0..w.setting.partitions as u8).all(|number| (0..w.nodes.len()).any(|at| serves(w, at, number)));
    let hints = |at: usize| w.nodes[at].state.hints.sizes();
    let stays = |other: usize| other != at && w.nodes[other].alive && !w.nodes[other].is_leaving;
    // A former hint holder may still have older ones, and nobody asks it.
    let is_asked = |node: &node::Node| w.group.last().keepers.get(&node.id) == Some(&node.incarnation);
    let has =
        |other: usize, from| stays(other) && is_asked(&w.nodes[other]) && hints(other).contains_key(&from);
    let is_kept = |from| (0..w.nodes.len()).any(|other| has(other, from));
    let own = w.nodes[at].state.cluster.relies_on_keepers().then_some(id);
    let others = hints(at).into_keys().filter(|_| !is_served);
    own.into_iter().chain(others).any(|from| !is_kept(from))
}

/// What is not yet as it should be in a calm cluster.
pub fn is_unsettled(w: &World) -> Option<String> {
    let map = w.group.last();
    if !w.nodes.iter().any(|node| node.alive && node.raft.role == Role::Leader) {
        return Some("nobody leads".into());
    }
    for (at, node) in w.nodes.iter().enumerate() {
        if node.alive && node.is_leaving {
            return Some(format!("n{at} is leaving"));
        }
        // The other nodes may not have noticed yet.
        if node.paused_until > w.now {
            return Some(format!("n{at} is paused"));
        }
        if node.is_gateway() {
            match gateways::is_unsettled(w, at) {
                None => continue,
                why => return why,
            }
        }
        let known = map.members.get(&node.id);
        match known.map(|member| (member.incarnation == node.incarnation, member.standing)) {
            Some((true, Standing::Up)) if node.alive && !map.is_draining(node.id) => {}
            Some((_, Standing::Down)) | None if !node.alive => {}
            other => return Some(format!("n{at} is {other:?}, alive: {}", node.alive)),
        }
        if node.alive && node.state.cluster.version() != map.version {
            return Some(format!("n{at} has not heard of version {}", map.version));
        }
    }
    let homes = w.members().filter(|at| w.nodes[*at].alive).count();
    for (number, a) in map.numbered() {
        if a.in_sync.len() != map.copies.min(homes) || !a.joining.is_empty() || a.hand_over.is_some() {
            return Some(format!("partition {number} is {a:?}"));
        }
        let primary = consensus::place(a.in_sync[0]);
        if !serves(w, primary, number) {
            return Some(format!("partition {number} is not served: {a:?}"));
        }
    }
    let changes = plan(map, &VecSet::new());
    (!changes.is_empty()).then(|| format!("to be changed: {changes:?}"))
}

/// Lets the entries arrive that are on their way, as a key may have expired just now. A copy that never gets one still differs.
pub fn await_entries(w: &mut World) {
    for _ in 0..1000 {
        if have_all_entries(w) {
            break;
        }
        w.run_ms(1);
    }
}

/// Whether all in-sync copies have the last entry of their primary.
fn have_all_entries(w: &World) -> bool {
    w.group.last().numbered().all(|(number, a)| {
        let last = |id: &NodeId| {
            let partition = w.nodes[consensus::place(*id)].state.keyspace.enter(number);
            partition.replication.as_ref().map(|own| own.sequence)
        };
        a.in_sync.iter().all(|id| last(id) == last(&a.in_sync[0]))
    })
}

/// Checks that in-sync copies are equal.
pub fn copies_are_alike(w: &World) {
    for (number, a) in w.group.last().numbered() {
        let contents: Vec<_> =
            a.in_sync.iter().map(|id| contents(w, consensus::place(*id), number)).collect();
        let checksum = |id: NodeId| w.nodes[consensus::place(id)].state.keyspace.enter(number).checksum();
        for (id, copy) in a.in_sync.iter().zip(&contents) {
            assert_eq!(
                *copy, contents[0],
                "copies differ: partition {number} at {id} and at {}",
                a.in_sync[0]
            );
            assert_eq!(checksum(*id), checksum(a.in_sync[0]), "copies differ: partition {number} at {id}");
        }
    }
}

/// The sequence number and the keys of a partition on a node.
pub fn contents(w: &World, at: usize, number: u8) -> (Option<u64>, BTreeMap<Vec<u8>, Vec<u8>>) {
    let sequence = w.nodes[at].state.keyspace.enter(number).replication.as_ref().map(|own| own.sequence);
    (sequence, keys_of(w, at, number, 0))
}

/// The keys and values of database `db` in a partition on a node.
pub fn keys_of(w: &World, at: usize, number: u8, db: usize) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let partition = w.nodes[at].state.keyspace.enter(number);
    // With the small nodes of a run with ballast, any list may be long enough for a patch.
    let is_long = |entry: &Stored| {
        let is_named_so = || String::from_utf8_lossy(entry.key()).contains(crate::catching_up::LONG);
        w.setting.ballast > 0 && (entry.type_name() == "list" || is_named_so())
    };
    let value = |entry: &Stored| match entry.value() {
        // The dump of a long value depends on how its copy was made.
        _ if is_long(entry) => Digest::of_value(entry).to_string().into_bytes(),
        ValueRef::Inline(text) => text.to_vec(),
        ValueRef::Shared(text) => text.to_vec(),
        ValueRef::Compressed(text) => text.plain(),
        ValueRef::Int(n) => n.to_string().into_bytes(),
        object @ ValueRef::Object(_) => {
            let mut bytes = Vec::new();
            rdb::append_value(object, false, &mut bytes);
            bytes
        }
    };
    partition.dbs[db].iter().map(|entry| (entry.key().to_vec(), value(entry))).collect()
}

/// Checks that the replies received by clients can be explained.
pub fn histories(w: &World) {
    for key in &w.clients.keys {
        if w.checks.excused[usize::from(key.partition)] {
            continue;
        }
        if let Err(longest) = history::explain(&key.history) {
            let all: String = key
                .history
                .iter()
                .map(|op| {
                    let ms = |at: u64| at as f64 / MS as f64;
                    let heard = op
                        .heard
                        .as_ref()
                        .map(|(at, reply)| format!("{:.3} {}", ms(*at), reply.escape_ascii()));
                    format!("  {:.3} {:?} -> {heard:?}\n", ms(op.asked), op.call)
                })
                .collect();
            panic!(
                "no order explains more than {longest} of the answers about {} (partition {}):\n{all}",
                key.name, key.partition
            );
        }
    }
}
