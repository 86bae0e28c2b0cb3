use super::*;
use crate::state::pubsub::Kind;
use crate::state::pubsub::notice::Parts;

/// An order, and the texts that it has delivered.
#[derive(Default)]
struct Node {
    order: Sequencer,
    heard: Vec<String>,
}

fn client(client: u64) -> Publisher {
    Publisher { node: 1, client, generation: 0 }
}

fn text_of(message: &Message) -> String {
    String::from_utf8(message.text.clone()).unwrap()
}

fn step(hold: u64) -> ReleasedRequest {
    ReleasedRequest { holds: vec![hold], ..ReleasedRequest::default() }
}

impl Node {
    fn event(&mut self, by: u64, hold: Option<u64>, key: u64, text: &str) {
        let message =
            Message { cause: Cause::Event(key), ..Message::published(Kind::Channel, b"c", text.as_bytes()) };
        let notice = Notice {
            entry: None,
            publisher: Some(client(by)),
            hold,
            keys: vec![key],
            messages: vec![message],
            parts: None,
        };
        self.order.take(&notice, notice.publisher, by, &mut |_, message| self.heard.push(text_of(message)));
    }

    fn release(&mut self, by: u64, steps: &[ReleasedRequest]) {
        self.order.release(client(by), steps, &mut |_, message| self.heard.push(text_of(message)));
    }

    /// Gets the releases of these `abandoned` holds.
    fn release_abandoned(&mut self, abandoned: &[(Publisher, Vec<u64>)]) {
        for (Publisher { node, client, .. }, holds) in abandoned {
            let steps = Vec::from_iter(holds.iter().copied().map(step));
            let deliver = &mut |_, message: &Message| self.heard.push(text_of(message));
            self.order.release_abandoned(Absentee { node: *node, client: *client }, &steps, deliver);
        }
    }
}

#[test]
fn a_pipeline_is_heard_in_its_order_and_holds_up_nothing_until_its_key_is_written_again() {
    let mut node = Node::default();
    node.event(1, Some(3), 30, "third");
    node.event(1, None, 10, "first");
    node.event(3, None, 40, "other key");
    assert_eq!((node.heard.len(), node.order.last_due()), (2, 0));
    // These two may be answered, and the second may have been sent after that.
    node.event(2, None, 30, "same key");
    node.event(3, None, 40, "later");
    let published = ReleasedRequest {
        messages: vec![Message::published(Kind::Channel, b"c", b"second")],
        ..ReleasedRequest::default()
    };
    node.release(1, &[published]);
    let last_due = node.order.last_due();
    assert!(node.heard.len() == 2 && node.order.delivered() < last_due);
    node.release(1, &[step(3)]);
    assert_eq!(node.heard, ["first", "other key", "second", "third", "same key", "later"]);
    assert_eq!(node.order.delivered(), node.order.last());
    assert!(node.order.is_empty());
}

#[test]
fn an_event_that_nobody_expected_pulls_no_message_ahead() {
    let mut node = Node::default();
    node.event(1, Some(2), 10, "second");
    node.event(1, None, 10, "third");
    node.event(1, Some(4), 10, "fourth");
    node.event(1, None, 10, "fifth");
    node.event(1, None, 10, "sixth");
    let [first, last] = ["first", "last"].map(|text| ReleasedRequest {
        messages: vec![Message::published(Kind::Channel, b"c", text.as_bytes())],
        ..ReleasedRequest::default()
    });
    node.release(1, &[first, step(2), step(4), last]);
    assert_eq!(node.heard, ["first", "second", "third", "fourth", "fifth", "sixth", "last"]);
    assert!(node.order.is_empty());
}

#[test]
fn the_parts_of_a_request_are_heard_in_the_order_of_its_keys() {
    let mut node = Node::default();
    node.event(1, Some(1), 20, "to");
    node.event(1, Some(1), 10, "from");
    let between = Message { cause: Cause::Publish(1), ..Message::published(Kind::Channel, b"c", b"between") };
    node.release(1, &[ReleasedRequest { holds: vec![1], keys: vec![10, 20], messages: vec![between] }]);
    assert_eq!(node.heard, ["from", "between", "to"]);
}

