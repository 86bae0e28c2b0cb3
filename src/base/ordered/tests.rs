use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use fastrand::Rng;
use serde::Serialize;

use super::{ColdSort, CollectTree, VecMap, VecSet};

const SEEDS: u64 = 200;

/// Pairs in random order, in which keys repeat.
fn pairs(rng: &mut Rng) -> Vec<(u64, u32)> {
    let most = [3, 12, 100][rng.usize(..3)];
    let keys = rng.u64(1..=most);
    (0..rng.u64(..=most)).map(|_| (rng.u64(..keys), rng.u32(..1000))).collect()
}

fn keys(rng: &mut Rng) -> Vec<u64> {
    pairs(rng).into_iter().map(|(key, _)| key).collect()
}

/// What others can see of a collection: its debug output, its JSON and its postcard bytes.
fn forms(collection: &(impl Debug + Serialize)) -> (String, String, Vec<u8>) {
    let json = serde_json::to_string(collection).unwrap();
    (format!("{collection:?}"), json, postcard::to_vec(collection).unwrap())
}

#[test]
fn cold_sorts_give_the_order_of_the_standard_stable_sort() {
    for seed in 0..SEEDS {
        let unsorted = pairs(&mut Rng::with_seed(seed));
        let sorted = |sort: fn(&mut [(u64, u32)])| {
            let mut items = unsorted.clone();
            sort(&mut items);
            items
        };
        assert_eq!(sorted(|items| items.cold_sort()), sorted(|items| items.sort()), "seed {seed}");
        let expected = sorted(|items| items.sort_by_key(|item| item.0));
        assert_eq!(sorted(|items| items.cold_sort_by(|a, b| a.0.cmp(&b.0))), expected, "seed {seed}");
        assert_eq!(sorted(|items| items.cold_sort_by_key(|item| item.0)), expected, "seed {seed}");
        assert_eq!(sorted(|items| items.cold_sort_by_cached_key(|item| item.0)), expected, "seed {seed}");
    }
}

#[test]
fn a_cached_key_is_computed_once() {
    let mut calls = 0;
    [3, 1, 2, 0].cold_sort_by_cached_key(|item| {
        calls += 1;
        *item
    });
    assert_eq!(calls, 4);
}

#[test]
fn a_map_behaves_as_a_tree_does() {
    for seed in 0..SEEDS {
        let rng = &mut Rng::with_seed(seed);
        let first = pairs(rng);
        let (mut map, mut tree) = (VecMap::from_iter(first.clone()), BTreeMap::from_iter(first));
        for (key, value) in pairs(rng) {
            assert_eq!(map.get(&key), tree.get(&key), "seed {seed}");
            assert_eq!(map.get_mut(&key), tree.get_mut(&key), "seed {seed}");
            assert_eq!(map.contains_key(&key), tree.contains_key(&key), "seed {seed}");
            match rng.u8(..6) {
                0 => assert_eq!(map.insert(key, value), tree.insert(key, value), "seed {seed}"),
                1 => assert_eq!(map.remove(&key), tree.remove(&key), "seed {seed}"),
                2 => assert_eq!(
                    map.entry(key).or_insert(value),
                    tree.entry(key).or_insert(value),
                    "seed {seed}"
                ),
                3 => assert_eq!(map.entry(key).or_default(), tree.entry(key).or_default(), "seed {seed}"),
                4 => {
                    let more = pairs(rng);
                    map.extend(more.clone());
                    tree.extend(more);
                }
                _ => {
                    let keep = |_: &u64, value: &mut u32| {
                        *value += 1;
                        !value.is_multiple_of(3)
                    };
                    map.retain(keep);
                    tree.retain(keep);
                }
            }
            assert!(map.iter().eq(&tree) && map.len() == tree.len(), "seed {seed}");
        }
        assert_eq!(forms(&map), forms(&tree), "seed {seed}");
        assert!(map.keys().eq(tree.keys()) && map.values().eq(tree.values()), "seed {seed}");
        let other = pairs(rng);
        let (other_map, other_tree) = (VecMap::from_iter(other.clone()), BTreeMap::from_iter(other));
        assert_eq!(map.cmp(&other_map), tree.cmp(&other_tree), "seed {seed}");
        assert_eq!(map == other_map, tree == other_tree, "seed {seed}");
        assert!(map.into_iter().eq(tree), "seed {seed}");
    }
}

