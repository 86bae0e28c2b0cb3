//! Fetches entries from the tails of a node (`state/replication/tail.rs`), which may be this one.
//!
//! Invariant: a primary hands out only what its replicas have. So the next primary goes on where a feed has stopped.

use crate::cluster::link::{CallError, Frame, Sender};
use crate::cluster::metadata::NodeId;
use crate::memory::{self, Copies, For, aside};
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::export::Positions;
use crate::state::keyspace::partition::{PARTITIONS, Partition, PartitionSet};
use crate::state::replication::effect::{self, Reader};
use crate::state::replication::recent::EntryId;
use crate::state::replication::{Role, Waits};
use crate::transport::data::{NOT_UNDERSTOOD, is_down, kind, link, open_link};
use crate::worker::Worker;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// About how many bytes an answer may have, if each entry counts with `ENTRY_BYTES` more. Both nodes' clients wait while
/// it is made and read.
const BUDGET_BYTES: usize = 8 << 20;
const ENTRY_BYTES: usize = 2 << 10;
/// An answer takes about one part in this many of the free memory at most.
const ROOM_DIVISOR: usize = 64;
/// How long a node waits for its replicas before it answers with nothing.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// For some partitions, the entry that the tail of the primary follows, as it lacks the feed's position.
pub(super) type Gaps = VecMap<u8, EntryId>;

#[derive(Serialize, Deserialize)]
pub(super) struct Question {
    pub(super) positions: Positions,
    /// Any node may fill these.
    pub(super) gaps: Gaps,
    /// The partition to begin with.
    pub(super) first: u8,
}

/// The head of an answer. [`entries`] follow it.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Summary {
    /// The partitions that the node serves, and of which it has no further entries.
    pub(super) current: PartitionSet,
    pub(super) gaps: Gaps,
    /// Where to go on, if there was more than fits.
    pub(super) next: Option<u8>,
}

/// The entries of an answer, each with its partition. An item is `None` if the answer is damaged.
pub(super) fn entries(bytes: &[u8]) -> impl Iterator<Item = Option<(u8, EntryId, &[u8])>> {
    let mut reader = Reader(bytes);
    std::iter::from_fn(move || {
        let partition = reader.byte()?;
        let id = reader.number().zip(reader.number()).map(|(epoch, sequence)| EntryId { epoch, sequence });
        Some(id.zip(reader.bytes()).map(|(id, effects)| (partition, id, effects)))
    })
}

/// Asks `node`, or this one, on behalf of `feed`. A node that cannot be reached has nothing for now.
pub(super) async fn ask(
    worker: &Rc<Worker>,
    node: Option<NodeId>,
    feed: u64,
    question: &Question,
) -> Result<(Summary, Bytes), String> {
    let Some(node) = node else {
        let (summary, entries) = hand_out(&worker.state, feed, question).await;
        return Ok((summary, entries.into()));
    };
    let Some(sender) = link(worker, node).await else { return Ok(Default::default()) };
    let request = encode(&(feed, Some(question)));
    let answer = tokio::select! {
        answer = sender.request(kind::PULL, &request) => answer,
        () = is_down(worker, node) => return Ok(Default::default()),
    };
    let failed = || format!("node {} does not hand out its changes", worker.state.cluster.map().name(node));
    match answer {
        Ok(answer) => {
            let (summary, entries) = postcard::take_from_bytes(&answer).map_err(|_| failed())?;
            Ok((summary, answer.slice_ref(entries)))
        }
        Err(CallError::Refused(why)) => Err(format!("{}: {}", failed(), String::from_utf8_lossy(&why))),
        Err(_) => Ok(Default::default()),
    }
}

/// Tells all nodes that `feed` has ended.
pub(super) fn close(worker: &Worker, feed: u64) {
    worker.state.exports.taps.close(feed);
    for sender in worker.state.cluster.serving_nodes().into_iter().filter_map(|node| open_link(worker, node))
    {
        // A node that misses this goes by the feed's silence.
        let _ = sender.try_request(kind::PULL, &encode(&(feed, None::<Question>)));
    }
}

