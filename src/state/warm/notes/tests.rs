use super::*;
use crate::state::replication::effect::{Effect, Effects};
use crate::state::warm::Receipts;
use crate::state::warm::switch::Lag;
use crate::state::warm::write_back::{KeyAction, WriteBack};
use crate::store::entry::{Entry, Extras, Payload};
use crate::store::hasher::hash;
use std::task::{Context, Waker};

const COPY: Plan = Plan { phase: Phase::Warm, copies: true, is_redis: true, layout: 1, has_moved: false };
const REMOVE: Plan = Plan { copies: false, ..COPY };
const MEMCACHED: Plan = Plan { is_redis: false, ..COPY };
const KEY: &[u8] = b"k";
const SERVER: &str = "old:6379";
const SERVER_ID: ServerId = 7;

/// One database of a partition. The test plays its clients and its upstream server.
#[derive(Default)]
struct Primary {
    notes: Notes,
    table: Db,
    now_ms: i64,
}

impl Primary {
    fn new(plan: Plan) -> Primary {
        let mut primary = Primary::default();
        primary.configure(plan);
        primary.notes.note_empty();
        primary
    }

    fn configure(&mut self, plan: Plan) {
        let mut history = History::default();
        history.plan = plan;
        self.notes.version += 1;
        self.notes.adopt(Arc::new(history));
    }

    /// Stores `key` as a fetch does, without a pending write.
    fn store(&mut self, key: &[u8]) {
        self.table.insert(Entry::new(key, Payload::string(b"value"), Extras::default()), self.now_ms);
    }

    fn write(&mut self, key: &[u8], change: Change) {
        self.store(key);
        self.notes.add_pending(&self.table, key, change, None);
    }

    fn begin(&mut self) -> Option<WriteBack> {
        self.notes.next_write_back(0, &self.table, self.now_ms, &mut |_| {})
    }

    fn finish(&mut self, mut write_back: WriteBack) {
        self.notes.finish_write_back(&mut write_back, self.now_ms, &mut |_| {});
    }

    /// Lets the next write-back succeed, and returns what it asked of the server.
    fn confirm_next(&mut self) -> &'static str {
        let Some(write_back) = self.begin() else { return "nothing" };
        let order = match write_back.order {
            KeyAction::Remove => "remove",
            KeyAction::Expire(_) => "expire",
            KeyAction::Store(_) => "store",
            KeyAction::Steps { .. } => "steps",
        };
        self.finish(WriteBack { confirmed: vec![SERVER_ID], ..write_back });
        order
    }

    fn fail_all(&mut self) {
        while let Some(write_back) = self.begin() {
            self.finish(WriteBack { failed_at: vec![SERVER.into()], ..write_back });
        }
    }

    fn maintain(&mut self) -> Backlog {
        let mut backlog = Backlog::default();
        self.notes.maintain(0, self.now_ms, &mut backlog, &mut |_| {});
        backlog
    }

    fn may_fetch(&self, key: &[u8]) -> bool {
        self.notes.sources(key).is_none_or(|servers| !servers.is_empty())
    }

    /// Replaces the notes by what another copy rebuilds from their records.
    fn reload(&mut self) {
        let mut bytes = Vec::new();
        std::mem::take(&mut self.notes).emit_all(&mut |record| record.write(&mut bytes, 0));
        let mut effects = Effects::within(&bytes, 1);
        while let Some(effect) = effects.next() {
            let Ok(Effect::Upstream { record, .. }) = effect else { panic!("not a record") };
            self.notes.follow(Record::read(record).unwrap());
        }
    }

    fn restart_from_snapshot(&mut self) {
        self.reload();
        self.notes.withhold_all(&self.table);
        assert!(self.notes.suspect_all(COPY));
        self.configure(COPY);
        self.notes.list_suspects(&self.table);
    }
}

fn append() -> Change {
    Change::step([&b"APPEND"[..], KEY, b"e"])
}

