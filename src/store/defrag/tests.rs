use super::*;
use crate::db::{Db, Visit};
use crate::digest::Digest;
use crate::entry::{Entry, Extras, Payload, ValueRef};
use crate::hasher::hash;
use crate::table::{Keyed, Table};
use crate::types::Limits;
use crate::types::bloom::Bloom;
use crate::types::hash::Hash;
use crate::types::json::Json;
use crate::types::list::{End, List};
use crate::types::set::Set;
use crate::types::stream::{Group, Stream, StreamId, StreamLimits};
use crate::types::zset::{AddOptions, ZSet};
use crate::value::{Object, Stored};
use std::collections::HashMap;
use std::sync::Arc;

const LARGE: usize = if cfg!(miri) { 300 } else { 5000 };

/// A mover that moves everything.
fn eager() -> Mover {
    Mover::new(|_| true)
}

fn name(n: usize) -> Box<[u8]> {
    format!("name {n}").into_bytes().into()
}

/// An object of each type with `len` elements.
fn objects(len: usize) -> [Object; 8] {
    let limits = Limits::default();
    let (mut list, mut hash, mut set, mut ints) = (List::new(), Hash::new(), Set::new(), Set::new());
    let (mut zset, mut stream, mut group) =
        (ZSet::new(), Stream::new(), Group::new(StreamId::default(), None));
    group.consumer(b"consumer", 0);
    for (n, name) in (0..len).map(name).enumerate() {
        list.push(End::Back, [&*name], limits.list);
        hash.set(&name, &name, limits.hash);
        if len == LARGE {
            hash.set_expiry(&name, Some(1 << 40 | n as u64));
        }
        set.add(&*name, limits.set);
        ints.add(n.to_string().as_bytes(), limits.set);
        zset.add(&name, (n % 7) as f64, AddOptions::default(), limits.zset);
        let id = StreamId { ms: 1 + n as u64, seq: 0 };
        stream.add(id, [(&*name, &*name)].into_iter(), StreamLimits::default());
        group.deliver(id, b"consumer", 0, 1);
    }
    stream.groups_mut().extend((0..2).map(|n| (name(n), group.clone())));
    let mut filter = Bloom::default();
    (0..4 * len).for_each(|n| _ = filter.add(&name(n), |_, _| true));
    let members: Vec<String> = (0..len).map(|n| format!(r#""name {n}":[{n}]"#)).collect();
    let document = Json::parse(format!("{{{}}}", members.join(",")).as_bytes()).unwrap();
    [
        list.into_object(),
        hash.into_object(),
        set.into_object(),
        ints.into_object(),
        zset.into_object(),
        stream.into_object(),
        filter.into_object(),
        document.into_object(),
    ]
}

fn put(db: &mut Db, key: &[u8], payload: Payload) {
    let extras = Extras { expires_at: Some(1_000_000), ..Extras::default() };
    db.put(hash(key), key, payload, extras, |_| 7, 0);
}

fn contents(db: &Db) -> Vec<String> {
    let line = |entry: &Entry| {
        let pending = match entry.value() {
            ValueRef::Object(Object::Stream(stream)) => {
                stream.groups().values().flat_map(|group| group.pending().keys()).map(|id| id.ms).sum()
            }
            _ => 0,
        };
        let (digest, extras) =
            (Digest::of_value(entry), (entry.extras(), entry.clock(), entry.field_expiry()));
        format!("{} {digest} {extras:?} {} {pending}", entry.key().escape_ascii(), entry.weight())
    };
    db.iter().map(line).collect()
}

/// Visits all of `db`, and returns the number of steps.
fn defragment(db: &mut Db, mover: &mut Mover) -> usize {
    let mut visit = Visit::default();
    let mut step = |_: &usize| {
        mover.renew();
        let is_done = db.defragment(&mut visit, mover);
        assert!(mover.work <= STEP_WORK + 2 * TREE_RUN * (MOVE_WORK + 1), "a step took {}", mover.work);
        is_done
    };
    (1..1_000_000).find(&mut step).expect("the visit ends")
}

#[test]
fn every_type_is_moved_in_steps_and_stays_as_it_was() {
    let mut db = Db::default();
    for (n, object) in [3, LARGE].into_iter().flat_map(objects).enumerate() {
        put(&mut db, format!("object {n}").as_bytes(), Payload::Object(object));
    }
    for n in 0..LARGE / 10 {
        put(&mut db, &name(n), Payload::string(&vec![b'1'; [2, 30, 5000][n % 3]]));
    }
    let (before, bytes, mut mover) = (contents(&db), db.bytes(), eager());
    let steps = defragment(&mut db, &mut mover);
    assert!(contents(&db) == before && db.bytes() == bytes);
    assert_eq!((mover.moves.key_hits, mover.moves.key_misses), (db.len() as u64, 0));
    // The members of two sets, a hash and a sorted set.
    assert!(mover.moves.hits > 4 * LARGE as u64 && steps > 4 * LARGE * MOVE_WORK / STEP_WORK);
    let mut expired = 0;
    while db.expire_due(2_000_000, 100, |_| expired += 1) {}
    assert_eq!(expired, before.len());
}

#[test]
fn what_is_not_sparse_or_is_shared_stays_where_it_is() {
    let (mut db, text) = (Db::default(), Arc::new(vec![b'x'; 5000].into()));
    put(&mut db, b"key", Payload::Shared(Arc::clone(&text)));
    let address = |db: &Db| db.iter().map(Entry::address).next();
    let (before, mut idle) = (address(&db), Mover::new(|_| false));
    defragment(&mut db, &mut idle);
    assert_eq!((address(&db), idle.moves.hits, idle.moves.key_misses), (before, 0, 1));
    defragment(&mut db, &mut eager());
    assert_ne!(address(&db), before);
    assert!(db.iter().all(|entry| matches!(entry.value(), ValueRef::Shared(own) if Arc::ptr_eq(own, &text))));
}

#[test]
fn a_sorted_set_may_change_between_the_steps() {
    let (mut zset, mut model, mut random) = (ZSet::new(), HashMap::new(), fastrand::Rng::with_seed(3));
    let (mut at, mut mover) = (Position::default(), eager());
    for round in 0..LARGE / 10 {
        for _ in 0..40 {
            let (member, score) = (name(random.usize(..LARGE)), f64::from(random.u8(..20)));
            if random.usize(..LARGE / 10) >= round {
                zset.add(&member, score, AddOptions::default(), Limits::default().zset);
                model.insert(member, score);
            } else {
                assert_eq!(zset.remove(&member), model.remove(&member));
            }
        }
        mover.renew();
        if zset.defragment(&mut at, true, &mut mover) {
            at = Position::default();
        }
    }
    let mut expected: Vec<_> = model.into_iter().map(|(member, score)| (score as u8, member)).collect();
    expected.sort();
    assert_eq!(zset.len(), expected.len());
    for (rank, (score, member)) in expected.iter().enumerate() {
        assert_eq!(zset.rank(member, false), Some((rank, f64::from(*score))));
    }
}

#[test]
fn a_table_that_has_lost_its_items_shrinks_and_a_scan_goes_on() {
    let (all, left) = (4 * LARGE, LARGE / 25);
    let mut table: Table<Box<[u8]>> = (0..all).map(name).collect();
    (left..all).for_each(|n| drop(table.remove(&name(n))));
    let (segments, mut cursor) = (table.segments().count(), 0);
    while !table.defragment(&mut cursor, false, &mut eager(), |_, _| {}) {}
    assert_eq!(table.segments().count(), segments);
    let (mut met, mut scanned, mut cursor) = (Vec::new(), 0, 0);
    loop {
        scanned = table.scan(scanned, 5, |item| met.push(item.clone()));
        table.defragment(&mut cursor, true, &mut eager(), |_, _| {});
        if scanned == 0 {
            break;
        }
    }
    assert!(table.segments().count() <= left / 48 + 1, "{}", table.segments().count());
    assert_eq!((met.len(), BTreeSet::from_iter(&met).len()), (left, left));
    (left..LARGE).for_each(|n| drop(table.insert(name(n))));
    assert!(table.len() == LARGE && (0..LARGE).all(|n| table.contains(&name(n))));
}
