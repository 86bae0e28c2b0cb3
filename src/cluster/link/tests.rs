mod resumed;
mod shared;

use super::handshake::{HELLO, MAGIC};
use super::*;
use std::cell::RefCell;
use std::rc::Rc;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, spawn_local, yield_now};
use tokio::time::timeout;

const SOON: Duration = Duration::from_secs(5);
const ECHO: u8 = 1;
const HOLD: u8 = 2;
const BULK_ECHO: u8 = 200;

impl Link {
    /// Connects to the node that listens at `address` and completes the handshake within `limit`.
    pub(crate) async fn connect(
        address: impl tokio::net::ToSocketAddrs,
        me: &Identity,
        limits: Limits,
        limit: Duration,
    ) -> Result<Link, LinkError> {
        let stream = TcpStream::connect(address).await?;
        Ok(Link::new(Connection::open(stream, me, limit).await?, limits))
    }

    /// Completes the handshake as the listening side within `limit`.
    pub(crate) async fn accept(
        stream: TcpStream,
        me: &Identity,
        limits: Limits,
        limit: Duration,
    ) -> Result<Link, LinkError> {
        Ok(Link::new(Connection::accept(stream, me, limit).await?, limits))
    }
}

fn identity(node: u64) -> Identity {
    Identity {
        cluster: 5,
        node,
        incarnation: 100 + node,
        secret: b"secret".to_vec(),
        key: 0,
        is_open: true,
        password: Vec::new(),
        versions: VERSIONS,
        tls: None,
    }
}

/// Runs `test` on a runtime of the current thread, as a node does.
fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let local = tokio::task::LocalSet::new();
    runtime.block_on(local.run_until(async { timeout(Duration::from_secs(60), test).await.unwrap() }))
}

/// Both ends of a connection.
async fn connection() -> (Connection, Connection) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let open =
        async { Connection::open(TcpStream::connect(address).await.unwrap(), &identity(1), SOON).await };
    let accept = async { Connection::accept(listener.accept().await.unwrap().0, &identity(2), SOON).await };
    tokio::try_join!(open, accept).unwrap()
}

/// A connected pair of links.
async fn pair(limits: Limits) -> (Link, Link) {
    let (opened, accepted) = connection().await;
    (Link::new(opened, limits), Link::new(accepted, limits))
}

/// A link, and the raw connection at its other end.
async fn half(limits: Limits) -> (Wire, Link) {
    let (opened, accepted) = connection().await;
    (opened.wire, Link::new(accepted, limits))
}

/// Echoes some kinds of requests, and holds others back.
fn echo(held: Rc<RefCell<Vec<Frame>>>) -> impl FnMut(&Sender, Frame) {
    move |sender, frame| match frame.kind {
        ECHO | BULK_ECHO => sender.reply(frame.id, &frame.payload),
        HOLD => held.borrow_mut().push(frame),
        kind => sender.refuse(frame.id, &format!("kind {kind} is unknown")),
    }
}

/// A sender to an echoing server, the requests that the server holds, and the tasks of both.
struct Meeting {
    client: Sender,
    server: Sender,
    held: Rc<RefCell<Vec<Frame>>>,
    client_task: JoinHandle<Arc<LinkError>>,
    server_task: JoinHandle<Arc<LinkError>>,
}