#[test]
fn the_plan_and_the_changes_decide_what_is_sent() {
    let cases = [
        (COPY, vec![Change::Whole], "store"),
        (COPY, vec![Change::Lifetime], "expire"),
        (COPY, vec![append(), Change::Lifetime, append()], "steps"),
        (COPY, vec![Change::Whole, append()], "store"),
        (MEMCACHED, vec![append()], "store"),
        (REMOVE, vec![Change::Lifetime], "expire"),
        (REMOVE, vec![Change::Whole, Change::Lifetime], "remove"),
    ];
    for (case, (plan, changes, order)) in cases.into_iter().enumerate() {
        let mut primary = Primary::new(plan);
        for change in changes {
            primary.write(KEY, change);
        }
        assert_eq!(primary.confirm_next(), order, "case {case}");
        assert_eq!(primary.notes.pending(), 0, "case {case}");
    }
}

#[test]
fn a_deleted_key_is_not_fetched_until_upstream_has_removed_it() {
    let mut primary = Primary::new(COPY);
    primary.notes.add_pending(&primary.table, KEY, Change::Whole, None);
    assert!(!primary.may_fetch(KEY));
    assert_eq!(Lag::of(&primary.notes), Lag::Pending);
    assert_eq!(primary.confirm_next(), "remove");
    assert!(primary.may_fetch(KEY));
    assert_eq!(Lag::of(&primary.notes), Lag::None);
}

#[test]
fn a_lost_key_is_not_removed_upstream() {
    let mut primary = Primary::new(COPY);
    primary.write(KEY, Change::Whole);
    primary.table.remove(hash(KEY), KEY);
    assert!(primary.may_fetch(KEY));
    assert_eq!(primary.confirm_next(), "nothing");
    assert_eq!(primary.notes.pending(), 0);
}

#[test]
fn a_key_has_one_write_back_in_flight() {
    let mut primary = Primary::new(COPY);
    primary.write(KEY, Change::Whole);
    let first = primary.begin().unwrap();
    primary.write(KEY, append());
    assert_eq!(primary.confirm_next(), "nothing");
    primary.finish(first);
    assert_eq!(primary.confirm_next(), "steps");
}

#[test]
fn a_server_with_another_value_is_sent_the_whole_value() {
    let mut primary = Primary::new(COPY);
    primary.write(KEY, append());
    let steps = primary.begin().unwrap();
    primary.finish(WriteBack { differs: true, ..steps });
    assert_eq!(primary.confirm_next(), "store");
}

#[test]
fn a_failed_write_is_retried_whole_and_repeated_in_case_it_arrives_late() {
    let mut primary = Primary::new(COPY);
    primary.write(KEY, append());
    primary.fail_all();
    assert_eq!(primary.maintain().failed, 1);
    assert_eq!(primary.confirm_next(), "store");
    assert_eq!(primary.maintain().failed, 0);
    assert_eq!(primary.confirm_next(), "nothing");
    primary.now_ms += 60_000;
    primary.maintain();
    assert_eq!(primary.confirm_next(), "store");
    assert_eq!(primary.notes.pending(), 0);
}

#[test]
fn a_reply_waits_only_for_the_first_attempt() {
    let mut primary = Primary::new(COPY);
    let promise = Promise::default();
    let mut receipts = Receipts(vec![promise.receipt()]);
    let mut task = Context::from_waker(Waker::noop());
    primary.notes.add_pending(&primary.table, KEY, Change::Whole, Some(promise));
    assert!(receipts.poll(&mut task).is_pending());
    primary.fail_all();
    assert!(receipts.poll(&mut task).is_ready());
    assert_eq!(primary.notes.pending(), 1);
}

#[test]
fn a_key_to_be_copied_is_pinned_unless_its_memcached_fails() {
    for (plan, at_first, after_failure) in
        [(COPY, true, true), (MEMCACHED, true, false), (REMOVE, false, false)]
    {
        let mut primary = Primary::new(plan);
        primary.write(KEY, Change::Whole);
        assert_eq!(primary.notes.pins(KEY), at_first);
        primary.fail_all();
        assert_eq!(primary.notes.pins(KEY), after_failure);
        assert!(!primary.notes.pins(b"other"));
    }
}

#[test]
fn only_a_memcached_is_abandoned_for_many_repeated_failures() {
    for (plan, is_given_up) in [(MEMCACHED, true), (COPY, false)] {
        let mut primary = Primary::new(plan);
        for number in 0..2000 {
            primary.write(format!("key:{number}").as_bytes(), Change::Whole);
        }
        primary.fail_all();
        assert!(primary.maintain().abandoned.is_empty());
        primary.fail_all();
        assert_eq!(primary.maintain().abandoned.contains(SERVER), is_given_up);
    }
}

