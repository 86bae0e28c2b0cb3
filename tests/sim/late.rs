//! A message that was overtaken does nothing, however late it arrives. Its sender is a gateway, which no map names, and which
//! tells no windows. So only its link keeps it known.

use crate::node;
use crate::world::{Setting, World};
use bytes::BytesMut;
use shoal::internals::cluster::link::{Connection, Frame, Peer, VERSIONS, frame};
use shoal::internals::node::simulated::kind;
use shoal::internals::routing::header::RequestHeader;
use shoal::internals::state::keyspace::partition::PartitionSet;
use shoal::internals::state::transaction::{Answer, Ask, Ballot, End, Status, TransactionId};
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

const GATEWAY: u64 = (0x6a7e3a << 40) | 99;
const PROCESS: u64 = 1 << 60;
/// Longer than all that is kept of an absent process lasts, in s.
const DELAY_S: u64 = 400;

/// The gateway's end of its link.
struct Link {
    stream: DuplexStream,
    input: BytesMut,
}

fn now<T>(future: impl Future<Output = T>) -> Poll<T> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

impl Link {
    fn open(w: &mut World, at: usize) -> Link {
        let (mut stream, of_node) = duplex(usize::MAX);
        let peer = Peer { cluster: node::CLUSTER, node: GATEWAY, incarnation: PROCESS, version: VERSIONS.1 };
        let connection = Connection::in_memory(of_node, peer, u64::MAX, false);
        w.nodes[at].process.with_worker(|worker| worker.accept(connection));
        // It names its worker, and is greeted in return.
        assert!(now(stream.write_u16_le(0)).is_ready());
        w.run_ms(500);
        assert!(matches!(now(stream.read_u8()), Poll::Ready(Ok(1))));
        Link { stream, input: BytesMut::new() }
    }

    /// Sends a request, and returns its answer half a second later.
    fn request(&mut self, w: &mut World, kind: u8, payload: &[u8]) -> Frame {
        let mut bytes = Vec::new();
        frame::append(&mut bytes, kind, 1, |out| out.extend_from_slice(payload)).unwrap();
        assert!(matches!(now(self.stream.write_all(&bytes)), Poll::Ready(Ok(()))));
        w.run_ms(500);
        while let Poll::Ready(Ok(1..)) = now(self.stream.read_buf(&mut self.input)) {}
        let mut frames = std::iter::from_fn(|| frame::take(&mut self.input).unwrap());
        frames.find(|frame| [frame::REPLY, frame::REFUSAL].contains(&frame.kind)).expect("an answer")
    }

    fn ask(&mut self, w: &mut World, ask: &Ask) -> Answer {
        let answer = self.request(w, kind::TWO_PHASE, &postcard::to_vec(ask).unwrap());
        postcard::from_bytes(&answer.payload).unwrap()
    }

    /// Forwards a deletion of the first key that was sent so often `before`. Returns whether it has run.
    fn forward(&mut self, w: &mut World, nth: u64, before: u8) -> bool {
        let (mut header, _) = RequestHeader::read(&[0; 64]).unwrap();
        let key = &w.clients.keys[0];
        header.known = w.group.last().version;
        header.attempt.request = PROCESS + 2 * nth;
        header.attempt.before = before;
        header.again.partition = key.partition;
        let mut payload = Vec::new();
        header.write(&mut payload);
        payload.extend(format!("*2\r\n$3\r\nDEL\r\n${}\r\n{}\r\n", key.name.len(), key.name).bytes());
        self.request(w, kind::FORWARD, &payload).kind == frame::REPLY
    }
}

/// The value that has the same encoding as these `fields`, most of which are private.
fn built<T: serde::de::DeserializeOwned>(fields: impl serde::Serialize) -> T {
    postcard::from_bytes(&postcard::to_vec(&fields).unwrap()).unwrap()
}

/// The first step of `id`, which locks the whole `partition` and does no work.
fn step(w: &World, id: TransactionId, partition: u8, end: End) -> Ask {
    let (none, locks) = (0_u8, vec![(partition, (true, 0_u8))]);
    let known = w.group.last().version;
    Ask::Step(built((id, none, known, PartitionSet::default(), locks, [none; 12], end, none)))
}

#[test]
fn a_lock_a_vote_and_a_first_attempt_are_refused_minutes_after_they_were_overtaken() {
    let setting = Setting { nodes: 3, copies: 2, witness: None, partitions: 8, ..Setting::of(1) };
    let w = &mut crate::start_calm(setting);
    let cast = crate::stories::cast(w, 0).expect("it has a replica");
    let (mut link, partition) = (Link::open(w, cast.primary), cast.partition);
    let partitions = PartitionSet::from_iter([partition]);
    let [released, polled, fresh]: [TransactionId; 3] =
        [0, 1, 2].map(|nth| built((GATEWAY, PROCESS + 2 * nth)));

    assert_eq!(link.ask(w, &Ask::Release { id: released, partitions: vec![partition] }), Answer::Done);
    let poll = Ask::Poll { id: polled, partitions, place: None, gives_up: true };
    assert_eq!(link.ask(w, &poll), Answer::Statuses(vec![(partition, Status::Aborted)]));
    assert!(!link.forward(w, 3, 1), "the client is told that its outcome is unknown");
    for _ in 0..2 * DELAY_S {
        link.ask(w, &Ask::IsRunning(fresh));
    }

    let vote = End::Vote(Ballot { partitions, decider: None, is_ordered: false });
    let steps = [(released, End::Continue), (polled, vote), (fresh, vote)];
    let [late_lock, late_vote, timely_vote] = steps.map(|(id, end)| step(w, id, partition, end));
    assert_eq!(link.ask(w, &late_lock), Answer::Refused);
    assert_eq!(link.ask(w, &late_vote), Answer::Refused);
    assert!(!link.forward(w, 3, 0));
    assert!(link.forward(w, 4, 0));
    assert!(matches!(link.ask(w, &timely_vote), Answer::Concluded(_)));
}