#[test]
fn a_set_behaves_as_a_tree_does() {
    for seed in 0..SEEDS {
        let rng = &mut Rng::with_seed(seed);
        let first = keys(rng);
        let (mut set, mut tree) = (VecSet::from_iter(first.clone()), BTreeSet::from_iter(first));
        for key in keys(rng) {
            assert_eq!(set.contains(&key), tree.contains(&key), "seed {seed}");
            match rng.u8(..4) {
                0 => assert_eq!(set.insert(key), tree.insert(key), "seed {seed}"),
                1 => assert_eq!(set.remove(&key), tree.remove(&key), "seed {seed}"),
                2 => {
                    let more = keys(rng);
                    set.extend(&more);
                    tree.extend(&more);
                }
                _ => {
                    set.retain(|item| item % 3 != key % 3);
                    tree.retain(|item| item % 3 != key % 3);
                }
            }
            assert!(set.iter().eq(&tree) && set.len() == tree.len(), "seed {seed}");
        }
        assert_eq!(forms(&set), forms(&tree), "seed {seed}");
        assert_eq!(set.first(), tree.first(), "seed {seed}");
        let other = keys(rng);
        let (other_set, other_tree) = (VecSet::from_iter(other.clone()), BTreeSet::from_iter(other));
        assert!(set.difference(&other_set).eq(tree.difference(&other_tree)), "seed {seed}");
        assert!(set.intersection(&other_set).eq(tree.intersection(&other_tree)), "seed {seed}");
        assert_eq!(set.cmp(&other_set), tree.cmp(&other_tree), "seed {seed}");
    }
}

#[test]
fn unsorted_and_repeated_input_is_read_as_a_tree_reads_it() {
    for seed in 0..SEEDS {
        let rng = &mut Rng::with_seed(seed);
        let (entries, items) = (pairs(rng), keys(rng));

        // In postcard, a list of pairs has the bytes of a map.
        let bytes = postcard::to_vec(&entries).unwrap();
        let tree: BTreeMap<u64, u32> = postcard::from_bytes(&bytes).unwrap();
        assert!(postcard::from_bytes::<VecMap<u64, u32>>(&bytes).unwrap().iter().eq(&tree), "seed {seed}");
        let members: Vec<String> = entries.iter().map(|(key, value)| format!("\"{key}\":{value}")).collect();
        let json = format!("{{{}}}", members.join(","));
        assert!(serde_json::from_str::<VecMap<u64, u32>>(&json).unwrap().iter().eq(&tree), "seed {seed}");

        let (_, json, bytes) = forms(&items);
        let tree: BTreeSet<u64> = postcard::from_bytes(&bytes).unwrap();
        assert!(postcard::from_bytes::<VecSet<u64>>(&bytes).unwrap().iter().eq(&tree), "seed {seed}");
        assert!(serde_json::from_str::<VecSet<u64>>(&json).unwrap().iter().eq(&tree), "seed {seed}");
    }
}

#[test]
fn a_length_beyond_the_input_is_an_error() {
    let bytes = postcard::to_vec(&(u64::MAX, 1u8, 2u8)).unwrap();
    assert!(postcard::from_bytes::<VecMap<u64, u32>>(&bytes).is_err());
    assert!(postcard::from_bytes::<VecSet<u64>>(&bytes).is_err());
}

#[test]
fn a_tree_that_is_built_by_insertion_equals_a_collected_one() {
    for seed in 0..SEEDS {
        let entries = pairs(&mut Rng::with_seed(seed));
        let tree: BTreeMap<_, _> = entries.iter().copied().collect_tree();
        assert_eq!(tree, BTreeMap::from_iter(entries), "seed {seed}");
    }
}