/// If the part without the message were released alone, the next write to its key would be heard first.
#[test]
fn the_transaction_of_a_dead_node_waits_for_all_its_parts() {
    let part = |key, text: Option<&str>| Notice {
        entry: None,
        publisher: Some(client(1)),
        hold: Some(1),
        keys: vec![key],
        messages: Vec::from_iter(text.map(|text| Message::published(Kind::Channel, b"c", text.as_bytes()))),
        parts: Some(Box::new(Parts { count: 2, nodes: vec![7] })),
    };
    let mut node = Node::default();
    let arrive = |node: &mut Node, notice, is_gone| {
        node.order.take(&notice, notice.publisher, 0, &mut |_, message| node.heard.push(text_of(message)));
        node.order.check_orphan(client(1), is_gone);
        let abandoned = node.order.take_abandoned();
        node.release_abandoned(&abandoned);
    };
    arrive(&mut node, part(10, None), true);
    node.event(2, None, 10, "next");
    // The node remembers the death, although another process runs there by now.
    arrive(&mut node, part(20, Some("published")), false);
    assert_eq!(node.heard, ["published", "next"]);
    assert!(node.order.is_empty());
}

#[test]
fn an_overdue_notice_is_delivered_with_the_first_release_that_names_it() {
    let mut node = Node::default();
    node.event(1, Some(1), 10, "old");
    node.event(2, Some(1), 20, "new");
    node.order.check_overdue(10, 8);
    let abandoned = node.order.take_abandoned();
    assert!(node.heard.is_empty(), "other nodes would deliver it at another point");
    node.release_abandoned(&abandoned);
    assert_eq!(node.heard, ["old"]);

    node.event(1, Some(2), 10, "next");
    node.release_abandoned(&abandoned);
    assert_eq!(node.heard, ["old"]);
}

#[test]
fn a_notice_that_a_successor_sends_again_is_not_new() {
    let mut order = Sequencer::default();
    let is_new = |(partition, epoch, sequence)| {
        order.is_new(&Notice { entry: Some((partition, EntryId { epoch, sequence })), ..Notice::default() })
    };
    let entries = [(7, 1, 4), (7, 1, 5), (8, 1, 4), (7, 1, 4), (7, 1, 5), (7, 2, 1)];
    assert_eq!(entries.map(is_new), [true, true, true, false, false, true]);
}

/// Pipelines write random keys. Where they `cross`, their requests take effect in any order; otherwise only the notices of
/// different keys overtake each other. Each message must come once and in the order of its key, and without crossing also in
/// that of its connection.
fn play(seed: u64, cross: bool) {
    let (mut dice, mut node) = (fastrand::Rng::with_seed(seed), Node::default());
    let mut writes = Vec::new();
    for request in 0..40 {
        let (by, key) = (dice.u64(..5), dice.u64(..8));
        writes.extend((0..dice.u64(1..3)).map(|part| (by, request, (key + part) % 8)));
    }
    if cross {
        dice.shuffle(&mut writes);
    }
    let mut on_their_way = writes.clone();
    while !on_their_way.is_empty() {
        let key = on_their_way[dice.usize(..on_their_way.len())].2;
        let write @ (by, request, _) =
            on_their_way.remove(on_their_way.iter().position(|write| write.2 == key).unwrap());
        node.event(
            by,
            Some(request),
            key,
            &writes.iter().position(|other| *other == write).unwrap().to_string(),
        );
        if on_their_way.iter().all(|write| write.0 != by) {
            node.release(by, &Vec::from_iter((0..40).map(step)));
        }
    }
    assert!(node.order.is_empty() && node.order.by_key.is_empty(), "seed {seed}");
    let heard = Vec::from_iter(node.heard.iter().map(|text| writes[text.parse::<usize>().unwrap()]));
    for number in 0..8 {
        let has_key = |write: &&(u64, u64, u64)| write.2 == number;
        assert!(heard.iter().filter(has_key).eq(writes.iter().filter(has_key)), "seed {seed}");
        assert!(
            cross || heard.iter().filter(|write| write.0 == number).is_sorted_by_key(|write| write.1),
            "seed {seed}"
        );
    }
}

#[test]
fn random_pipelines_keep_both_orders_or_else_that_of_their_keys() {
    (0..600).for_each(|seed| play(seed, seed % 2 == 0));
}
