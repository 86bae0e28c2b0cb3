//! Clients that publish, plainly and in transactions and scripts, and clients that subscribe. What must hold:
//!
//! - No message arrives twice, and none that was refused.
//! - No subscriber hears a message that was acknowledged before it came.
//! - A subscriber that stays connected gets each acknowledged message that was sent after its subscription was confirmed,
//!   or that has reached its node after its SUBSCRIBE, or that follows one of its connection which the subscriber has heard.
//! - The acknowledged messages of a connection arrive in order, unless their pipeline took seconds, or its node was down meanwhile.
//!   A gateway counts as down while it has no lease.
//! - All subscribers get their common messages in the same order, also across channels.
//!
//! Without faults, one server could have sent all that is heard: see [`check_one_server`].

use crate::gateways;
use crate::lists::{name, new_element};
use crate::sessions::{self, Session};
use crate::sockets::Said;
use crate::world::{MS, Setting, World};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

const PAUSE_MS: u64 = 150;
/// A pipeline that takes less than this keeps the order of its messages, even if a node's clock is fast.
const ORDERED_WITHIN: u64 = 2500 * MS;
const SCRIPT: &str = "redis.call('INCR',KEYS[1]) return redis.call('PUBLISH',ARGV[1],ARGV[2])";
const CHANNELS: [&str; 2] = ["news", "notes"];

#[derive(Default)]
pub struct Messages {
    published: BTreeMap<u64, Message>,
    subscribers: Vec<Subscriber>,
    /// Whether the clients hardly pause, so that subscriptions begin and end amid requests.
    is_hectic: bool,
}

struct Subscriber {
    session: Session,
    channels: &'static [&'static str],
    /// When its SUBSCRIBE was sent, has reached its node, and was answered.
    sent: u64,
    arrived: u64,
    confirmed: u64,
    /// When it has sent UNSUBSCRIBE, or `u64::MAX`.
    left: u64,
}

struct Message {
    channel: &'static str,
    /// The key of its transaction or script, if that was acknowledged and has no other writer. The messages of one key keep their order in any case.
    key: Option<String>,
    /// Its connection, if it has to keep its order.
    publisher: Option<usize>,
    node: usize,
    /// When its pipeline was sent, has reached that node, and has ended.
    sent: u64,
    arrived: u64,
    ended: u64,
    said: Said,
}

pub fn begin(w: &mut World) {
    for round in [subscribe, subscribe, subscribe, connect, connect, connect] {
        sessions::go_on(w, PAUSE_MS, round);
    }
}

fn pause_ms(w: &World) -> u64 {
    if w.messages.is_hectic { 2 } else { PAUSE_MS }
}

fn subscribe(w: &mut World, session: Session) {
    subscribe_and(w, session, listen);
}

/// Subscribes, and `then` goes on with the subscriber's index.
fn subscribe_and(w: &mut World, session: Session, then: fn(&mut World, usize)) {
    let channels = [&CHANNELS[..], &CHANNELS[..], &CHANNELS[..1], &CHANNELS[1..]][w.rng.usize(..4)];
    let lines = channels.iter().map(|channel| format!("SUBSCRIBE {channel}"));
    sessions::send(
        w,
        session,
        ["HELLO 3".into()].into_iter().chain(lines).collect(),
        move |w, (session, replies)| {
            if !replies.are_complete() {
                return sessions::go_on(w, PAUSE_MS, subscribe);
            }
            let (sent, arrived) = (replies.sent, session.socket.borrow().arrived);
            let subscriber =
                Subscriber { session, channels, sent, arrived, confirmed: w.now, left: u64::MAX };
            w.messages.subscribers.push(subscriber);
            then(w, w.messages.subscribers.len() - 1);
        },
    );
}

fn listen(w: &mut World, nth: usize) {
    let Subscriber { ref session, channels, .. } = w.messages.subscribers[nth];
    let (session, pause_ms) = (session.clone(), pause_ms(w));
    if !session.is_open(w) {
        sessions::go_on(w, pause_ms, subscribe);
    } else if w.chance(97) {
        sessions::pause(w, pause_ms, move |w| listen(w, nth));
    } else {
        w.messages.subscribers[nth].left = w.now;
        let lines = channels.iter().map(|channel| format!("UNSUBSCRIBE {channel}")).collect();
        sessions::send(w, session, lines, move |w, _| sessions::go_on(w, pause_ms, subscribe));
    }
}

fn connect(w: &mut World, session: Session) {
    let publisher = new_element(w) as usize;
    publish(w, session, publisher);
}

