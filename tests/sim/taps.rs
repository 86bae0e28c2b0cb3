//! Reads the forwarded requests and the messages of transactions on a link. It traces and checks them, times faults by them, and
//! changes them for planted bugs.

use crate::network::ConnId;
use crate::planted::{self, Fault};
use crate::ways::Way;
use crate::world::World;
use crate::{ambushes, checks, faults, links};
use shoal::internals::cluster::link::{Bundle, Frame, frame};
use shoal::internals::node::simulated::{STRAYS, kind};
use shoal::internals::routing::header::{Kind, RequestHeader};
use shoal::internals::state::keyspace::partition::PartitionSet;
use shoal::internals::state::transaction::{Answer, Ask, Ballot, End, Status, Step};
use shoal_testkit::value;
use std::collections::BTreeMap;

/// The unanswered requests at one end of a link, by their ids.
#[derive(Default)]
pub struct Tap {
    sent: BTreeMap<u64, Ask>,
    received: BTreeMap<u64, Received>,
    /// By their client: a retry that is held up, and the requests behind it. Neither a link nor a node lets these overtake it.
    held: BTreeMap<u64, Vec<Held>>,
}

struct Held {
    frame: Frame,
    /// Its key, and the version of its sender's map.
    sent: Option<(Vec<u8>, u64)>,
}

enum Received {
    Ask(Box<Ask>),
    Forwarded {
        /// Its first command.
        name: Vec<u8>,
        /// The failure of the run if it is not refused.
        if_run: Option<String>,
    },
}

fn tap(w: &mut World, at: usize, conn: ConnId) -> &mut Tap {
    w.nodes[at].process.links.tap(conn).expect("the link is open")
}

/// Looks at a `frame` that node `at` is about to send.
pub fn leaves(w: &mut World, at: usize, conn: ConnId, frame: &Frame) {
    if frame.kind == kind::TWO_PHASE {
        tap(w, at, conn).sent.insert(frame.id, postcard::from_bytes(&frame.payload).expect("a message"));
    }
    if !is_answer(frame) {
        return;
    }
    match tap(w, at, conn).received.remove(&frame.id) {
        Some(Received::Ask(ask)) => {
            planted::forget_results(w, at, &ask);
            ambushes::spring(w, conn, at, &ask, true);
        }
        Some(Received::Forwarded { name, if_run }) if frame.kind == frame::REPLY => {
            assert_eq!(if_run, None);
            w.note(|| format!("n{at} answers {conn}/{}", frame.id));
            faults::lose_answer(w, conn, at, name.starts_with(b"BL"));
        }
        Some(Received::Forwarded { name, .. }) => {
            w.note(|| format!("n{at} does not answer {conn}/{}: {}", frame.id, frame.payload.escape_ascii()));
            if frame.payload == STRAYS {
                w.ways.insert(if name == b"EVAL" { Way::ScriptStrayed } else { Way::Strayed });
            }
        }
        None => {}
    }
}

fn is_answer(frame: &Frame) -> bool {
    [frame::REPLY, frame::REFUSAL, frame::LOST].contains(&frame.kind)
}