/// Answers another node.
pub(crate) async fn answer(state: Arc<State>, sender: Sender, frame: Frame) {
    match postcard::from_bytes::<(u64, Option<Question>)>(&frame.payload) {
        Ok((feed, Some(question))) if question.positions.len() == PARTITIONS => {
            let (summary, entries) = hand_out(&state, feed, &question).await;
            sender.reply_from(frame.id, Bytes::from(aside(|| [encode(&summary), entries].concat())));
        }
        Ok((feed, None)) => {
            state.exports.taps.close(feed);
            sender.reply_from(frame.id, Bytes::new());
        }
        _ => sender.refuse(frame.id, NOT_UNDERSTOOD),
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("memory takes all bytes")
}

async fn hand_out(state: &State, feed: u64, question: &Question) -> (Summary, Vec<u8>) {
    if state.snapshots.is_loading() {
        return Default::default();
    }
    let pulled = state.exports.taps.note_pull(feed, question.positions.clone(), state.cluster.now_ns());
    let mut answer = Answer {
        room: (memory::room(For::Work) / ROOM_DIVISOR).clamp(ENTRY_BYTES, BUDGET_BYTES),
        ..Answer::default()
    };
    for number in (0..=u8::MAX).map(|step| question.first.wrapping_add(step)) {
        // The next question comes soon enough for a partition that is in use.
        let Some(mut partition) = state.keyspace.try_enter(number) else { continue };
        if partition.is_at_rest() {
            partition.begin_tail(state);
        } else if !partition.is_followed() {
            partition.ask_for_rest(state.cluster.now_ns());
        }
        answer.add(number, &mut partition, pulled[usize::from(number)], question);
    }
    let is_leased = !state.cluster.is_on() || state.cluster.has_lease();
    if !is_leased {
        (answer.summary.current, answer.summary.gaps) = Default::default();
    }
    match timeout(CONFIRM_TIMEOUT, poll_fn(|task| answer.waits.poll(task))).await {
        Ok(true) => (answer.summary, answer.entries),
        _ => Default::default(),
    }
}

/// An answer that is being made.
#[derive(Default)]
struct Answer {
    summary: Summary,
    entries: Vec<u8>,
    waits: Waits,
    /// What is left of the budget.
    room: usize,
}

impl Answer {
    /// Adds what `partition` has for the `question`, and drops the entries that all feeds have `pulled`.
    fn add(&mut self, number: u8, partition: &mut Partition, pulled: EntryId, question: &Question) {
        let Some(own) = partition.replication.as_deref_mut() else { return };
        let (role, last, from) = (own.role, own.last_entry(), question.positions[usize::from(number)]);
        let Some(tail) = &mut own.tail else { return };
        tail.trim(pulled);
        if role != Role::Primary {
            // Entries that lead up to one of the primary's belong to its history.
            if let Some(until) = question.gaps.get(&number).filter(|until| tail.since(**until).is_some())
                && let Some(entries) = tail.since(from)
            {
                self.take(number, entries.take_while(|(id, _)| id <= until));
            }
            return;
        }
        tail.end_with(last);
        match tail.since(from).map(|entries| self.take(number, entries)) {
            Some(true) => self.summary.current.insert(number),
            Some(false) => {}
            None => drop(self.summary.gaps.insert(number, tail.before())),
        }
        if from != last {
            own.add_all_waits(&mut self.waits);
        }
    }

    /// Adds `entries` of a partition; false unless all fit.
    fn take<'e>(&mut self, number: u8, entries: impl Iterator<Item = (EntryId, &'e [u8])>) -> bool {
        for (id, effects) in entries {
            if self.room == 0 || !memory::fits(Copies::Message, effects.len()) {
                return false;
            }
            self.room = self.room.saturating_sub(effects.len() + ENTRY_BYTES);
            if self.room == 0 {
                self.summary.next = Some(number.wrapping_add(1));
            }
            aside(|| {
                self.entries.push(number);
                effect::number(&mut self.entries, id.epoch);
                effect::number(&mut self.entries, id.sequence);
                effect::bytes(&mut self.entries, effects);
            });
        }
        true
    }
}
