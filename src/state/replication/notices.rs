//! The messages and keyspace events of a partition's writes, from their command until all subscribers' nodes have them.
//!
//! They are a part of their write's entry, and leave once the replicas have that. Every copy keeps them until the primary says that
//! they have arrived, and a new primary sends those that are left. Receivers know them by their entries, and drop what comes twice.
//!
//! The reply to a write waits for its notices and invalidations, so whatever a client does next comes after them.

use super::recent::EntryId;
use super::{Replication, Role, Waits, effect};
use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::pubsub::notice::{Cause, Item, Message, Notice, Parcel, bytes_of};
use crate::state::pubsub::outbox::{Arrivals, Outbox, Targets};
use crate::state::pubsub::tracking::Tracker;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;

/// How often a recorded notice is copied besides for each replica: as an effect, for the log, and for a link.
const COPIES: usize = 3;

/// The notices of a partition that has had any lately.
#[derive(Default)]
pub(super) struct Notices {
    /// What the command that holds the partition has caused.
    draft: Option<Draft>,
    invalidated: Vec<Arc<Tracker>>,
    /// The last items that were sent.
    arrivals: Arrivals,
    kept: VecDeque<Kept>,
    /// At the primary: the last entry whose notice has arrived, if the replicas have yet to hear of that.
    arrived: Option<EntryId>,
    /// This node, which other nodes do not know as 0.
    me: NodeId,
}

/// A notice whose command has not ended.
#[derive(Default)]
pub(crate) struct Draft {
    pub notice: Notice,
    pub targets: Targets,
    /// Whether the replicas can read it.
    may_record: bool,
}

/// A recorded notice that may not have arrived.
struct Kept {
    entry: EntryId,
    parcel: Arc<Parcel>,
    /// Its nodes with their processes. The subscribers of a later process have come after it.
    targets: SmallVec<[(Arc<Outbox>, u64); 3]>,
    /// At the primary: what it waits for before it leaves, and afterwards.
    sent: Option<(Waits, Arrivals)>,
}

/// The effect that tells a replica of notices. It means nothing in the log, which is read without it.
#[derive(Serialize, Deserialize)]
struct Recorded<I> {
    /// The notices up to this entry need no longer be kept.
    arrived: Option<EntryId>,
    /// A further one, with its nodes and their processes.
    notice: Option<(I, Vec<(NodeId, u64)>)>,
}

impl Kept {
    /// Whether the outboxes pass it over, as its write may be lost.
    fn is_lost(&self) -> bool {
        self.sent.as_ref().is_some_and(|(waits, _)| waits.is_lost())
    }

    fn has_arrived(&self) -> bool {
        self.sent.as_ref().is_some_and(|(_, arrivals)| arrivals.are_done()) && !self.is_lost()
    }
}

impl Notices {
    /// Drops the notices that have arrived.
    fn prune(&mut self) {
        while let Some(kept) = self.kept.pop_front_if(|kept| kept.has_arrived()) {
            self.arrived = Some(kept.entry);
        }
    }

    /// Queues the recorded notices that have not been, behind these `waits`.
    fn send_kept(&mut self, mut waits: Waits) {
        let mut sent = self.kept.iter().rposition(|kept| kept.sent.is_some()).map_or(0, |last| last + 1);
        if let Some(last) = self.kept.range(..sent).next_back() {
            if (last.is_lost() || self.kept[0].is_lost()) && !waits.is_lost() {
                // The partition has not needed that replica any more, and so was not promoted again.
                sent = 0;
            } else if let Some((earlier, _)) = &last.sent
                && !last.has_arrived()
            {
                // If that one is passed over, so are these. Otherwise receivers would drop it when it comes again.
                waits.append(earlier.of_replicas());
            }
        }
        for kept in self.kept.range_mut(sent..) {
            let living = kept.targets.iter().filter(|(outbox, process)| outbox.process() == *process);
            let arrivals = queue(&kept.parcel, living.map(|(outbox, _)| outbox), &waits);
            self.arrivals.extend(&arrivals);
            kept.sent = Some((waits.of_replicas(), arrivals));
        }
    }

    fn write(&self, effects: &mut Vec<u8>, arrived: Option<EntryId>, kept: Option<&Kept>) {
        let name = |(outbox, process): &(Arc<Outbox>, u64)| (outbox.node_or(self.me), *process);
        let notice = kept.map(|kept| (&kept.parcel.item, kept.targets.iter().map(name).collect()));
        effect::write_notices(effects, &Recorded { arrived, notice });
    }
}

impl Replication {
    /// The notice of the current command, which is begun if there is none.
    pub(crate) fn draft(&mut self, state: &State) -> &mut Draft {
        let notices = self.notices.get_or_insert_default();
        notices.me = state.cluster.me();
        notices.draft.get_or_insert_with(|| Draft { may_record: state.orders_messages(), ..Draft::default() })
    }

    /// The notice of the current command, if it has one.
    #[inline]
    pub(crate) fn notice(&mut self) -> Option<&mut Notice> {
        self.notices.as_mut()?.draft.as_mut().map(|draft| &mut draft.notice)
    }

    /// Adds a `message` to the notice of the current command, if anybody may hear it.
    pub(crate) fn add_message(&mut self, state: &State, message: Message) {
        let mut targets = Targets::default();
        if state.find_targets(&message, &mut targets) {
            let draft = self.draft(state);
            draft.targets.extend(&targets);
            if let Cause::Event(key) = message.cause {
                draft.notice.keys.push(key);
            }
            draft.notice.messages.push(message);
        }
    }