/// Looks at a `frame` that has arrived at node `at`. Returns what the node gets now.
pub fn arrives(w: &mut World, at: usize, conn: ConnId, frame: Frame) -> Vec<Frame> {
    match frame.kind {
        kind::TWO_PHASE => Vec::from_iter(ask_arrives(w, at, conn, frame)),
        kind::NOTICES if w.setting.planted == Some(Fault::HasNoHub) => {
            // Field 3 says that the sender knows of the hub. Only field 4 follows.
            let mut payload = frame.payload.to_vec();
            let at = payload.windows(3).rposition(|bytes| bytes == [3 << 3, 1, 4 << 3]);
            payload[at.expect("the fields") + 1] = 0;
            vec![Frame { payload: payload.into(), ..frame }]
        }
        kind::FORWARD => {
            let (header, request) = RequestHeader::read(&frame.payload).expect("a header");
            Vec::from_iter(request_arrives(w, at, conn, frame.id, header, request))
        }
        frame::BUNDLE => {
            let bundle = Bundle::new(frame.clone()).expect("a bundle");
            let (shared, _) = RequestHeader::read(bundle.head()).expect("a header");
            let mut singly = Vec::new();
            for (id, range) in bundle.requests() {
                let (own, request) = bundle.bytes()[range].split_first_chunk().expect("a header");
                singly.extend(request_arrives(w, at, conn, id, shared.with_own(own), request));
            }
            let is_whole = singly.len() == bundle.requests().count();
            if is_whole && w.setting.planted.is_none() { vec![frame] } else { singly }
        }
        kind::CANCEL
            if let Some(client) = frame.payload.last_chunk().copied().map(u64::from_le_bytes)
                && let Some(held) = tap(w, at, conn).held.get_mut(&client) =>
        {
            held.push(Held { frame, sent: None });
            Vec::new()
        }
        frame::REPLY if let Some(ask) = tap(w, at, conn).sent.remove(&frame.id) => {
            let answer = postcard::from_bytes(&frame.payload).expect("an answer");
            vec![answer_arrives(w, at, conn, frame.id, &ask, answer)]
        }
        frame::REPLY if let Some(payload) = planted::claim_unchanged(w, &frame.payload) => {
            vec![Frame { payload: payload.into(), ..frame }]
        }
        _ => vec![frame],
    }
}

/// The frames that node `at` gets just before it notices the end of a link. Only planted bugs make any.
pub fn ends(w: &mut World, at: usize, conn: ConnId) -> Vec<Frame> {
    let sent =
        w.nodes[at].process.links.tap(conn).map(|tap| std::mem::take(&mut tap.sent)).unwrap_or_default();
    let misheard =
        sent.iter().map(|(id, ask)| answer_arrives(w, at, conn, *id, ask, Answer::Unknown)).collect();
    if w.setting.planted.is_some() { misheard } else { Vec::new() }
}

/// Returns the frame of a forwarded request, unless it is held up.
fn request_arrives(
    w: &mut World,
    at: usize,
    conn: ConnId,
    id: u64,
    mut header: RequestHeader,
    request: &[u8],
) -> Option<Frame> {
    let (command, _) = value::decode(request).ok().flatten().expect("a command");
    let word = |nth: usize| command.items().get(nth).and_then(|word| word.text()).unwrap_or_default();
    let name = word(0);
    // Only keys have a colon.
    let key = (1..4).map(word).find(|word| word.contains(&b':') && word.iter().all(u8::is_ascii_graphic));
    w.note(|| {
        let key = key.unwrap_or_default().escape_ascii();
        format!("n{at} gets {conn}/{id}: {} {key}, {:?}", name.escape_ascii(), header.attempt)
    });
    let is_plain = header.kind == Kind::Single && header.db == 0;
    if is_plain && key.is_some_and(|key| w.nodes[at].process.with_worker(|worker| worker.is_locked(key))) {
        w.ways.insert(if name == b"LRANGE" { Way::ReadWaited } else { Way::WriteWaited });
    }
    // The operator's databases may be unsharded.
    let sent = key
        .filter(|_| header.db == 0 || w.setting.workload.is_some())
        .map(|key| (key.to_vec(), header.known));
    let if_run = sent.as_ref().and_then(|(key, known)| checks::lateness(w, at, key, *known));
    tap(w, at, conn).received.insert(id, Received::Forwarded { name: name.to_vec(), if_run });
    let is_retry = header.attempt.before > 0;
    planted::misread_header(w, w.net.other_end(conn, at), name, &mut header);
    let mut payload = Vec::new();
    header.write(&mut payload);
    payload.extend_from_slice(request);
    let frame = Frame { kind: kind::FORWARD, id, payload: payload.into() };
    if let Some(held) = tap(w, at, conn).held.get_mut(&header.client) {
        held.push(Held { frame, sent });
        return None;
    }
    if is_retry {
        w.ways.insert(Way::Retried);
        if w.trouble && w.chance(25) {
            tap(w, at, conn).held.insert(header.client, vec![Held { frame, sent }]);
            hold_retry(w, at, conn, header.again.partition, header.client);
            return None;
        }
    }
    Some(frame)
}