#[test]
fn a_flush_holds_back_fetches_and_writes_and_abandons_a_server_that_misses_it() {
    let mut primary = Primary::new(COPY);
    let flush = Arc::new(Flush {
        db: 0,
        layout: COPY.layout,
        unstarted: Default::default(),
        failed_at: Default::default(),
    });
    primary.notes.add_pending_flush(Flushing::Sent(Arc::clone(&flush)));
    primary.write(KEY, Change::Whole);
    assert!(!primary.may_fetch(b"other"));
    assert_eq!(primary.confirm_next(), "nothing");
    flush.failed_at.set(vec![SERVER.into()]).unwrap();
    primary.notes.conclude_flush(0, &mut |_| {});
    assert_eq!(primary.confirm_next(), "store");
    assert_eq!(primary.notes.abandoned, [SERVER]);
    assert!(primary.notes.pins(KEY));
    assert_eq!(Lag::of(&primary.notes), Lag::Lasting);
}

#[test]
fn a_key_is_not_sent_while_a_transaction_may_roll_it_back() {
    let mut primary = Primary::new(COPY);
    primary.write(KEY, Change::Lifetime);
    primary.notes.tentative.keys.insert(KEY.into(), (Change::Whole, Vec::new()));
    assert_eq!(primary.confirm_next(), "nothing");
    primary.notes.roll_back(KEY);
    assert_eq!(primary.confirm_next(), "expire");
    primary.notes.tentative.keys.insert(KEY.into(), (Change::Whole, Vec::new()));
    primary.notes.commit(&primary.table, KEY);
    assert_eq!(primary.confirm_next(), "store");
}

#[test]
fn a_blind_edit_is_withheld_until_a_change_from_remove_to_copy() {
    let mut primary = Primary::new(COPY);
    primary.write(KEY, Change::Blind);
    primary.notes.catch_up(&primary.table, &mut |_| {});
    assert!(!primary.may_fetch(KEY));
    assert_eq!(primary.confirm_next(), "nothing");
    assert_eq!(Lag::of(&primary.notes), Lag::Lasting);
    primary.configure(REMOVE);
    primary.configure(COPY);
    primary.notes.catch_up(&primary.table, &mut |_| {});
    assert_eq!(primary.confirm_next(), "store");
    assert_eq!(Lag::of(&primary.notes), Lag::None);
}

#[test]
fn a_return_to_earlier_servers_sends_the_writes_that_they_missed() {
    let mut primary = Primary::new(REMOVE);
    primary.configure(Plan { layout: 2, ..REMOVE });
    primary.write(KEY, Change::Whole);
    assert_eq!(primary.confirm_next(), "remove");
    assert_eq!(primary.notes.sources(KEY), Some(&[SERVER_ID][..]));
    primary.configure(REMOVE);
    primary.maintain();
    assert_eq!(primary.confirm_next(), "remove");
}

#[test]
fn a_new_primary_sends_inherited_writes_whole() {
    let mut primary = Primary::new(COPY);
    primary.write(KEY, append());
    primary.reload();
    primary.configure(COPY);
    primary.maintain();
    assert_eq!(primary.notes.sync_state, SyncState::Mirrored);
    assert_eq!(primary.confirm_next(), "store");
}

#[test]
fn a_snapshot_has_its_pending_keys_withheld_and_the_others_checked() {
    let mut primary = Primary::new(COPY);
    primary.store(b"other");
    primary.write(KEY, Change::Whole);
    primary.restart_from_snapshot();
    assert!(primary.notes.withholds(KEY));
    assert!(!primary.notes.awaits_check(KEY));
    assert!(primary.notes.awaits_check(b"other"));
}

#[test]
fn keys_that_upstream_may_have_lacked_stay_suspects_until_they_are_replaced() {
    let mut primary = Primary::default();
    primary.store(KEY);
    primary.configure(COPY);
    primary.restart_from_snapshot();
    assert!(primary.notes.suspects(KEY));
    assert!(!primary.notes.awaits_check(KEY));
    primary.write(KEY, Change::Whole);
    assert_eq!(primary.confirm_next(), "store");
    assert!(!primary.notes.suspects(KEY));
}