async fn meet(limits: Limits) -> Meeting {
    let (client, server) = pair(limits).await;
    let held = Rc::default();
    Meeting {
        client: client.sender(),
        server: server.sender(),
        client_task: spawn_local(client.run(|_, _| panic!("nobody asks the client"))),
        server_task: spawn_local(server.run(echo(Rc::clone(&held)))),
        held,
    }
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let holding = async {
        while !holds() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(SOON, holding).await.unwrap_or_else(|_| panic!("not soon: {what}"));
}

#[test]
fn nothing_is_written_during_a_turn() {
    run(async {
        let (m, turn) = (meet(Limits::default()).await, WorkerTurn::begin());
        let mut replies = Vec::new();
        for sent in 1..=3 {
            replies.push(m.client.try_request(ECHO, b"text").unwrap());
            yield_now().await;
            assert!(m.client.backlog() >= sent * (frame::HEADER + 4));
        }
        drop(turn);
        for reply in replies {
            assert_eq!(reply.await.unwrap(), "text");
        }
    });
}

/// Echoes one request of a bundle at a time, after its header.
struct OneByOne;

impl Handler for OneByOne {
    fn handle(&mut self, sender: &Sender, frame: Frame) {
        sender.reply(frame.id, &frame.payload);
    }

    fn handle_bundle(&mut self, sender: &Sender, bundle: &mut Bundle) {
        let (id, at) = bundle.requests().next().unwrap();
        sender.reply(id, &[bundle.head(), &bundle.bytes()[at.clone()]].concat().repeat(1000));
        bundle.pass(at.end);
    }
}

#[test]
fn bundled_requests_are_all_answered_although_their_answers_fill_the_queue() {
    run(async {
        let (client, server) = pair(Limits { queue: 100_000, ..Limits::default() }).await;
        let sender = client.sender();
        spawn_local(client.run(|_, _| {}));
        spawn_local(server.run_with(OneByOne));
        let ask = |n: usize| match n % 100 {
            99 => (sender.try_request(ECHO, b"between"), "between".to_string()),
            _ => {
                let reply = sender
                    .try_request_bundled([b"he", b"ad"], 8, None, |out| out.extend(n.to_string().bytes()));
                (reply, format!("head{n}").repeat(1000))
            }
        };
        for (reply, expected) in (0..500).map(ask).collect::<Vec<_>>() {
            assert_eq!(reply.unwrap().await.unwrap(), expected);
        }
    });
}

#[test]
fn requests_are_answered_in_any_order() {
    run(async {
        let m = meet(Limits::default()).await;
        assert_eq!(*m.client.peer(), Peer { cluster: 5, node: 2, incarnation: 102, version: VERSIONS.1 });
        assert_eq!(m.server.peer().node, 1);
        let held = m.client.try_request(HOLD, b"later").unwrap();
        assert_eq!(m.client.request(ECHO, b"now").await.unwrap(), "now");
        assert_eq!(m.client.request(ECHO, b"").await.unwrap(), "");
        let error = m.client.request(77, b"?").await.unwrap_err();
        assert!(matches!(&error, CallError::Refused(why) if why == "kind 77 is unknown"), "{error}");
        assert!(error.is_harmless());
        let frame = m.held.borrow_mut().pop().unwrap();
        m.server.reply(frame.id, b"at last");
        assert_eq!(held.await.unwrap(), "at last");
        assert_eq!(m.client.in_flight(), 0);
        // A repeated answer, or one to an unknown request, is ignored.
        m.server.reply(frame.id, b"again");
        m.server.reply(u64::MAX, b"nobody");
        assert_eq!(m.client.request(ECHO, b"still").await.unwrap(), "still");
    });
}

#[test]
fn many_requests_at_once_and_large_ones() {
    run(async {
        let m = meet(Limits::default()).await;
        let replies: Vec<Reply> =
            (0..5000u32).map(|i| m.client.try_request(ECHO, &i.to_le_bytes()).unwrap()).collect();
        for (i, reply) in (0..5000u32).zip(replies) {
            assert_eq!(reply.await.unwrap(), i.to_le_bytes()[..]);
        }
        let large: Vec<u8> = (0..20_000_000).map(|i: u32| i as u8).collect();
        assert_eq!(m.client.request(BULK_ECHO, &large).await.unwrap(), large);
        let error = m.client.request(ECHO, &large).await.unwrap_err();
        assert!(matches!(error, CallError::TooLarge(_)) && error.is_harmless());
        assert_eq!(m.client.request(ECHO, b"alive").await.unwrap(), "alive");
    });
}

#[test]
fn others_overtake_a_large_request_and_a_large_answer() {
    run(async {
        let (client, server) = pair(Limits::default()).await;
        let (sender, large) = (client.sender(), bytes::Bytes::from(vec![7; 16 * LARGE_BYTES]));
        let (begun, mut has_begun) = tokio::sync::mpsc::unbounded_channel();
        spawn_local(client.run(|_, _| {}));
        spawn_local(server.run(move |sender, frame| {
            let _ = begun.send(frame.payload.len());
            sender.reply_from(frame.id, frame.payload);
        }));
        let mut reply = sender.try_request_in_parts(frame::FIRST_BULK_KIND, large.clone()).unwrap();
        for _ in ["the request", "the answer"] {
            assert_eq!(sender.request(ECHO, b"small").await.unwrap(), "small");
            assert!(
                Pin::new(&mut reply).poll(&mut Context::from_waker(std::task::Waker::noop())).is_pending()
            );
            assert_eq!(has_begun.recv().await, Some(5));
            if let Some(len) =
                tokio::select! { biased; len = has_begun.recv() => len, _ = &mut reply => None }
            {
                assert_eq!(len, large.len());
            }
        }
        assert!(reply.await.unwrap() == large);
    });
}

#[test]
fn a_request_of_which_parts_are_missing_was_not_sent() {
    run(async {
        let (wire, link) = half(Limits::default()).await;
        let reply =
            link.sender().try_request_in_parts(frame::FIRST_BULK_KIND, vec![7; 32 * LARGE_BYTES].into());
        spawn_local(link.run(|_, _| {}));
        tokio::task::yield_now().await;
        drop(wire);
        assert!(matches!(reply.unwrap().await, Err(CallError::NotSent(_))));
    });
}

/// Otherwise each lease and each proof would wake the thread once more, 10 ms after its answer.
#[test]
fn the_last_answer_stops_the_probe() {
    run(async {
        let (mut client, server) = pair(Limits::default()).await;
        spawn_local(server.run(echo(Rc::default())));
        let mut stopped = 0;
        for _ in 0..20 {
            let mut reply = client.sender().try_request(ECHO, b"").unwrap();
            let answer = std::future::poll_fn(|cx| {
                assert!(client.turn(cx, &mut |_: &Sender, _: Frame| {}).is_pending());
                Pin::new(&mut reply).poll(cx)
            });
            answer.await.unwrap();
            stopped += usize::from(!client.probe.as_ref().unwrap().is_watching);
        }
        // A late answer causes a ping, which is watched in turn.
        assert!(stopped > 10, "{stopped}");
    });
}

/// A message may be queued during declared chatter. If it counted twice, the bytes of work would fall below zero.
#[test]
fn chatter_counts_once() {
    run(async {
        let m = meet(Limits::default()).await;
        m.client.as_chatter(|| m.client.try_send(HOLD, b"a message")).unwrap();
        m.client.request(ECHO, b"").await.unwrap();
        assert_eq!(m.client.traffic().work_bytes, frame::HEADER as u64);
    });
}

#[test]
fn both_sides_may_ask() {
    run(async {
        let (one, other) = pair(Limits::default()).await;
        let senders = [one.sender(), other.sender()];
        spawn_local(one.run(echo(Rc::default())));
        spawn_local(other.run(echo(Rc::default())));
        for i in 0..200u32 {
            for sender in &senders {
                assert_eq!(sender.request(ECHO, &i.to_le_bytes()).await.unwrap(), i.to_le_bytes()[..]);
            }
        }
    });
}

#[test]
fn a_dropped_reply_is_not_awaited_and_its_id_not_used_again() {
    run(async {
        let m = meet(Limits::default()).await;
        drop(m.client.try_request(HOLD, b"one").unwrap());
        let second = m.client.try_request(HOLD, b"two").unwrap();
        until("both came", || m.held.borrow().len() == 2).await;
        let (one, two) = (m.held.borrow()[0].clone(), m.held.borrow()[1].clone());
        assert_ne!(one.id, two.id);
        m.server.reply(one.id, b"for nobody");
        m.server.reply(two.id, b"for the second");
        assert_eq!(second.await.unwrap(), "for the second");
    });
}

/// When a link is cut, requests that were sent have an unknown outcome, and the others have certainly not
/// been sent.
#[test]
fn a_cut_link_tells_what_left_and_what_did_not() {
    run(async {
        let m = meet(Limits::default()).await;
        let left = m.client.try_request(HOLD, b"left").unwrap();
        until("it came", || m.held.borrow().len() == 1).await;
        // The client's task does not run between this and the cut.
        let stayed = m.client.try_request(HOLD, b"stayed").unwrap();
        m.client.close();
        let (left, stayed) = (left.await.unwrap_err(), stayed.await.unwrap_err());
        assert!(matches!(left, CallError::Unknown(_)) && !left.is_harmless(), "{left}");
        assert!(matches!(stayed, CallError::NotSent(_)) && stayed.is_harmless(), "{stayed}");
        let after = m.client.request(ECHO, b"after").await.unwrap_err();
        assert!(matches!(after, CallError::NotSent(_)), "{after}");
        assert!(matches!(*m.client_task.await.unwrap(), LinkError::Closed));
        assert!(matches!(*m.server_task.await.unwrap(), LinkError::Ended));
        assert_eq!(m.held.borrow().len(), 1);
    });
}

#[test]
fn a_killed_peer_ends_all_requests_and_a_new_link_serves_again() {
    run(async {
        for _ in 0..3 {
            let m = meet(Limits::default()).await;
            let replies: Vec<Reply> = (0..50).map(|_| m.client.try_request(HOLD, b"x").unwrap()).collect();
            until("some came", || !m.held.borrow().is_empty()).await;
            m.server_task.abort();
            for reply in replies {
                assert!(matches!(reply.await.unwrap_err(), CallError::Unknown(_)));
            }
            assert!(m.client.closed().is_some());
        }
    });
}

/// The peer does not read: the queue fills up to its limit, requests wait, and continue once the peer reads.
#[test]
fn a_slow_reader_makes_requests_wait_and_memory_stays_bounded() {
    run(async {
        let limits = Limits { queue: 256 << 10, ..Limits::default() };
        let (client, server) = pair(limits).await;
        let sender = client.sender();
        spawn_local(client.run(|_, _| {}));
        let payload = vec![7; 10_000];
        let (mut sent, mut full) = (Vec::new(), 0);
        // Until the kernel's buffers accept no more.
        while full < 200 {
            match sender.try_request(ECHO, &payload) {
                Ok(reply) => sent.push(reply),
                Err(CallError::Full) => {
                    full += 1;
                    sleep(Duration::from_millis(1)).await;
                }
                Err(error) => panic!("{error}"),
            }
            assert!(sender.backlog() <= limits.queue + 64);
        }
        let waiting = {
            let (sender, payload) = (sender.clone(), payload.clone());
            spawn_local(async move { sender.request(ECHO, &payload).await })
        };
        yield_now().await;
        assert!(!waiting.is_finished());
        spawn_local(server.run(echo(Rc::default())));
        assert_eq!(waiting.await.unwrap().unwrap(), payload);
        for reply in sent {
            assert_eq!(reply.await.unwrap(), payload);
        }
    });
}

/// A link must accept a large record while a ping is queued, or its replica is cut off.
#[test]
fn large_frames_wait_for_each_other_alone() {
    run(async {
        let limits = Limits::default();
        let (client, _server) = pair(limits).await;
        let sender = client.sender();
        let large = vec![0; limits.queue + 1];
        sender.try_send(ECHO, b"small").unwrap();
        let _reply = sender.try_request(BULK_ECHO, &large).unwrap();
        assert!(matches!(sender.try_request(BULK_ECHO, &large), Err(CallError::Full)));
        assert!(matches!(sender.try_send(ECHO, b"small"), Err(CallError::Full)));
    });
}

/// A client sends requests and never reads the answers: the server stops reading its requests.
#[test]
fn answers_nobody_reads_stop_the_requests() {
    run(async {
        let limits = Limits { queue: 256 << 10, ..Limits::default() };
        let (mut client, server) = half(limits).await;
        let sender = server.sender();
        spawn_local(server.run(|sender, frame| sender.reply(frame.id, &[1; 50_000])));
        let mut request = Vec::new();
        frame::append(&mut request, ECHO, 1, |_| {}).unwrap();
        let flood: Vec<u8> = request.iter().copied().cycle().take(request.len() * 20_000).collect();
        let mut most = 0;
        let write = async {
            let _ = timeout(Duration::from_millis(500), client.write_all(&flood)).await;
        };
        let watch = async {
            for _ in 0..500 {
                sleep(Duration::from_millis(1)).await;
                most = most.max(sender.shared().answers_waiting());
            }
        };
        tokio::join!(write, watch);
        // One answer may exceed the limit, although thousands of requests have been read.
        assert!(most > limits.queue && most <= limits.queue + 50_100, "{most}");
        let mut all = vec![0; 4 << 20];
        client.read_exact(&mut all).await.unwrap();
    });
}

#[test]
fn the_number_of_requests_in_flight_is_bounded() {
    run(async {
        let m = meet(Limits { in_flight: 3, ..Limits::default() }).await;
        let mut held: Vec<Reply> = (0..3).map(|_| m.client.try_request(HOLD, b"x").unwrap()).collect();
        assert!(matches!(m.client.try_request(ECHO, b"x"), Err(CallError::Full)));
        let waiting = {
            let sender = m.client.clone();
            spawn_local(async move { sender.request(ECHO, b"my turn").await })
        };
        sleep(Duration::from_millis(20)).await;
        assert!(!waiting.is_finished());
        held.pop();
        assert_eq!(waiting.await.unwrap().unwrap(), "my turn");
    });
}

/// The kernel of a stopped process still acknowledges what it receives.
#[test]
fn a_peer_that_stands_still_ends_the_link() {
    run(async {
        let limits = Limits {
            ping: Duration::from_millis(20),
            silence: Duration::from_millis(100),
            ..Limits::default()
        };
        let (client, _stands_still) = pair(limits).await;
        let sender = client.sender();
        let task = spawn_local(client.run(|_, _| {}));
        let error = sender.request(ECHO, b"x").await.unwrap_err();
        assert!(matches!(error, CallError::Unknown(_)), "{error}");
        assert!(matches!(*task.await.unwrap(), LinkError::Silent));
    });
    run(async {
        let limits = Limits {
            ping: Duration::from_millis(20),
            silence: Duration::from_millis(400),
            ..Limits::default()
        };
        let m = meet(limits).await;
        sleep(Duration::from_millis(1200)).await;
        assert_eq!(m.client.request(ECHO, b"idle, not dead").await.unwrap(), "idle, not dead");
    });
}

#[test]
fn a_relayed_link_does_not_wait_long_for_a_silent_peer() {
    run(async {
        let (_behind_a_cut, mut listening) = connection().await;
        listening.is_relayed = true;
        let link = Link::new(listening, Limits { silence: Duration::MAX, ..Limits::default() });
        assert!(matches!(*link.run(|_, _| {}).await, LinkError::Silent));
    });
}

/// A single frame may take longer than the silence limit. Its sender ends the link unless it hears something meanwhile.
#[test]
fn receiver_of_a_long_frame_keeps_the_link_alive() {
    run(async {
        let (mut client, server) =
            half(Limits { ping: Duration::from_millis(100), ..Limits::default() }).await;
        spawn_local(server.run(|_, _| {}));
        let mut long = Vec::new();
        frame::append(&mut long, BULK_ECHO, 0, |out| out.resize(1000, 0)).unwrap();
        for byte in &long[..200] {
            client.write_all(&[*byte]).await.unwrap();
            if timeout(Duration::from_millis(2), client.read_u8()).await.is_ok_and(|read| read.is_ok()) {
                return;
            }
        }
        panic!("not a word");
    });
}

#[test]
fn a_frame_too_large_ends_the_link() {
    run(async {
        let (mut client, server) = half(Limits::default()).await;
        client.write_all(&[0xff; frame::HEADER]).await.unwrap();
        let error = server.run(|_, _| {}).await;
        assert!(matches!(*error, LinkError::TooLarge(_)), "{error}");
    });
}

/// The errors on the connecting and on the listening side.
async fn strangers(one: Identity, other: Identity) -> (LinkError, LinkError) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accept = async {
        let stream = listener.accept().await.unwrap().0;
        Link::accept(stream, &other, Limits::default(), SOON).await.err()
    };
    let (connected, accepted) = tokio::join!(Link::connect(address, &one, Limits::default(), SOON), accept);
    (connected.err().unwrap(), accepted.unwrap())
}

