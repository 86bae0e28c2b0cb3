//! Notices: the pub/sub messages and keyspace events that a write causes, kept until all subscribers' nodes have them.
//!
//! A notice is part of its write's entry, and is sent once the replicas have that entry. Every copy keeps it until the
//! primary says that it has arrived, and a new primary sends the remaining ones again. Receivers identify a notice by
//! its entry, and drop duplicates.
//!
//! The reply to a write waits for its notices and invalidations, so whatever a client does next comes after them.

use super::recent::EntryId;
use super::{Replication, Role, Waits, effect};
use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::pubsub::notice::{Cause, Item, Message, Notice, Parcel, bytes_of, use_of};
use crate::state::pubsub::outbox::{Arrivals, Outbox, Targets};
use crate::state::pubsub::tracking::Tracker;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;

/// How often a recorded notice is copied in memory, in addition to once per replica: into the effect, the log and a
/// link.
const EXTRA_COPIES: usize = 3;

/// The notices of a partition that has had any lately.
#[derive(Default)]
pub(super) struct Notices {
    /// The notice of the command that holds the partition's lock.
    draft: Option<Draft>,
    /// The trackers for which the current command has caused invalidations.
    invalidated: Vec<Arc<Tracker>>,
    /// The latest notices and invalidations that were sent. Replies to writes wait for their arrival.
    arrivals: Arrivals,
    /// The recorded notices that may not have arrived, the oldest first.
    kept: VecDeque<Kept>,
    /// At the primary: the last entry whose notice has arrived, until the replicas have been told so.
    arrived: Option<EntryId>,
    /// This node's id. Its local outbox has the node id 0, so effects for replicas use this id instead.
    me: NodeId,
}

/// A notice whose command has not ended.
#[derive(Default)]
pub(crate) struct Draft {
    pub(crate) notice: Notice,
    pub(crate) targets: Targets,
}

/// A recorded notice that may not have arrived.
struct Kept {
    entry: EntryId,
    parcel: Arc<Parcel>,
    /// The outbox of each target node, with that node's process at the time. After a restart the node is skipped, as
    /// its subscribers are newer than the notice.
    targets: SmallVec<[(Arc<Outbox>, u64); 3]>,
    /// At the primary, once the notice is queued: the acknowledgements that it waits for, and its deliveries.
    sent: Option<(Waits, Arrivals)>,
}

/// The effect that tells a replica of notices. It is ignored when the log is loaded.
#[derive(Serialize, Deserialize)]
struct Recorded<I> {
    /// The notices up to this entry need no longer be kept.
    arrived: Option<EntryId>,
    /// A new notice to keep, with its target nodes and their processes.
    notice: Option<(I, Vec<(NodeId, u64)>)>,
}

impl Kept {
    /// Whether a stream that the notice waits for is lost. The outboxes then skip it, as its write may be lost too.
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

    /// Queues the recorded notices that are not queued yet. They are sent once `waits` are over.
    fn send_kept(&mut self, mut waits: Waits) {
        let mut first_unsent =
            self.kept.iter().rposition(|kept| kept.sent.is_some()).map_or(0, |last| last + 1);
        if let Some(last) = self.kept.range(..first_unsent).next_back() {
            let were_skipped = last.is_lost() || self.kept[0].is_lost();
            if were_skipped && !waits.is_lost() {
                // The partition no longer uses the lost stream, so no promotion will send them again.
                first_unsent = 0;
            } else if let Some((earlier, _)) = &last.sent
                && !last.has_arrived()
            {
                // If the earlier notice is skipped, the new ones must be too. Otherwise receivers would take it for a
                // duplicate when it is sent again.
                waits.append(earlier.of_replicas());
            }
        }
        for kept in self.kept.range_mut(first_unsent..) {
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
        notices.draft.get_or_insert_default()
    }

    /// The notice of the current command, if it has one.
    #[inline]
    pub(crate) fn notice(&mut self) -> Option<&mut Notice> {
        self.notices.as_mut()?.draft.as_mut().map(|draft| &mut draft.notice)
    }

    /// Adds a `message` to the notice of the current command, if it may have subscribers. For a keyspace event,
    /// `commands` is the number of its transaction's commands that came before it in this partition.
    pub(crate) fn add_message(&mut self, state: &State, mut message: Message, commands: u64) {
        let mut targets = Targets::default();
        if state.find_targets(&message, &mut targets) {
            let draft = self.draft(state);
            draft.targets.extend(&targets);
            if let Cause::Event(key) = message.cause {
                draft.notice.keys.push(key);
                message.cause = Cause::Event(use_of(key, commands));
            }
            draft.notice.messages.push(message);
        }
    }

    /// Makes the reply to the current command wait until the invalidations of `tracker` have reached their node.
    pub(crate) fn note_invalidated(&mut self, tracker: &Arc<Tracker>) {
        let invalidated = &mut self.notices.get_or_insert_default().invalidated;
        if !invalidated.iter().any(|other| Arc::ptr_eq(other, tracker)) {
            invalidated.push(Arc::clone(tracker));
        }
    }

    /// Makes the notice of the current command a part of its effects, which are about to become the last entry.
    #[cold]
    pub(super) fn record_notice(&mut self, partition: u8) {
        let entry = self.last_entry();
        let replicas = self.replicas.len();
        let Some(notices) = &mut self.notices else { return };
        let fits = |draft: &Draft| {
            crate::memory::has_room(bytes_of(&draft.notice.messages) * (EXTRA_COPIES + replicas))
        };
        let Some(mut draft) = notices.draft.take_if(|draft| replicas > 0 && fits(draft)) else {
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

    /// Queues the unsent invalidations and notices. The notices wait in their outboxes until the last entry is safe.
    #[cold]
    pub(super) fn send_notices(&mut self) {
        let mut waits = Waits::default();
        self.add_unsafe_entries(&mut waits);
        let Some(notices) = &mut self.notices else { return };
        for tracker in notices.invalidated.drain(..) {
            tracker.flush(&mut notices.arrivals);
        }
        if self.role == Role::Primary {
            notices.send_kept(waits.of_replicas());
        }
        if let Some(draft) = notices.draft.take() {
            notices.arrivals.extend(&queue(&seal(draft.notice), draft.targets.iter(), &waits));
        }
    }

    /// At a new primary: sends all notices that may not have arrived.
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
    pub(crate) fn apply_notices(&mut self, state: &State, effect: &[u8]) -> Option<()> {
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

    /// Drops all notices. Call it when the partition's copy is replaced.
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
            self.commit_with(partition, super::Haste::NowUnawaited);
        }
        self.notices.take_if(|notices| notices.kept.is_empty() && notices.arrivals.are_done());
    }
}

/// Puts `parcel` into the outboxes of all `targets`, to be sent once the replicas in `waits` have acknowledged.
fn queue<'o>(
    parcel: &Arc<Parcel>,
    targets: impl Iterator<Item = &'o Arc<Outbox>>,
    waits: &Waits,
) -> Arrivals {
    let mut arrivals = Arrivals::default();
    for outbox in targets {
        let number = outbox.push(Arc::clone(parcel), waits.of_replicas());
        arrivals.add(outbox, number);
    }
    arrivals
}

/// Turns a finished notice into a parcel that outboxes can share.
fn seal(mut notice: Notice) -> Arc<Parcel> {
    notice.keys = super::sorted_unique(notice.keys);
    notice.messages.shrink_to_fit();
    Parcel::new(Item::Notice(notice))
}
