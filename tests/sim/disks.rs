//! Runs in which every node has an append-only log with `appendfsync always`, and all of them may lose power at once. No
//! partition is exempt from the checks then: no acknowledged write is lost, and no removed key returns.
//!
//! A disk syncs when a task of its node ends. Other nodes' inventories are read directly if they can be reached.

use crate::consensus::{self, Entry};
use crate::world::{MS, World};
use crate::{faults, network, node};
use shoal::internals::cluster::metadata::{Change, Member, NodeId};
use shoal::internals::cluster::returning::{self, Has, Holdings};
use shoal::internals::persistence::log::replay;
use shoal::internals::replication::reconciler::Inventory;

/// Syncs the disk of a node; returns whether there was anything to sync.
pub fn sync(w: &mut World, at: usize) -> bool {
    let node = &mut w.nodes[at];
    let len = node.disk.len();
    if w.setting.has_log() && node.alive && !node.is_gateway() {
        replay::store(&node.state, &mut node.disk);
    }
    node.disk.len() > len
}

/// Ends the processes of all members. They start again, one after the other.
pub fn cut_power(w: &mut World) {
    let living: Vec<usize> = w.members().filter(|at| w.nodes[*at].alive).collect();
    if living.iter().all(|at| w.group.last().members.contains_key(&w.nodes[*at].id)) {
        w.note(|| "the power is cut".into());
        living.into_iter().for_each(|at| faults::kill(w, at, true));
    }
}

/// What node `id` says that it has, if it can be reached.
pub fn inventory(w: &World, from: usize, id: NodeId) -> Option<Inventory> {
    let (to, node) = (consensus::place(id), &w.nodes[consensus::place(id)]);
    let answers =
        node.alive && node.paused_until <= w.now && !w.net.is_cut(from, to) && !w.net.is_cut(to, from);
    answers.then(|| Inventory::of(&node.state, node.incarnation))
}

/// The entry by which the leader `at` admits `member`; `None` if it cannot tell yet which copies are needed.
pub fn admission(w: &World, at: usize, member: Member, replaces: u64) -> Option<Entry> {
    if !w.setting.has_disks {
        return Some(Entry::Change(Change::Admit { member, replaces }));
    }
    let map = w.group.last();
    let has = inventory(w, at, member.id).filter(|own| own.incarnation == member.incarnation)?.has();
    let mut others = Holdings::new();
    for node in returning::sharers(map, member.id, &has) {
        let inventory = inventory(w, at, node)?;
        others.extend(
            (inventory.incarnation == map.members[&node].incarnation).then(|| (node, inventory.has())),
        );
    }
    Some(Entry::Return(Return { member, replaces, has, others }))
}

/// An admission that follows the map which it was made for, as the leader proposes nothing else meanwhile.
#[derive(Clone)]
pub struct Return {
    pub member: Member,
    pub replaces: u64,
    pub has: Vec<Has>,
    pub others: Holdings,
}

impl std::fmt::Debug for Return {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} {:x}, beside {:?}", self.member.id, self.member.incarnation, self.others.keys())
    }
}

/// Asks the nodes that the partitions of node `at` wait for what they have.
pub fn ask_inventories(w: &mut World, at: usize) {
    for id in w.nodes[at].copies.inventories_to_ask() {
        let (told, delay) = (inventory(w, at, id), w.rng.u64(..30 * MS));
        w.on_node(at, delay, move |w| {
            let (has_ended, now_ns) = (network::refuses(w, at, consensus::place(id)), node::clock(w, at));
            w.nodes[at].copies.told_inventory(id, told, has_ended, now_ns);
        });
    }
}