/// Delays the retry of a `client` while its `partition` goes on.
fn hold_retry(w: &mut World, at: usize, conn: ConnId, partition: u8, client: u64) {
    faults::crowd_records(w, at, partition);
    let held_ns = w.between_ms(100, 2500);
    w.on_node(at, held_ns, move |w| {
        planted::turn_records_over(w, at, partition);
        let held = w.nodes[at].process.links.tap(conn).and_then(|tap| tap.held.remove(&client));
        let mut frames = Vec::new();
        for Held { frame, sent } in held.into_iter().flatten() {
            let lateness = sent.and_then(|(key, known)| checks::lateness(w, at, &key, known));
            if let Some(Received::Forwarded { if_run, .. }) = tap(w, at, conn).received.get_mut(&frame.id) {
                *if_run = lateness;
            }
            frames.push(frame);
        }
        links::write(w, at, conn, &frames);
    });
}

/// Returns the `frame` of a transaction's message, unless later ones overtake it.
fn ask_arrives(w: &mut World, at: usize, conn: ConnId, mut frame: Frame) -> Option<Frame> {
    let ask: Ask = postcard::from_bytes(&frame.payload).expect("a message");
    if w.setting.planted.is_some() {
        frame.payload = postcard::to_vec(&planted::misread(w, at, ask.clone())).expect("a message").into();
    }
    if w.declining.as_mut().is_some_and(|declining| declining.takes(at, &ask)) {
        frame.payload = postcard::to_vec(&Ask::Unused0).expect("a message").into();
    }
    tap(w, at, conn).received.insert(frame.id, Received::Ask(Box::new(ask.clone())));
    let delay = ambushes::delay(w, at, &ask);
    if delay == 0 {
        ambushes::spring(w, conn, at, &ask, false);
        return Some(frame);
    }
    w.on_node(at, delay, move |w| {
        ambushes::spring(w, conn, at, &ask, false);
        w.on_node(at, 0, move |w| links::write(w, at, conn, &[frame]));
    });
    None
}

fn answer_arrives(w: &mut World, at: usize, conn: ConnId, id: u64, ask: &Ask, answer: Answer) -> Frame {
    w.note(|| format!("n{at} asked n{}: {}", w.net.other_end(conn, at), brief(ask, &answer)));
    w.ways.extend(Way::of(at, ask, &answer));
    let payload = postcard::to_vec(&planted::mishear(w, at, ask, answer)).expect("an answer");
    Frame { kind: frame::REPLY, id, payload: payload.into() }
}

/// A message and its answer, in one short line for the trace.
fn brief(ask: &Ask, answer: &Answer) -> String {
    let list = |partitions: &PartitionSet| Vec::from_iter(partitions.iter());
    let step = |step: &Step| {
        let end = match step.end {
            End::Vote(Ballot { partitions, decider, is_ordered }) => {
                let verb = if is_ordered { "Propose" } else { "Vote" };
                format!("{verb}({:?}, {decider:?})", list(&partitions))
            }
            other => format!("{other:?}"),
        };
        format!("Step({:?}, {:?}, {end})", step.id, list(&step.wanted.partitions()))
    };
    let ask = match ask {
        Ask::Step(own) => step(own),
        Ask::Poll { id, partitions, place, gives_up } => {
            format!("Poll({id:?}, {:?}, {place:?}, gives up: {gives_up})", list(partitions))
        }
        Ask::Commit { id, partitions, place, .. } => {
            format!("Commit({id:?}, {:?}, {place:?})", list(partitions))
        }
        Ask::Renew(_) => "Renew".into(),
        Ask::Delegate(it) => format!("Delegate({:?}, {}, {:?})", it.id, it.decider, it.place),
        other => format!("{other:?}"),
    };
    let status = |(number, status): &(u8, Status)| match status {
        Status::Voted(_) => format!("{number} Voted"),
        Status::Committed(_) => format!("{number} Committed"),
        other => format!("{number} {other:?}"),
    };
    match answer {
        Answer::Stepped(stepped) | Answer::Concluded(stepped) | Answer::Voted(stepped, _) => {
            format!("{ask} -> changed {:?}", list(&stepped.changed))
        }
        Answer::Proposed { place, .. } => format!("{ask} -> {place:?}"),
        Answer::Statuses(all) => format!("{ask} -> [{}]", Vec::from_iter(all.iter().map(status)).join(", ")),
        other => format!("{ask} -> {other:?}"),
    }
}
