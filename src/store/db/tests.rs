use super::*;
use crate::types::hash::{Hash, HashLimits};
use crate::value::Stored;
use std::collections::HashMap;

#[test]
fn keys_expire_once_their_time_has_come_whatever_was_done_to_them() {
    let mut rng = fastrand::Rng::with_seed(11);
    let mut db = Db::default();
    let mut model: HashMap<Vec<u8>, Option<i64>> = HashMap::new();
    let mut now = 1_700_000_000_000i64;
    for _ in 0..200_000 {
        let key = rng.u32(..3000).to_string().into_bytes();
        let h = hash(&key);
        let expires_at = rng.bool().then(|| now + rng.i64(1..60_000));
        match rng.u8(..6) {
            0..3 => {
                db.put(
                    h,
                    &key,
                    Payload::string(b"v"),
                    Extras { expires_at, ..Extras::default() },
                    |_| 0,
                    now,
                );
                model.insert(key, expires_at);
            }
            3 => assert_eq!(db.remove(h, &key).is_some(), model.remove(&key).is_some()),
            4 => {
                let found = db.set_extras(h, &key, Extras { expires_at, ..Extras::default() }, now);
                assert_eq!(found, model.get_mut(&key).map(|at_ms| *at_ms = expires_at).is_some());
            }
            _ => {
                now += rng.i64(0..20);
                while db.expire_due(now, 100, |gone| {
                    let Gone::Entry(entry) = gone else { panic!("there are no hashes") };
                    let at_ms = model.remove(entry.key()).expect("was there").expect("had an expiry");
                    assert!(at_ms <= now);
                }) {}
                assert!(model.values().flatten().all(|&at_ms| at_ms + 256 > now));
            }
        }
        if rng.u8(..8) == 0 {
            db.prune(now);
            assert_eq!(db.random_volatile(&mut rng).is_some(), db.volatile > 0);
        }
        assert_eq!(db.len(), model.len());
        assert_eq!(db.volatile_len(), model.values().flatten().count());
        assert!(db.expiry_records() <= db.volatile * 3 + 10_000);
    }
}

/// Creating and deleting expiring keys must not cause a walk of the entire table: with 8 million persistent keys, that
/// blocks all clients for about a quarter of a second.
#[test]
fn records_of_deleted_keys_go_in_small_steps_and_those_of_others_stay() {
    let mut db = Db::default();
    let put = |db: &mut Db, key: String, expires_at| {
        let extras = Extras { expires_at, ..Extras::default() };
        db.put(hash(key.as_bytes()), key.as_bytes(), Payload::string(b"v"), extras, |_| 0, 0);
    };
    for n in 0..40_000 {
        put(&mut db, format!("stays {n}"), (n % 400 == 0).then_some(10_000));
        let key = format!("deleted {n}");
        put(&mut db, key.clone(), Some(1_000_000));
        db.remove(hash(key.as_bytes()), key.as_bytes());
    }
    let mut steps = 0;
    while db.expire_due(0, 256, |_| panic!("nothing is due")) {
        steps += 1;
        // Entries added during the pruning are indexed as well.
        put(&mut db, format!("late {steps}"), Some(10_000));
    }
    assert!(steps > 40_000 / (PRUNED_SEGMENTS * 400));
    assert_eq!(db.volatile_len(), 100 + steps);
    assert!((db.volatile_len()..=db.volatile_len() + steps).contains(&db.expiry_records()));
    while db.expire_due(11_000, 256, |_| ()) {}
    assert_eq!((db.volatile_len(), db.len()), (0, 40_000 - 100));
}

/// With few expiring keys among many persistent ones, most records are stale. Draws must not return the same key each time then.
#[test]
fn draws_of_keys_that_expire_are_fair_and_drop_the_records_in_their_way() {
    let mut db = Db::default();
    for n in 0..20_000 {
        let key = n.to_string().into_bytes();
        let extras = Extras { expires_at: (n % 4 == 0).then_some(1_000_000 + n), ..Extras::default() };
        db.put(hash(&key), &key, Payload::string(b"v"), extras, |_| 0, 0);
        if n >= 40 && n % 4 == 0 {
            db.remove(hash(&key), &key);
        }
    }
    let mut rng = fastrand::Rng::with_seed(5);
    let mut drawn: HashMap<Vec<u8>, usize> = HashMap::new();
    for _ in 0..1000 {
        let sample = db.sample(&mut rng, true, 10);
        assert_eq!(sample.len(), 10);
        sample.iter().for_each(|entry| *drawn.entry(entry.key().to_vec()).or_default() += 1);
    }
    assert_eq!((db.volatile_len(), db.expiry_records()), (10, 10));
    // The expected count is 1,000 each; 150 is five standard deviations.
    assert!(drawn.len() == 10 && drawn.values().all(|n| n.abs_diff(1000) < 150), "{drawn:?}");
}

#[test]
fn fields_expire_once_their_time_has_come_whatever_was_done_to_their_hash() {
    let mut rng = fastrand::Rng::with_seed(12);
    let mut db = Db::default();
    let mut model: HashMap<Vec<u8>, HashMap<Vec<u8>, i64>> = HashMap::new();
    let mut now = 1_700_000_000_000i64;
    for _ in 0..100_000 {
        let key = rng.u32(..200).to_string().into_bytes();
        let h = hash(&key);
        match rng.u8(..8) {
            0 => {
                assert_eq!(db.remove(h, &key).is_some(), model.remove(&key).is_some());
            }
            1 => {
                db.put(h, &key, Payload::string(b"v"), Extras::default(), |_| 0, now);
                model.remove(&key);
                db.remove(h, &key);
            }
            2..5 => {
                let field = rng.u32(..20).to_string().into_bytes();
                let at_ms = now + rng.i64(1..60_000);
                if db.find(h, &key).is_none() {
                    let mut hash = Hash::new();
                    hash.set(b"kept", b"", HashLimits::default());
                    db.put(h, &key, Payload::Object(hash.into_object()), Extras::default(), |_| 0, now);
                }
                let entry = db.find_mut(h, &key).expect("made above");
                let before = entry.field_expiry();
                let hash = Hash::of_mut(entry.object_mut().expect("a hash")).expect("a hash");
                hash.set(&field, b"v", HashLimits::default());
                hash.set_expiry(&field, Some(at_ms as u64));
                if rng.u8(..4) == 0 {
                    hash.remove(b"kept");
                }
                let after = entry.field_expiry();
                db.index_fields(h, before, after, now);
                model.entry(key).or_default().insert(field, at_ms);
            }
            _ => {
                now += rng.i64(0..30);
                while db.expire_due(now, 3, |gone| {
                    let Gone::Fields { key, count, .. } = gone else { panic!("no key expires") };
                    let fields = model.get_mut(&*key).expect("was there");
                    let before = fields.len();
                    let mut left = count;
                    let mut times: Vec<_> = fields.iter().map(|(name, at)| (*at, name.clone())).collect();
                    times.sort();
                    for (at_ms, name) in times {
                        if left > 0 && at_ms <= now {
                            fields.remove(&name);
                            left -= 1;
                        }
                    }
                    assert_eq!(before - count, fields.len());
                }) {}
                assert!(model.values().flat_map(HashMap::values).all(|&at_ms| at_ms + 256 > now));
            }
        }
        model.retain(|key, fields| !fields.is_empty() || db.find(hash(key), key).is_some());
        assert_eq!(db.len(), model.len());
        assert_eq!(db.fielded_len(), model.values().filter(|fields| !fields.is_empty()).count());
    }
}