fn publish(w: &mut World, session: Session, publisher: usize) {
    let mut lines = Vec::new();
    // Each message, its channel, the index of the reply that acknowledges it, and the key that is written together with it.
    let mut messages = Vec::new();
    for _ in 0..w.rng.usize(1..6) {
        let (message, channel) = (new_element(w), CHANNELS[w.rng.usize(..2)]);
        let is_shared = w.chance(25);
        let (kind, first) = if is_shared { ("common", 0) } else { ("topic", 4 * publisher) };
        let [key, other] = [(); 2].map(|()| first + w.rng.usize(..4)).map(|nth| name(w, kind, nth));
        let request = match w.rng.u32(..5) {
            0 => format!("PUBLISH {channel} {message}"),
            1 => format!("INCR {key};PUBLISH {channel} {message}"),
            2 => format!("MULTI;INCR {key};PUBLISH {channel} {message};EXEC"),
            3 => format!("MULTI;INCR {key};INCR {other};PUBLISH {channel} {message};EXEC"),
            _ => format!("EVAL {} 1 {key} {channel} {message}", sessions::as_word(SCRIPT)),
        };
        lines.extend(request.split(';').map(String::from));
        messages.push((
            message,
            channel,
            lines.len() - 1,
            (!is_shared && (request.starts_with("MULTI") || request.starts_with("EVAL"))).then_some(key),
        ));
    }
    let node = &w.nodes[session.node()];
    let (id, version) = (node.id, node.state.cluster.version());
    sessions::send(w, session, lines, move |w, (session, replies)| {
        let was_up = if w.nodes[session.node()].is_gateway() {
            gateways::was_leased_since(w, id, replies.sent)
        } else {
            w.group.was_up_since(id, version)
        };
        let is_ordered = was_up && replies.are_complete() && w.now - replies.sent < ORDERED_WITHIN;
        for (number, channel, nth, key) in messages {
            let said = replies.all[nth].clone();
            let key = key.filter(|_| matches!(said, Said::Reply(_)));
            let message = Message {
                channel,
                key,
                publisher: is_ordered.then_some(publisher),
                node: session.node(),
                sent: replies.sent,
                arrived: session.socket.borrow().arrived,
                ended: w.now,
                said,
            };
            w.messages.published.insert(number, message);
        }
        let pause_ms = pause_ms(w);
        if is_ordered && w.chance(90) {
            sessions::pause(w, pause_ms, move |w| publish(w, session, publisher));
        } else {
            sessions::go_on(w, pause_ms, connect);
        }
    });
}

/// Checks what the subscribers have heard, once all publishers have their replies.
pub fn check(w: &mut World) {
    let Messages { published, subscribers, .. } = std::mem::take(&mut w.messages);
    check_agreement(&subscribers);
    for Subscriber { session, channels, sent, arrived, confirmed, left } in subscribers {
        let at = session.node();
        let mut heard = BTreeSet::new();
        let (mut first, mut latest) = (BTreeMap::new(), BTreeMap::new());
        let mut latest_of_key = BTreeMap::new();
        for (_, push) in &session.socket.borrow().pushes {
            let number = crate::lists::element(&push.items()[2]);
            assert!(heard.insert(number), "message {number} has arrived twice at n{at}");
            assert_ne!(published[&number].said, Said::Nobody, "message {number} has arrived at n{at}");
            let Message { publisher, channel, ended, ref said, .. } = published[&number];
            // One that has no answer may take effect at any time.
            if ended > arrived {
                first.entry((publisher, channel)).or_insert(number);
            }
            let is_past = ended < sent && matches!(said, Said::Reply(_));
            assert!(!is_past, "message {number} was answered before its subscriber came to n{at}");
            let before = published[&number].publisher.and_then(|publisher| latest.insert(publisher, number));
            let before =
                before.max(published[&number].key.as_ref().and_then(|key| latest_of_key.insert(key, number)));
            assert!(before < Some(number), "message {before:?} has overtaken {number} at n{at}");
        }
        w.sessions.counts.closed_subscribers += u64::from(!session.is_open(w));
        w.sessions.counts.messages += heard.len() as u64;
        for (number, message) in &published {
            // A subscriber that was closed may lack the last messages, but none before a later one of their publisher.
            let is_followed =
                message.publisher.is_some_and(|publisher| latest.get(&publisher) > Some(number));
            let is_preceded = message.publisher.is_some()
                && first.get(&(message.publisher, message.channel)).is_some_and(|first| first < number);
            let is_later =
                is_preceded || message.sent > confirmed || (message.node == at && message.arrived > arrived);
            let is_due = is_later
                && message.ended < left
                && channels.contains(&message.channel)
                && matches!(message.said, Said::Reply(_))
                && (session.is_open(w) || is_followed);
            assert!(
                !is_due || heard.contains(number),
                "message {number} is missing at n{at}, where a subscriber of {arrived} ns has heard {heard:?}"
            );
        }
    }
}

impl Subscriber {
    fn heard(&self) -> Vec<u64> {
        self.session
            .socket
            .borrow()
            .pushes
            .iter()
            .map(|(_, push)| crate::lists::element(&push.items()[2]))
            .collect()
    }
}