    /// Has the reply to the current command wait until the invalidations of `tracker` have reached their node.
    pub(crate) fn note_invalidated(&mut self, tracker: &Arc<Tracker>) {
        let invalidated = &mut self.notices.get_or_insert_default().invalidated;
        if !invalidated.iter().any(|other| Arc::ptr_eq(other, tracker)) {
            invalidated.push(Arc::clone(tracker));
        }
    }

    /// Makes the notice of the current command a part of its effects, which are about to become the last entry.
    #[cold]
    pub(super) fn record_notice(&mut self, partition: u8) {
        let (entry, replicas) = (self.last_entry(), self.replicas.len());
        let Some(notices) = &mut self.notices else { return };
        let fits =
            |draft: &Draft| crate::memory::has_room(bytes_of(&draft.notice.messages) * (COPIES + replicas));
        let Some(mut draft) = notices.draft.take_if(|draft| replicas > 0 && draft.may_record && fits(draft))
        else {
            return;
        };
        draft.notice.entry = Some((partition, entry));
        let targets = draft.targets.iter().map(|outbox| (Arc::clone(outbox), outbox.process())).collect();
        let kept = Kept { entry, parcel: seal(draft.notice), targets, sent: None };
        notices.prune();
        let arrived = notices.arrived.take();
        notices.write(&mut self.effects, arrived, Some(&kept));
        notices.kept.push_back(kept);
    }

    /// Queues the invalidations and notices that this node has not sent yet. The notices wait there until the last entry is safe.
    #[cold]
    pub(super) fn send_notices(&mut self) {
        let mut waits = Waits::default();
        self.add_unsafe_entries(&mut waits);
        let Some(notices) = &mut self.notices else { return };
        notices.invalidated.drain(..).for_each(|tracker| tracker.flush(&mut notices.arrivals));
        if self.role == Role::Primary {
            notices.send_kept(waits.of_replicas());
        }
        if let Some(draft) = notices.draft.take() {
            notices.arrivals.extend(&queue(&seal(draft.notice), draft.targets.iter(), &waits));
        }
    }

    /// Has a new primary send all notices that may not have arrived.
    pub(super) fn send_notices_again(&mut self) {
        if let Some(notices) = &mut self.notices {
            notices.kept.iter_mut().for_each(|kept| kept.sent = None);
            self.send_notices();
        }
    }

    /// Makes a reply wait for all notices and invalidations so far.
    #[inline]
    pub(super) fn add_arrivals(&self, waits: &mut Waits) {
        if let Some(notices) = &self.notices {
            waits.add_arrivals(&notices.arrivals);
        }
    }

    /// Applies an [effect](Recorded) at a replica; `None` if it cannot be read.
    pub(crate) fn follow_notices(&mut self, state: &State, effect: &[u8]) -> Option<()> {
        let Recorded::<Item> { arrived, notice } = postcard::from_bytes(effect).ok()?;
        let notices = self.notices.get_or_insert_default();
        notices.me = state.cluster.me();
        notices.kept.drain(..notices.kept.partition_point(|kept| Some(kept.entry) <= arrived));
        if let Some((item, nodes)) = notice {
            let Item::Notice(Notice { entry: Some((_, entry)), .. }) = item else { return None };
            let targets = nodes
                .into_iter()
                .filter_map(|(node, process)| Some((state.outbox_of(node)?, process)))
                .collect();
            notices.kept.push_back(Kept { entry, parcel: Parcel::new(item), targets, sent: None });
        }
        Some(())
    }

    /// Appends the effects that give another copy the notices that may not have arrived.
    pub(crate) fn write_notices(&self, effects: &mut Vec<u8>) {
        if let Some(notices) = &self.notices {
            notices.kept.iter().for_each(|kept| notices.write(effects, None, Some(kept)));
        }
    }

    /// Drops all notices, as their copy is replaced.
    pub(crate) fn forget_notices(&mut self) {
        self.notices = None;
    }

    /// Frees the notices that have arrived, here and at the replicas. Call it between two commands, a few times a second.
    pub(crate) fn tidy_notices(&mut self, partition: u8) {
        let Some(notices) = &mut self.notices else { return };
        if self.role == Role::Primary {
            notices.prune();
            if let Some(arrived) = notices.arrived.take()
                && !self.replicas.is_empty()
            {
                notices.write(&mut self.effects, Some(arrived), None);
            }
            self.commit_with(partition, super::Haste::Beside);
        }
        self.notices.take_if(|notices| notices.kept.is_empty() && notices.arrivals.are_done());
    }
}

fn queue<'o>(
    parcel: &Arc<Parcel>,
    targets: impl Iterator<Item = &'o Arc<Outbox>>,
    waits: &Waits,
) -> Arrivals {
    let mut arrivals = Arrivals::default();
    targets.for_each(|outbox| arrivals.add(outbox, outbox.push(Arc::clone(parcel), waits.of_replicas())));
    arrivals
}

fn seal(mut notice: Notice) -> Arc<Parcel> {
    notice.keys = super::each_once(notice.keys);
    notice.messages.shrink_to_fit();
    Parcel::new(Item::Notice(notice))
}
