//! Hands what has reached a node to its clients, and tells them if something may not have.
//!
//! Silence means that nothing was missed. Applications catch up when they reconnect, so a subscriber that may lack a message is
//! closed, as Redis closes one that reads too slowly. A caching client is told to drop what it may not have heard of.
//!
//! A sender drops messages for a member that is down and silent, and may die before it can say so. A node therefore closes its
//! subscribers when it learns that it was marked down. After a lapse of its lease, their output waits until it has heard from
//! all members, so that no message follows a gap. This check does not cover a loading node, which has no lease. All nodes close
//! their subscribers when the last copy of a partition is lost, as nobody is left to send its notices.

use super::Except;
use super::coverage::Coverage;
use super::notice::{Absentee, Cause, Item, Message, Notice, Parcel, Publisher, ReleasedRequest, Route};
use super::order::{Deliver, Sequencer};
use crate::cluster::gateways::is_gateway;
use crate::cluster::metadata::NodeId;
use crate::memory::{self, Copies};
use crate::state::State;
use crate::state::clients::{ClientShared, Mail, client_flag};
use crate::state::keyspace::events::key_in_text;
use crate::state::keyspace::partition::{PartitionSet, partition_of};
use crate::state::replication::Waits;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl State {
    /// Takes in a parcel of this node's own outbox.
    pub(crate) fn deliver_own(&self, parcel: &Parcel) {
        match &parcel.item {
            Item::Begin { has_missed: true } => {
                self.close_subscribers();
                self.tracking.flushed();
            }
            Item::MarkedDown => self.close_subscribers(),
            Item::Invalidate(id, Some(keys)) => self.tracking.tell_late(*id, keys),
            item => self.deliver_once(item, &parcel.route),
        }
    }

    pub(super) fn deliver_notice(&self, notice: &Notice) {
        let outbox = notice.publisher.and_then(|publisher| self.outbox_of(publisher.node));
        let generation = outbox.as_ref().map_or(0, |outbox| outbox.generation_of(notice.hold));
        let publisher = notice.publisher.map(|publisher| Publisher { generation, ..publisher });
        // Most gateways are no neighbours. Their notices wait until they are overdue, or the gateway's link ends.
        let is_gone = !publisher.is_some_and(|publisher| is_gateway(publisher.node))
            && outbox.is_none_or(|outbox| !outbox.is_open() || outbox.is_of_former_process(notice.hold));
        self.with_order(|order, deliver| {
            if order.is_new(notice) {
                order.take(notice, publisher, self.cluster.now_ns(), deliver);
            }
            if let Some(publisher) = publisher.filter(|_| notice.hold.is_some()) {
                order.check_orphan(publisher, is_gone);
            }
        });
    }

    /// Delivers the `steps` of `publisher` in their turn.
    pub(crate) fn deliver_steps(&self, publisher: Publisher, steps: &[ReleasedRequest]) {
        self.with_order(|order, deliver| order.release(publisher, steps, deliver));
    }

    /// Has a `change` of subscriptions take effect between the messages of two requests. It gets the place of the last that is due.
    pub(crate) fn between_messages(&self, change: impl FnOnce(u64)) {
        change(self.audience.order.lock().last_due());
    }

    /// The place of the last request whose messages wait here, although it may have been answered.
    pub(crate) fn last_due(&self) -> Option<u64> {
        let is_holding = self.audience.is_holding.load(Ordering::Acquire);
        is_holding.then(|| self.audience.order.lock().last_due()).filter(|place| *place != 0)
    }

    /// Waits until the messages up to this `place` have been delivered.
    pub(crate) async fn await_place(&self, place: u64) {
        self.audience.deliveries.wait_for(|_| self.audience.order.lock().place() > place).await;
    }

    /// Waits until all that waits here now has been delivered, held notices included.
    pub(crate) async fn await_waiting(&self) {
        let last = self.audience.order.lock().last();
        self.audience.deliveries.wait_for(|_| self.audience.order.lock().delivered() >= last).await;
    }

    /// See [`Sequencer::release_abandoned`].
    pub(super) fn deliver_abandoned(&self, absentee: Absentee, steps: &[ReleasedRequest]) {
        self.with_order(|order, deliver| order.release_abandoned(absentee, steps, deliver));
    }

    /// Has the notices released that have been held for more than `limit_ns`.
    pub(super) fn release_overdue(&self, limit_ns: u64) {
        self.with_order(|order, _| order.check_overdue(self.cluster.now_ns(), limit_ns));
    }

    /// Has the notices released that are held for the clients of `node`, which is gone.
    pub(super) fn release_orphans_of(&self, node: NodeId) {
        self.with_order(|order, _| order.check_orphans(|it| it.node == node));
    }

    fn with_order(&self, work: impl FnOnce(&mut Sequencer, Deliver)) {
        let mut order = self.audience.order.lock();
        let was_holding = !order.is_empty();
        work(&mut order, &mut |place, message| self.deliver(place, message));
        for (Publisher { node, client, .. }, holds) in order.take_abandoned() {
            let step = |hold| ReleasedRequest { holds: vec![hold], ..ReleasedRequest::default() };
            let route = Route { abandoned_by: Some(Absentee { node, client }), ..Route::new(None) };
            let release = Item::Release(0, holds.into_iter().map(step).collect());
            self.audience.uplink.submit(Parcel::routed(release, route), Waits::default());
        }
        // Other nodes go on sending while a release is late.
        if order.bytes() > memory::ALWAYS_ALLOWED && !memory::fits(Copies::Message, order.bytes()) {
            self.close_subscribers_of(&mut order);
        }
        if was_holding || !order.is_empty() {
            self.audience.is_holding.store(!order.is_empty(), Ordering::Release);
            // No caller should have to pass over all numbers since the last one.
            order.delivered();
            self.audience.deliveries.increase();
        }
    }

    pub(super) fn deliver(&self, place: u64, message: &Message) {
        // The clients of `cluster-client-port` subscribe to events at each primary. A gateway shows them only itself.
        let is_of_other_node = matches!(message.cause, Cause::Event(_))
            && !self.cluster.is_gateway()
            && key_in_text(&message.channel, &message.text)
                .is_some_and(|key| !self.cluster.leads(partition_of(key)));
        let flags = if is_of_other_node { client_flag::CLUSTER_CLIENT } else { 0 };
        self.pubsub.publish_except(Except { flags, place }, message.kind, &message.channel, &message.text);
    }

    /// Whether `client` may lack a message that came before those which it has taken from its inbox. These must not be sent yet.
    #[inline]
    pub(crate) fn may_have_gap(&self, client: &ClientShared) -> bool {
        // In this order: a node closes its subscribers before its doubt ends.
        client.has_flag(client_flag::RELIES_ON_MESSAGES)
            && self.cluster.is_on()
            && (self.may_be_given_up() || client.has_flag(client_flag::HAS_GAP))
    }

    /// Waits until that is known, and this node has this `coverage`; returns whether `client` has all messages.
    pub(crate) async fn rules_out_gap(&self, client: &ClientShared, coverage: Coverage) -> bool {
        let is_over = || {
            client.is_closed()
                || client.has_flag(client_flag::HAS_GAP)
                || self.is_stopping()
                || self.is_cut_off()
        };
        self.audience
            .contacts
            .wait_for(|_| (self.covers(coverage) && !self.may_be_given_up()) || is_over())
            .await;
        !is_over()
    }

    /// Records that this node has not been given up, if that is certain now.
    pub(super) fn rule_out_being_given_up(&self) {
        self.may_be_given_up();
    }

    /// Whether others may have dropped messages for this node, and not said so yet. They do that only once its lease has ended, and say
    /// so before they answer its next probe. A "no" is recorded for the rest of the lease epoch.
    pub(crate) fn may_be_given_up(&self) -> bool {
        let (cluster, audience) = (&self.cluster, &self.audience);
        let checked_epoch = audience.checked_epoch.load(Ordering::Acquire);
        if cluster.has_lease_since(checked_epoch) {
            return false;
        }
        let (epoch, is_up) = (cluster.lease_epoch(), self.is_up());
        if audience.version.load(Ordering::Acquire) != cluster.map().version {
            return true;
        }
        let is_checked = is_up && self.has_heard_all() && cluster.has_lease_since(epoch);
        if is_checked {
            audience.checked_epoch.store(epoch, Ordering::Release);
        }
        // A new process has subscribers while it loads its files, and no lease.
        !is_checked && (is_up || checked_epoch != 0 || cluster.is_gateway())
    }

    /// Closes the clients whose subscriptions have begun.
    pub(super) fn close_subscribers(&self) {
        self.with_order(|order, _| self.close_subscribers_of(order));
    }

    /// Also drops what waits for them in `order`. Its releases may be lost, and later subscribers would hear it out of turn.
    fn close_subscribers_of(&self, order: &mut Sequencer) {
        order.clear();
        let clients = self.reliant_subscribers();
        for client in &clients {
            client.set_flag(client_flag::HAS_GAP, true);
            client.send(Mail::Close);
        }
        if !clients.is_empty() {
            tracing::warn!(
                "closing {} subscribers, which may have missed messages of other nodes",
                clients.len()
            );
        }
    }

    /// The clients whose subscriptions have begun, and that have not been closed for a gap.
    pub(super) fn reliant_subscribers(&self) -> Vec<Arc<ClientShared>> {
        let mut clients = self.clients.all();
        clients.retain(|client| {
            client.has_flag(client_flag::RELIES_ON_MESSAGES) && !client.has_flag(client_flag::HAS_GAP)
        });
        clients
    }

    /// Invalidates all that clients have read of the partitions that `node` serves.
    pub(super) fn invalidate_keys_of(&self, node: NodeId) {
        let map = self.cluster.map();
        self.invalidate(
            PartitionSet::ALL.iter().filter(|partition| map.primary(*partition) == Some(node)).collect(),
        );
    }

    /// Invalidates all that clients have read of these `partitions`.
    pub(super) fn invalidate(&self, mut partitions: PartitionSet) {
        if !self.tracking.is_active() {
            return;
        }
        // What is read of other nodes is recorded by its slot, also if it belongs to a region.
        if self.keyspace.sharding().homes().any(|home| partitions.contains(home)) {
            partitions = PartitionSet::ALL;
        }
        for number in partitions.iter() {
            self.tracking.forget_all(&mut self.keyspace.enter(number));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::cluster::awaited::spare_number;
    use crate::state::pubsub::Kind;

    impl State {
        /// Does the work of the hub, and of the tasks around it.
        fn pass_on_uplink(&self) {
            let task = &mut std::task::Context::from_waker(std::task::Waker::noop());
            let std::task::Poll::Ready(batch) = self.audience.uplink.poll_batch(task) else { return };
            batch.items.iter().for_each(|(number, parcel)| self.deliver_uplinked(*number, parcel));
        }
    }

    /// A new primary may send a held notice of a process that has been replaced. No release comes for that, so it would
    /// hold up all later ones.
    #[test]
    fn only_the_notices_of_a_running_process_are_held() {
        let (former, present) = (1 << 60, 1 << 61);
        let state = State::new(Default::default(), 1, Default::default());
        let subscriber = state.clients.add(String::new(), String::new(), 0);
        state.pubsub.subscribe(Kind::Channel, b"news", &subscriber, 0);
        state.audience.own.process.store(present, Ordering::Release);
        state.audience.own.open();
        state.audience.own.note_restart(former);
        let publisher = Publisher { node: state.cluster.me(), client: 7, generation: 0 };
        for process in [present, former] {
            let messages = vec![Message::published(Kind::Channel, b"news", b"text")];
            state.deliver_notice(&Notice {
                publisher: Some(publisher),
                hold: Some(spare_number(process)),
                messages,
                ..Notice::default()
            });
        }
        state.pass_on_uplink();
        assert_eq!(subscriber.pushes_sent(), 1);
        state.deliver_steps(publisher, &[]);
        assert_eq!(subscriber.pushes_sent(), 2);
    }
}
