//! Links with heavy traffic both ways.

use super::*;
use std::cell::Cell;

const URGENT: u8 = 3;
const ANSWER_BYTES: usize = 100_000;

/// Gives long answers to short requests, and counts them.
struct Generous(Rc<Cell<usize>>);

impl Handler for Generous {
    fn handle(&mut self, sender: &Sender, frame: Frame) {
        if frame.kind == URGENT {
            return sender.reply(frame.id, &self.0.get().to_le_bytes());
        }
        self.0.set(self.0.get() + 1);
        sender.reply(frame.id, &frame.payload.repeat(ANSWER_BYTES / frame.payload.len()));
    }

    fn is_urgent(&self, kind: u8) -> bool {
        kind == URGENT
    }
}

async fn shared_pair() -> [Sender; 2] {
    let (one, other) = pair(Limits { queue: 1 << 20, ..Limits::default() }).await;
    [one, other].map(|mut link| {
        link.share();
        let sender = link.sender();
        spawn_local(link.run_with(Generous(Rc::default())));
        sender
    })
}

/// If each side stopped reading while the other has unread answers, neither would go on.
#[test]
fn both_sides_may_ask_for_more_than_the_queues_hold() {
    run(async {
        let ask = |sender: &Sender| -> Vec<Reply> {
            (0..500_u16).map(|number| sender.try_request(ECHO, &number.to_le_bytes()).unwrap()).collect()
        };
        let senders = shared_pair().await;
        let replies = senders.each_ref().map(ask);
        let overtaken = senders[0].try_request(URGENT, b"").unwrap().await.unwrap();
        assert!(usize::from_le_bytes(overtaken[..].try_into().unwrap()) < 500);
        for (number, reply) in replies.into_iter().flat_map(|all| (0_u16..).zip(all)) {
            assert_eq!(reply.await.unwrap(), number.to_le_bytes().repeat(ANSWER_BYTES / 2));
        }
    });
}

#[test]
fn answers_that_are_taken_back_never_arrive() {
    run(async {
        let m = meet(Limits::default()).await;
        let replies = [(); 5].map(|()| m.client.try_request(HOLD, b"").unwrap());
        m.client.request(ECHO, b"").await.unwrap();
        let ids: Vec<u64> = m.held.take().iter().map(|frame| frame.id).collect();
        m.server.reply(ids[0], b"kept");
        m.server.reply(ids[1], b"queued");
        m.server.reply(ids[2], &vec![0; 2 * LARGE_BYTES]);
        m.server.reply_from(ids[4], bytes::Bytes::from(vec![0; LARGE_BYTES / 2]));
        m.server.take_back(&ids[1..]);
        m.server.reply(ids[3], b"later");
        let [kept, others @ ..] = replies;
        assert_eq!(kept.await.unwrap(), "kept");
        for reply in others {
            assert!(matches!(reply.await, Err(CallError::Unknown(_))));
        }
        assert_eq!(m.client.request(ECHO, b"open").await.unwrap(), "open");
    });
}

#[test]
fn a_forced_request_keeps_its_place_in_a_full_queue() {
    run(async {
        let m = meet(Limits { queue: 1000, ..Limits::default() }).await;
        let payloads = [vec![1; 900], vec![2; 5000], vec![3; 10]];
        let first = m.client.try_request(HOLD, &payloads[0]).unwrap();
        assert!(!m.client.has_room(5000));
        let [second, third] =
            [1, 2].map(|at| m.client.force_request(BULK_ECHO, payloads[at].clone().into(), false).unwrap());
        assert_eq!([second.await.unwrap(), third.await.unwrap()], payloads[1..]);
        assert_eq!(m.held.borrow()[0].payload, payloads[0]);
        drop(first);
    });
}
