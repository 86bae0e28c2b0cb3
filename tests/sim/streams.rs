//! Replication between simulated nodes. Streams, followers and hints are the real ones; `replication/sender.rs` and
//! `replication/receiver.rs` are replaced with equivalents on virtual time.

use crate::network::{self, Answer, Body, CONNECT, ConnId, Heard, Kind, Waiting};
use crate::node;
use crate::planted::{self, Fault};
use crate::world::{MS, World};
use bytes::Bytes;
use shoal::internals::cluster::metadata::NodeId;
use shoal::internals::replication::follower::{Follower, Verdict};
use shoal::internals::state::replication::hints::{Hint, HintSender};
use shoal::internals::state::replication::{Acknowledgement, Record, Refused, ReplicationStream};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

const UNDER_WAY: usize = 64;
/// How often a sender checks that a replica answers.
const CHECK: u64 = 20 * MS;

/// The sender of a replication stream.
struct StreamSender {
    stream: Arc<ReplicationStream>,
    conn: Option<ConnId>,
    /// Number of records sent, and of frames under way.
    sent: u64,
    under_way: usize,
    hints: HintSender,
}

/// The frames received on a connection from another node's stream.
struct Applier {
    follower: Follower,
    queue: VecDeque<(u64, Bytes)>,
    /// The offset in the first frame, and the version of the map under which no more could be applied.
    offset: usize,
    waits_since: Option<u64>,
    /// What has been left out of the first frame.
    refused: Vec<Refused>,
}

/// The streams that a process sends and receives.
#[derive(Default)]
pub struct Streams {
    senders: Vec<StreamSender>,
    appliers: BTreeMap<ConnId, Applier>,
    /// How many records this process has refused.
    pub refusals: usize,
    /// The partition whose next entry does not fit the copy here.
    pub misfit: Option<u8>,
}

/// Starts sending a stream.
pub fn begin_stream(w: &mut World, at: usize, stream: Arc<ReplicationStream>) {
    w.note(|| format!("n{at} begins stream {} to {}", stream.number, stream.node));
    let me = w.nodes[at].id;
    w.nodes[at].streams.senders.push(StreamSender {
        stream: Arc::clone(&stream),
        conn: None,
        sent: 0,
        under_way: 0,
        hints: HintSender::new(me, Arc::clone(&stream)),
    });
    check_stream(w, at, Arc::clone(&stream));
    connect_stream(w, at, stream, 10);
}

fn connect_stream(w: &mut World, at: usize, stream: Arc<ReplicationStream>, tries: u32) {
    let to = crate::consensus::place(stream.node);
    network::connect(w, at, to, CONNECT, move |w, conn| match conn {
        _ if stream.is_over() => {}
        Some(conn) => {
            let senders = &mut w.nodes[at].streams.senders;
            if let Some(sender) = senders.iter_mut().find(|sender| Arc::ptr_eq(&sender.stream, &stream)) {
                sender.conn = Some(conn);
                stream.note_connected();
            }
        }
        None if tries > 1 => w.on_node(at, 50 * MS, move |w| connect_stream(w, at, stream, tries - 1)),
        None => stream.break_off(),
    });
}

/// Sends pending records of all streams.
pub fn send_streams(w: &mut World, at: usize) {
    let mut senders = std::mem::take(&mut w.nodes[at].streams.senders);
    senders.retain_mut(|sender| {
        let Some(conn) = sender.conn else { return !sender.stream.is_over() };
        if sender.stream.is_over() || sender.stream.is_broken() {
            network::break_off(w, conn);
            return false;
        }
        if sender.under_way < UNDER_WAY
            && sender.stream.is_due_after(sender.sent)
            && let Some(frame) = sender.stream.frame_after(sender.sent)
        {
            sender.sent = frame.end;
            sender.under_way += 1;
            // A frame may end after any record.
            let mut records = frame.records;
            while w.net.is_held(at, crate::consensus::place(sender.stream.node))
                && let Some(first) = split_first(&mut records)
            {
                let (stream, position) = (Arc::clone(&sender.stream), sender.sent);
                let waiting = Waiting::new(move |_, heard| match heard {
                    Heard::Answer(Answer::Applied(answer)) => {
                        answer.refused.into_iter().for_each(|refused| stream.note_refused(position, refused));
                    }
                    _ => stream.break_off(),
                });
                network::request(w, conn, Body::Replication(first), waiting);
            }
            let (stream, position) = (Arc::clone(&sender.stream), sender.sent);
            let waiting = Waiting::new(move |w, heard| acknowledged(w, at, &stream, position, &heard));
            network::request(w, conn, Body::Replication(records), waiting);
            if w.errs(Fault::AcknowledgesEarly, 100) {
                sender.stream.ack(position);
            }
        }
        true
    });
    // A stream that has broken immediately is removed.
    senders.append(&mut w.nodes[at].streams.senders);
    let map = w.nodes[at].state.cluster.map();
    let due = senders.iter_mut().filter(|sender| sender.hints.is_on()).flat_map(|sender| {
        let stream = Arc::clone(&sender.stream);
        sender.hints.due(&map, |_| true).into_iter().map(move |hint| (Arc::clone(&stream), hint))
    });
    let due: Vec<_> = due.collect();
    w.nodes[at].streams.senders = senders;
    due.into_iter().for_each(|(stream, hint)| send_hint(w, at, &stream, hint));
}

/// Takes the first of several records.
fn split_first(records: &mut Bytes) -> Option<Bytes> {
    let mut rest = &records[..];
    Record::read(&mut rest).filter(|_| !rest.is_empty())?;
    Some(records.split_to(records.len() - rest.len()))
}

