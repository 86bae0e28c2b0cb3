//! Keeps a node's neighbours in step with the map, and decides how long they are waited for.
//!
//! A member that is up is always waited for. One that is down may be loading its files, and serve clients meanwhile, so it is given up
//! only if it is silent as well. It cannot count on hearing of that, so a node that is marked down closes its subscribers.

use super::listing::{Watch, Wish};
use super::neighbour::Neighbour;
use super::notice::Item;
use crate::cluster::gateways::{self, Token, is_gateway};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::keyspace::partition::PartitionSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How long a member that is down may take to acknowledge an item, in ns.
const SILENCE_NS: u64 = 300_000_000;
/// How long a notice waits for its release, in ns: longer than a failover takes.
const HOLD_NS: u64 = 3_000_000_000;

/// How often members are asked for subscriptions that have not fitted, in ns.
const REPEAT_NS: u64 = 10_000_000_000;

/// What was seen at the last look.
#[derive(Default)]
pub(crate) struct Upkeep {
    was_up: bool,
    /// Whether this process has ever been up, so that gateways can have reached it.
    has_been_up: bool,
    wish: Wish,
    watch: Watch,
    /// The processes of the members that were up.
    running: VecMap<NodeId, u64>,
    asked_ns: u64,
    /// The epochs of all partitions.
    epochs: Vec<u64>,
    /// The oldest unacknowledged item of each member that has one, and since when it is known.
    unacknowledged: VecMap<NodeId, (u64, u64)>,
}

impl State {
    /// Whether the map has this process as up, or lists this gateway.
    pub(super) fn is_up(&self) -> bool {
        if self.cluster.is_gateway() {
            let token = self.audience.token.load(Ordering::Acquire);
            return token != 0 && token != self.audience.withdrawn.load(Ordering::Acquire);
        }
        self.cluster.incarnation().is_some_and(|process| self.cluster.map().runs(self.cluster.me(), process))
    }

    /// Whether the neighbours have the processes of the present map, and the caching clients have been told what it means for them.
    pub(crate) fn follows_map(&self) -> bool {
        !self.cluster.is_on() || self.audience.version.load(Ordering::Acquire) >= self.cluster.version()
    }

    /// Ready once this node [follows the map](State::follows_map).
    pub(crate) async fn has_followed_map(&self) {
        if !self.follows_map() {
            self.audience.contacts.wait_for(|_| self.follows_map()).await;
        }
    }
}

impl Upkeep {
    /// Call this with each new `map`, and several times a second. Returns all neighbours.
    pub(crate) fn look(&mut self, state: &State, map: &Metadata) -> Vec<Arc<Neighbour>> {
        let (audience, now_ns) = (&state.audience, state.cluster.now_ns());
        audience.own.process.store(state.cluster.incarnation().unwrap_or(0), Ordering::Release);
        audience.own.open();
        if audience.version.load(Ordering::Acquire) != map.version {
            self.follow(state, map);
        }
        let neighbours = audience.neighbours.read().clone();
        for node in &neighbours {
            let (id, silent_ns) = (node.outbox.node, self.silence_ns(node, now_ns));
            if is_gateway(id) {
                state.open_to(node);
                node.is_current(state);
            } else if map.is_up(id) {
                node.note_process(state, map.members[&id].incarnation);
                state.open_to(node);
                node.is_current(state);
            } else if node.outbox.is_open()
                && (node.link().is_none() || silent_ns > state.cluster.stretched_ns(SILENCE_NS))
            {
                node.give_up(state);
            }
        }
        audience.version.store(map.version, Ordering::Release);
        // A doubt that lasted until the next message would also wait for the members that join meanwhile.
        state.rule_out_being_given_up();
        audience.contacts.increase();
        if state.cluster.is_gateway() {
            self.wish.look(state, now_ns);
        } else {
            self.watch.look(state, neighbours.iter().filter(|node| is_gateway(node.outbox.node)), now_ns);
        }
        self.ask_for_lists(state, now_ns);
        state.release_overdue(state.cluster.stretched_ns(HOLD_NS));
        neighbours
    }

    fn follow(&mut self, state: &State, map: &Metadata) {
        if state.cluster.is_gateway() {
            self.follow_as_gateway(state, map);
        } else {
            self.follow_as_member(state, map);
        }
        self.follow_epochs(state, map);
    }

