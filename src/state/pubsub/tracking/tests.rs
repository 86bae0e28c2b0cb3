use super::*;
use crate::config::Config;
use crate::state::State;
use crate::state::keyspace::partition::partition_of;
use crate::state::pubsub::notice::{Item, UNTRACKED};
use crate::state::pubsub::outbox::Outbox;
use std::task::{Context, Poll, Waker};

fn state() -> State {
    State::new(Config::default(), 1, Default::default())
}

fn start(state: &State, id: u64) -> Arc<Tracker> {
    let tracker = Tracker::of_program(id, Box::new(|_| {}));
    state.tracking.start(&tracker);
    tracker
}

fn read(state: &State, tracker: &Tracker, prefix: &str, count: usize) {
    for key in (0..count).map(|n| format!("{prefix}{n}").into_bytes()) {
        state.tracking.remember(&mut state.keyspace.enter(partition_of(&key)), &key, tracker.reader());
    }
    state.settle_tracking();
}

/// The numbers of keys and items after so many `ticks`.
fn counts_after(state: &State, ticks: usize) -> (usize, usize) {
    for _ in 0..ticks {
        if state.tracking.tick() {
            while state.sweep_readers() {}
        }
    }
    (state.tracking.keys(), state.tracking.items())
}

#[test]
fn readers_are_forgotten_as_fast_as_they_come_even_without_a_tick() {
    let prefixes: [fn(u64) -> String; 3] =
        [|_| "same:".into(), |id| format!("{id}:"), |id| format!("{{tag}}{id}:")];
    for prefix in prefixes {
        let state = state();
        for id in 1..=60 {
            let tracker = start(&state, id);
            read(&state, &tracker, &prefix(id), 2000);
            state.tracking.stop(&tracker);
            assert!(state.tracking.items() <= 10 * 2000, "{}: {}", prefix(id), state.tracking.items());
        }
        assert_eq!(counts_after(&state, 50), (0, 0));
        assert!(!state.tracking.is_active());
    }
}

#[test]
fn new_options_keep_the_keys_of_a_reader_but_a_stop_does_not() {
    let state = state();
    read(&state, &start(&state, 1), "key", 3);
    let stopped = start(&state, 2);
    read(&state, &stopped, "key", 10);
    assert_eq!(counts_after(&state, 10), (10, 13));
    state.tracking.stop(&stopped);
    assert_eq!(counts_after(&state, 10), (3, 3));
    start(&state, 1);
    read(&state, &start(&state, 2), "key", 1);
    assert_eq!(counts_after(&state, 10), (3, 4));
}

#[test]
fn a_sweep_comes_back_for_a_locked_partition_and_for_a_late_read() {
    let state = state();
    let tracker = start(&state, 1);
    read(&state, &tracker, "key", 1);
    state.tracking.stop(&tracker);
    let held = state.keyspace.enter(partition_of(b"key0"));
    assert_eq!(counts_after(&state, 10), (1, 1));
    drop(held);
    assert_eq!(counts_after(&state, 1), (0, 0));
    read(&state, &tracker, "key", 1);
    assert_eq!(counts_after(&state, 100), (0, 0));
}

/// A client of that node may have read the key again, and would keep its value for ever.
#[test]
fn a_node_is_told_which_keys_are_no_longer_tracked_for_it() {
    let state = state();
    let outbox = Arc::new(Outbox::new(2));
    outbox.open();
    let node = Tracker::of_node(&outbox, Mode::All, Vec::new());
    state.tracking.start(&node);
    read(&state, &node, "key", 2);
    read(&state, &start(&state, 1), "key", 1);
    state.untrack_for(2, &[b"key0".to_vec(), b"unread".to_vec()]);
    assert_eq!(counts_after(&state, 0), (2, 2));
    let Poll::Ready(batch) = outbox.poll_batch(&mut Context::from_waker(Waker::noop())) else {
        panic!("no items")
    };
    let [_begin, (_, told)] = &batch.items[..] else { panic!("{} items", batch.items.len()) };
    assert!(matches!(&told.item, Item::Invalidate(UNTRACKED, Some(keys)) if *keys == [b"key0"]));
    assert!(told.item.is_news());
}

#[test]
fn only_the_listeners_of_a_key_have_anything_to_settle() {
    let state = state();
    let clients = Vec::from_iter((0..100).map(|_| state.clients.detached()));
    for (n, client) in clients.iter().enumerate() {
        client.resp3.store(true, Ordering::Relaxed);
        let prefixes = vec![format!("{}:", n % 50).into_bytes().into()];
        let user = Arc::clone(state.acl.peer());
        state.tracking.start(&Tracker::new(Arc::clone(client), user, None, Mode::Broadcast, false, prefixes));
    }
    for key in [&b"7:a"[..], b"7:b", b"other"] {
        state.tracking.changed(&mut state.keyspace.enter(partition_of(key)), 0, key, NOBODY);
    }
    assert_eq!(state.tracking.pending.lock().len(), 2);
    state.settle_tracking();
    assert!(!state.tracking.has_pending.load(Ordering::Relaxed));
    assert_eq!(Vec::from_iter((0..100).filter(|n| clients[*n].has_mail())), [7, 57]);
}
