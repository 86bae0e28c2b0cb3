use super::*;
use crate::metadata::{Outcome, Refusal};

fn word(random: &mut fastrand::Rng, most: usize) -> Vec<u8> {
    (0..random.usize(..=most)).map(|_| random.choice(*b"ab:").unwrap()).collect()
}

/// Where a key lies, by the rules as they are stated.
fn place(table: &Regions, db: usize, key: &[u8], by_slot: u8, has_tag: bool) -> u8 {
    let has_key = |region: &&Region| {
        region.db == db && key.starts_with(&region.prefix) && u16::from(by_slot) < region.moved
    };
    let whole = table.iter().filter(has_key).find(|region| region.prefix.is_empty());
    let longest = table.iter().filter(has_key).max_by_key(|region| region.prefix.len()).filter(|_| !has_tag);
    whole.or(longest).map_or(by_slot, Region::home)
}

#[test]
fn a_step_names_all_partitions_that_keys_leave_and_reach() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut table = Regions::default();
    let mut moves = 0;
    for _ in 0..1500 {
        let db = random.usize(..2);
        let prefix = word(&mut random, 3);
        match table.get_mut(db, &prefix) {
            Some(region) => region.is_ending = !region.is_ending,
            None => table.add(Region::new(db, &prefix, random.u8(..), false)),
        }
        let region = random.choice(table.iter().filter(|region| region.is_moving()).collect::<Vec<_>>());
        let Some(region) = region.cloned() else { continue };
        let step = table.step(&region, random.u16(1..300), random.u64(..));
        for _ in 0..100 {
            let db = random.usize(..2);
            let key = word(&mut random, 5);
            let by_slot = random.u8(..);
            let has_tag = random.bool();
            let [from, to] = [&table, &step.after].map(|table| place(table, db, &key, by_slot, has_tag));
            assert_eq!(home_of(table.of_database(db), &key, by_slot, || has_tag).unwrap_or(by_slot), from);
            if from != to {
                moves += 1;
                assert!(db == step.db && step.sources.contains(&from) && step.concerned.contains(&to));
                assert!(
                    [from, to]
                        .iter()
                        .all(|partition| step.after.stamp(*partition) != table.stamp(*partition))
                );
            }
        }
        table = step.after;
    }
    assert!(moves > 100, "{moves}");
}

#[test]
fn a_region_that_has_dissolved_is_gone() {
    let mut table = Regions::default();
    table.add(Region::new(0, b"jobs:", 7, false));
    let mut steps = 0;
    while let Some(region) = table.next_moving(|_| true).cloned() {
        table = table.step(&region, 100, 0).after;
        steps += 1;
        if let Some(region) = table.get_mut(0, b"jobs:").filter(|region| region.is_complete()) {
            region.is_ending = true;
        }
    }
    assert_eq!((steps, table.iter().len()), (6, 0));
}

#[test]
fn a_change_of_an_earlier_table_is_refused() {
    let mut map = Metadata::default();
    let [first, second] = [&b"a:"[..], b"b:"].map(|prefix| {
        let mut table = Regions::of(&map);
        table.add(Region::new(0, prefix, 0, false));
        table.change()
    });
    assert!(matches!(map.apply(first.clone()), Outcome::Set(_)));
    assert_eq!(map.apply(second), Outcome::Refused(Refusal::OldEpoch));
    assert!(matches!(map.apply(first), Outcome::Set(_)));
    assert_eq!(Regions::of(&map).iter().map(|region| &region.prefix[..]).collect::<Vec<_>>(), [b"a:"]);
}