#[test]
fn strangers_are_told_why_on_both_sides() {
    run(async {
        let with = |change: fn(&mut Identity)| {
            let mut identity = identity(2);
            change(&mut identity);
            identity
        };
        let (one, other) = strangers(identity(1), with(|i| i.secret = b"Secret".to_vec())).await;
        assert!(
            matches!(one, LinkError::WrongSecret) && matches!(other, LinkError::WrongSecret),
            "{one}; {other}"
        );
        let (one, other) = strangers(identity(1), with(|i| i.secret.clear())).await;
        assert!(
            matches!(one, LinkError::WrongSecret) && matches!(other, LinkError::WrongSecret),
            "{one}; {other}"
        );
        let closed = |node, password: &str| Identity {
            cluster: 0,
            secret: Vec::new(),
            is_open: false,
            password: password.into(),
            ..identity(node)
        };
        let (one, other) = strangers(closed(1, "one"), closed(2, "other")).await;
        assert!(
            matches!(one, LinkError::NoSecret { ours: false })
                && matches!(other, LinkError::NoSecret { ours: true }),
            "{one}; {other}"
        );
        let (one, other) = strangers(identity(1), with(|i| i.cluster = 6)).await;
        assert!(matches!(one, LinkError::OtherCluster { ours: 5, theirs: 6 }), "{one}");
        assert!(matches!(other, LinkError::OtherCluster { ours: 6, theirs: 5 }), "{other}");
        let (one, other) = strangers(identity(1), identity(1)).await;
        assert!(matches!(one, LinkError::Itself) && matches!(other, LinkError::Itself), "{one}; {other}");
        let (one, other) = strangers(identity(1), with(|i| i.versions = (9, 10))).await;
        assert!(matches!(one, LinkError::Version { ours: VERSIONS, theirs: (9, 10) }), "{one}");
        assert!(matches!(other, LinkError::Version { ours: (9, 10), theirs: VERSIONS }), "{other}");
    });
}