/// Checks that any two `subscribers` have heard their common messages in the same order.
fn check_agreement(subscribers: &[Subscriber]) {
    let all =
        Vec::from_iter(subscribers.iter().map(|subscriber| (subscriber.session.node(), subscriber.heard())));
    for (nth, (at, ours)) in all.iter().enumerate() {
        let places = BTreeMap::from_iter(ours.iter().zip(0..));
        for (other, theirs) in &all[..nth] {
            let common = Vec::from_iter(theirs.iter().filter(|number| places.contains_key(number)));
            let swapped = common.windows(2).find(|pair| places[pair[0]] > places[pair[1]]);
            assert!(swapped.is_none(), "n{other} and n{at} disagree on the order of {swapped:?}");
        }
    }
}

/// Checks that no message is heard before one that was answered before it was sent, or by a subscriber that came after its answer.
/// And from its first message on a channel to its last, a subscriber hears all that another hears between these.
fn check_one_server(Messages { published, subscribers, .. }: &Messages) {
    let all = Vec::from_iter(subscribers.iter().map(Subscriber::heard));
    for (subscriber, heard) in subscribers.iter().zip(&all) {
        let (at, mut latest_sent) = (subscriber.session.node(), subscriber.sent);
        for number in heard {
            assert!(published[number].ended >= latest_sent, "message {number} is heard too late at n{at}");
            latest_sent = latest_sent.max(published[number].sent);
        }
        for channel in subscriber.channels {
            let is_on_channel = |number: &&u64| published[*number].channel == *channel;
            let ours = Vec::from_iter(heard.iter().filter(is_on_channel));
            for theirs in &all {
                let theirs =
                    theirs.iter().filter(is_on_channel).skip_while(|number| Some(number) != ours.first());
                let gap = theirs.zip(&ours).find(|(theirs, ours)| theirs != *ours);
                assert!(gap.is_none(), "a subscriber at n{at} has missed the first of {gap:?}");
            }
        }
    }
}

/// The nodes get only what their subscribers want by the time that most of these come.
#[test]
fn subscriptions_begin_and_end_at_one_point_amid_pipelines_and_transactions() {
    for seed in crate::seeds(20) {
        let mut w =
            crate::start_calm_with_gateways(Setting::with_workload(seed, sessions::Workload::Messages));
        w.messages.is_hectic = true;
        for _ in 0..seed % 3 {
            sessions::go_on(&mut w, 1, |w, session| subscribe_and(w, session, |_, _| {}));
        }
        (0..6).for_each(|_| sessions::go_on(&mut w, 1, connect));
        w.run_ms(100);
        (0..4).for_each(|_| sessions::go_on(&mut w, 100, subscribe));
        w.run_ms(300);
        w.clients.is_over = true;
        sessions::await_all(&mut w);
        w.run_ms(100);
        println!("seed {seed}");
        check_one_server(&w.messages);
        check(&mut w);
        let counts = w.sessions.counts;
        assert!(counts.messages > 0 && counts.unanswered + counts.closed_subscribers == 0, "{counts:?}");
    }
}

/// After a long pause, a node gives up a write, and discards the message that follows it.
#[test]
fn a_message_that_is_discarded_is_not_acknowledged() {
    let mut discarded = 0;
    // The write waits for the transaction, and is given up only if the pause begins during that.
    for pause_after in (0..16).map(|step| step * MS / 4) {
        let [write, publish] = write_and_publish_around_a_pause(pause_after);
        let is_acknowledged = matches!(publish, Said::Reply(_));
        assert!(!is_acknowledged || write == Said::Reply(b":2\r\n".into()), "{write:?} at {pause_after} ns");
        discarded += usize::from(!is_acknowledged);
    }
    assert!(discarded > 0, "no pause made the node give up");
}

/// What is said to a write and a PUBLISH behind a transaction, if their node pauses so many ns after they are sent.
fn write_and_publish_around_a_pause(pause_after: u64) -> [Said; 2] {
    let mut w =
        crate::start_calm(Setting { nodes: 3, ..Setting::with_workload(1, sessions::Workload::Messages) });
    sessions::go_on(&mut w, PAUSE_MS, subscribe);
    w.run_ms(1000);
    let session = sessions::connect(&mut w).expect("all nodes run");
    let at = session.node();
    let nth = w.clients.keys.iter().position(|key| !crate::checks::serves(&w, at, key.partition));
    let [key, other] = [0, 1].map(|next| name(&w, "topic", nth.expect("another node's key") + next));
    let lines = format!("MULTI;INCR {key};INCR {other};EXEC;INCR {key};PUBLISH news 1");
    let said = Rc::new(RefCell::new(Vec::new()));
    let heard = Rc::clone(&said);
    sessions::send(&mut w, session, lines.split(';').map(String::from).collect(), move |_, (_, replies)| {
        heard.replace(replies.all);
    });
    w.after(pause_after, move |w| crate::faults::pause(w, at, 6000 * MS));
    w.run_while(|_| said.borrow().is_empty().then(|| "the pipeline still waits".into()));
    [4, 5].map(|nth| said.borrow()[nth].clone())
}