    /// Makes the `members` and the `gateways` the neighbours. A gateway that is listed anew is another one.
    fn set_neighbours(&mut self, state: &State, members: &[NodeId], gateways: &VecMap<NodeId, Token>) {
        let stays = |node: &Neighbour| {
            members.contains(&node.outbox.node)
                || gateways.get(&node.outbox.node) == Some(&node.outbox.process())
        };
        let mut neighbours = state.audience.neighbours.write();
        let gone = Vec::from_iter(neighbours.extract_if(.., |node| !stays(node)));
        for id in members.iter().chain(gateways.keys()) {
            if neighbours.iter().all(|node| node.outbox.node != *id) {
                let node = neighbours.push_mut(Arc::new(Neighbour::new(*id)));
                if let Some(token) = gateways.get(id) {
                    // A closed outbox would count the news that it has missed against the gateway's first subscribers.
                    node.outbox.process.store(*token, Ordering::Release);
                    node.outbox.open();
                }
            }
        }
        drop(neighbours);
        for node in gone {
            node.note_process(state, 0);
            self.unacknowledged.remove(&node.outbox.node);
        }
    }

    fn follow_as_gateway(&mut self, state: &State, map: &Metadata) {
        let token = gateways::listed(map).get(&state.cluster.me()).copied().unwrap_or(0);
        let before = state.audience.token.swap(token, Ordering::AcqRel);
        if token != before {
            state.cluster.end_lease_epoch();
            self.set_neighbours(state, &[], &VecMap::new());
            // Keys may have been read under a listing that this gateway has not seen.
            state.invalidate(PartitionSet::ALL);
            if before != 0 {
                state.close_subscribers();
                state.tracking.missed();
            }
        }
        let members = Vec::from_iter(map.members.keys().copied().filter(|_| token != 0));
        self.set_neighbours(state, &members, &VecMap::new());
    }

    fn follow_as_member(&mut self, state: &State, map: &Metadata) {
        let (is_up, mut listed) = (state.is_up(), gateways::listed(map));
        self.has_been_up |= is_up;
        let lacks_gateways = !self.has_been_up && !listed.is_empty();
        if lacks_gateways {
            listed.clear();
        }
        let members = Vec::from_iter(map.members.keys().copied().filter(|id| *id != state.cluster.me()));
        self.set_neighbours(state, &members, &listed);
        state.audience.lacks_gateways.store(lacks_gateways, Ordering::Release);
        for node in state.audience.reachable() {
            if self.running.get(&node.outbox.node) == Some(&node.outbox.process())
                && !map.is_up(node.outbox.node)
            {
                node.outbox.tell(Item::MarkedDown);
            }
        }
        self.running =
            map.members.values().filter(|it| map.is_up(it.id)).map(|it| (it.id, it.incarnation)).collect();
        if std::mem::replace(&mut self.was_up, is_up) && !is_up {
            state.close_subscribers();
            state.tracking.missed();
        }
    }

    fn follow_epochs(&mut self, state: &State, map: &Metadata) {
        let epochs =
            || map.numbered().zip(&self.epochs).map(|((number, now), before)| (number, now.epoch, *before));
        // A new primary does not know who has read its keys.
        state.invalidate(
            epochs().filter(|(_, now, before)| now != before).map(|(number, ..)| number).collect(),
        );
        // The successor of a silent primary answers retries at once, and does not repeat the invalidations for prefixes.
        // A map tells only how its latest epoch began.
        if map
            .partitions
            .iter()
            .zip(&self.epochs)
            .any(|(now, before)| now.epoch != *before && !(now.was_handed_over && now.epoch == *before + 1))
        {
            state.tracking.missed();
        }
        // As when the survivors of a lost majority go on from an older map.
        if epochs().any(|(_, now, before)| now < before) {
            state.audience.order.lock().forget_entries();
        }
        self.epochs = map.partitions.iter().map(|assignment| assignment.epoch).collect();
    }

    /// Asks again for the subscriptions for which there was no memory.
    fn ask_for_lists(&mut self, state: &State, now_ns: u64) {
        if now_ns - self.asked_ns > REPEAT_NS && !crate::memory::is_short() {
            self.asked_ns = now_ns;
            for node in state.audience.reachable().iter().filter(|node| !node.subscribers.read().is_exact()) {
                node.outbox.tell(Item::Repeat);
            }
        }
    }

    /// For how long `node` has acknowledged nothing, although it had items to.
    fn silence_ns(&mut self, node: &Neighbour, now_ns: u64) -> u64 {
        let (id, next) = (node.outbox.node, node.outbox.done() + 1);
        let before = self.unacknowledged.remove(&id).filter(|(number, _)| *number == next);
        let since_ns = before.map_or(now_ns, |(_, since_ns)| since_ns);
        if node.outbox.awaits_answer() {
            self.unacknowledged.insert(id, (next, since_ns));
        }
        now_ns - since_ns
    }
}