#[test]
fn no_secret_on_both_sides_is_accepted() {
    run(async {
        let open = |node| Identity { secret: Vec::new(), cluster: 0, ..identity(node) };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (me, other) = (open(1), open(2));
        let accept = async {
            let stream = listener.accept().await.unwrap().0;
            Link::accept(stream, &other, Limits::default(), SOON).await
        };
        let address = listener.local_addr().unwrap();
        let (one, two) = tokio::join!(Link::connect(address, &me, Limits::default(), SOON), accept);
        assert!(one.is_ok() && two.is_ok());
    });
}

/// Tests each stage of the handshake against a peer that sends garbage, sends nothing, or disconnects.
#[test]
fn garbage_stalls_and_vanishing_end_within_the_limit() {
    run(async {
        let limit = Duration::from_millis(150);
        let me = identity(1);
        let hello = handshake::hello(&identity(2), &[1; 32]);
        let said: [&[u8]; 6] =
            [b"", b"*1\r\n$4\r\nPING\r\n", b"-ERR unknown command\r\n", &hello[..8], &hello[..60], &hello];
        for said in said {
            for vanish in [false, true] {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let address = listener.local_addr().unwrap();
                // The link under test is the listening side.
                let connect = async {
                    let mut stream = Wire::Plain(TcpStream::connect(address).await.unwrap());
                    stream.write_all(said).await.unwrap();
                    (!vanish).then_some(stream)
                };
                let accept = async {
                    let stream = listener.accept().await.unwrap().0;
                    let begun = Instant::now();
                    (
                        Link::accept(stream, &me, Limits::default(), limit).await.err().unwrap(),
                        begun.elapsed(),
                    )
                };
                let (_kept, (error, took)) = tokio::join!(connect, accept);
                assert!(took < limit * 4, "{took:?}");
                expect_end(&error, said, vanish);
                // The link under test is the connecting side.
                let accept = async {
                    let mut stream = listener.accept().await.unwrap().0;
                    stream.write_all(said).await.unwrap();
                    let mut hello = [0; HELLO];
                    stream.read_exact(&mut hello).await.unwrap();
                    (!vanish).then_some(stream)
                };
                let connect = async {
                    let begun = Instant::now();
                    let error = Link::connect(address, &me, Limits::default(), limit).await.err().unwrap();
                    (error, begun.elapsed())
                };
                let (_kept, (error, took)) = tokio::join!(accept, connect);
                assert!(took < limit * 4, "{took:?}");
                expect_end(&error, said, vanish);
            }
        }
        let nobody = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = nobody.local_addr().unwrap();
        drop(nobody);
        assert!(matches!(
            Link::connect(address, &me, Limits::default(), limit).await.err().unwrap(),
            LinkError::Io(_)
        ));
    });
}