/// Finds out regularly whether the replica answers.
fn check_stream(w: &mut World, at: usize, stream: Arc<ReplicationStream>) {
    w.on_node(at, CHECK, move |w| {
        let node = &mut w.nodes[at];
        let cluster = &node.state.cluster;
        let Some(sender) =
            node.streams.senders.iter_mut().find(|sender| Arc::ptr_eq(&sender.stream, &stream))
        else {
            return;
        };
        for hint in sender.hints.tick(cluster) {
            send_hint(w, at, &stream, hint);
        }
        check_stream(w, at, stream);
    });
}

fn send_hint(w: &mut World, at: usize, stream: &Arc<ReplicationStream>, hint: Hint) {
    let stream = Arc::clone(stream);
    node::link(w, at, crate::consensus::place(hint.to), Kind::Hints, CONNECT, move |w, conn| {
        let waiting = Waiting::new(move |w, heard| {
            let map = w.nodes[at].state.cluster.map();
            let senders = &mut w.nodes[at].streams.senders;
            if let Some(sender) = senders.iter_mut().find(|sender| Arc::ptr_eq(&sender.stream, &stream)) {
                sender.hints.answered(&map, hint.to, hint.number, matches!(heard, Heard::Answer(_)));
            }
            planted::trust_hint_holders(w, &stream);
        });
        match conn {
            Some(conn) => network::request(w, conn, Body::Hint(hint.message), waiting),
            None => waiting.tell(w, Heard::NotSent),
        }
    });
}

fn acknowledged(w: &mut World, at: usize, stream: &Arc<ReplicationStream>, position: u64, heard: &Heard) {
    let senders = &mut w.nodes[at].streams.senders;
    if let Some(sender) = senders.iter_mut().find(|sender| Arc::ptr_eq(&sender.stream, stream)) {
        sender.under_way -= 1;
    }
    match heard {
        Heard::Answer(_) if w.errs(Fault::OverlooksRefusals, 100) => stream.ack(position),
        Heard::Answer(Answer::Applied(answer)) => {
            stream.take_answer(position, answer);
            if !answer.refused.is_empty() {
                w.on_node(at, 0, move |w| node::care_once(w, at));
            }
        }
        _ if !stream.is_over() && !stream.is_broken() => {
            w.note(|| format!("n{at}'s stream {} to {} breaks: {heard:?}", stream.number, stream.node));
            stream.break_off();
        }
        _ => {}
    }
}

/// Receives a frame of a stream.
pub fn take_records(w: &mut World, at: usize, conn: ConnId, id: u64, records: Bytes) {
    let node = &mut w.nodes[at];
    let from = w.net.maker(conn) as NodeId + 1;
    let applier = node.streams.appliers.entry(conn).or_insert_with(|| Applier {
        follower: Follower::new(&node.state, from),
        queue: VecDeque::new(),
        offset: 0,
        waits_since: None,
        refused: Vec::new(),
    });
    applier.queue.push_back((id, records));
}

/// Applies received records.
pub fn apply_records(w: &mut World, at: usize) {
    let busy = w.nodes[at].streams.appliers.iter().filter(|(_, applier)| !applier.queue.is_empty());
    let conns: Vec<ConnId> = busy.map(|(conn, _)| *conn).collect();
    for conn in conns {
        let Some(mut applier) = w.nodes[at].streams.appliers.remove(&conn) else { continue };
        let state = Arc::clone(&w.nodes[at].state);
        while let Some((id, records)) = applier.queue.front().cloned() {
            if applier.waits_since == Some(state.cluster.version()) {
                break;
            }
            applier.waits_since = None;
            let mut rest = &records[applier.offset..];
            if rest.is_empty() {
                let refused = std::mem::take(&mut applier.refused);
                let is_whole = !refused.is_empty() && w.errs(Fault::RefusesWholeStreams, 100);
                network::reply(
                    w,
                    conn,
                    id,
                    (!is_whole).then(|| Answer::Applied(Acknowledgement::of(&state, refused))),
                );
            } else {
                let (mut record, effects) = Record::read(&mut rest).expect("a record as it was written");
                let mut effects = effects.to_vec();
                if let Record::Entry(head) = &mut record {
                    if w.nodes[at].streams.misfit.take_if(|partition| *partition == head.partition).is_some()
                    {
                        head.sequence += 1;
                    }
                    if w.errs(Fault::RelabelsEntries, 100) {
                        head.origin = 0;
                    }
                    if w.errs(Fault::AppliesTwice, 5) {
                        effects.extend_from_within(..);
                    }
                    if w.errs(Fault::LeavesOut, 5) {
                        effects.clear();
                    }
                }
                let head = record.head();
                let was_whole = crate::catching_up::is_whole(w, at, head.partition);
                match applier.follower.apply(&state, record, &effects) {
                    Verdict::Applied => {
                        crate::catching_up::after_record(w, w.net.maker(conn), at, record, was_whole)
                    }
                    Verdict::Early => {
                        applier.waits_since = Some(state.cluster.version());
                        break;
                    }
                    Verdict::Wrong => {
                        w.note(|| format!("n{at} refuses {record:?}"));
                        w.nodes[at].streams.refusals += 1;

                        applier.refused.push(Refused { partition: head.partition, epoch: head.epoch });
                    }
                }
                applier.offset = records.len() - rest.len();
                continue;
            }
            applier.queue.pop_front();
            applier.offset = 0;
        }
        w.nodes[at].streams.appliers.insert(conn, applier);
    }
}