fn expect_end(error: &LinkError, said: &[u8], vanish: bool) {
    let understood = said.len() < MAGIC.len() || said.starts_with(&MAGIC);
    match error {
        LinkError::NotShoal => assert!(!understood, "{said:?}"),
        LinkError::Ended => assert!(understood && vanish, "{said:?}"),
        LinkError::Timeout => assert!(understood && !vanish, "{said:?}"),
        error => panic!("{error} after {said:?}"),
    }
}

/// Not a test: `cargo test --profile dist -p shoal-cluster --lib link_speed -- --ignored --nocapture`.
#[test]
#[ignore = "a measurement"]
fn link_speed() {
    let (address, told) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        run(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            address.send(listener.local_addr().unwrap()).unwrap();
            let stream = listener.accept().await.unwrap().0;
            let link = Link::accept(stream, &identity(2), Limits::default(), SOON).await.unwrap();
            link.run(echo(Rc::default())).await
        })
    });
    let address = told.recv().unwrap();
    run(async {
        let link = Link::connect(address, &identity(1), Limits::default(), SOON).await.unwrap();
        let sender = link.sender();
        spawn_local(link.run(|_, _| {}));
        for (tasks, each) in [(1u32, 20_000), (50, 4_000), (400, 1_000)] {
            let begun = Instant::now();
            let all: Vec<_> = (0..tasks)
                .map(|_| {
                    let sender = sender.clone();
                    spawn_local(async move {
                        for _ in 0..each {
                            assert_eq!(sender.request(ECHO, &[1; 100]).await.unwrap().len(), 100);
                        }
                    })
                })
                .collect();
            for task in all {
                task.await.unwrap();
            }
            let requests = f64::from(tasks * each);
            let seconds = begun.elapsed().as_secs_f64();
            println!(
                "{tasks} at once: {:.0} requests/s, {:.2} us each",
                requests / seconds,
                seconds * 1e6 / requests
            );
        }
    });
}
