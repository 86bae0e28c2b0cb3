use super::group::{Consumer, Pending};
use super::*;
use crate::types::listpack::Element;

fn pairs<'a>(words: &'a [&'a str]) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone {
    words.chunks(2).map(|pair| (pair[0].as_bytes(), pair[1].as_bytes()))
}

fn text(entry: &Entry<'_>) -> Vec<String> {
    let flat = entry.pairs.clone().flat_map(|(field, value)| [field.to_vec(), value.to_vec()]);
    flat.map(|bytes| String::from_utf8(bytes).unwrap()).collect()
}

#[test]
fn entries_come_back_in_order_whatever_was_removed() {
    let mut rng = fastrand::Rng::with_seed(5);
    for limits in [StreamLimits::default(), StreamLimits { max_bytes: 0, max_entries: 3 }] {
        let mut stream = Stream::new();
        let mut model: BTreeMap<StreamId, Vec<String>> = BTreeMap::new();
        let mut id = StreamId { ms: 5, seq: 1 };
        for _ in 0..4000 {
            match rng.u8(..10) {
                0..6 => {
                    id = if rng.bool() {
                        id.next().unwrap()
                    } else {
                        StreamId { ms: id.ms + rng.u64(1..9), seq: 0 }
                    };
                    let words = if rng.bool() {
                        vec!["a".into(), rng.u32(..99).to_string(), "b".into(), "x".repeat(rng.usize(..40))]
                    } else {
                        vec![format!("f{}", rng.u8(..3)), "v".into()]
                    };
                    let refs: Vec<&str> = words.iter().map(String::as_str).collect();
                    stream.add(id, pairs(&refs), limits);
                    model.insert(id, words);
                }
                6..8 => {
                    let pick = model.keys().nth(rng.usize(..model.len().max(1))).copied();
                    if let Some(pick) = pick {
                        assert!(stream.remove(pick));
                        model.remove(&pick);
                    }
                    assert!(!stream.remove(StreamId { ms: id.ms + 1, seq: 7 }));
                }
                8 => {
                    let keep = rng.u64(..200);
                    let gone = stream.trim(Keep::Newest(keep), false, 0);
                    let excess = (model.len() as u64).saturating_sub(keep);
                    assert_eq!(gone, excess);
                    (0..excess).for_each(|_| drop(model.pop_first()));
                }
                _ => {
                    let from = StreamId { ms: id.ms.saturating_sub(rng.u64(..400)), seq: 0 };
                    let gone = stream.trim(Keep::From(from), false, 0);
                    let before = model.len();
                    model.retain(|id, _| *id >= from);
                    assert_eq!(gone as usize, before - model.len());
                }
            }
            assert_eq!(stream.len() as usize, model.len());
            let (a, b) = (rng.u64(..id.ms + 2), rng.u64(..id.ms + 2));
            let (start, end) = (StreamId { ms: a.min(b), seq: 0 }, StreamId { ms: a.max(b), seq: 3 });
            let expected: Vec<_> = model.range(start..=end).map(|(id, words)| (*id, words.clone())).collect();
            let found: Vec<_> = stream.range(start, end).map(|entry| (entry.id, text(&entry))).collect();
            assert_eq!(found, expected);
            let mut back: Vec<_> =
                stream.range_back(start, end).map(|entry| (entry.id, text(&entry))).collect();
            back.reverse();
            assert_eq!(back, expected);
        }
        let nodes: Vec<_> = stream.dump_nodes().collect();
        let len = stream.len();
        let again = Stream::from_parts(nodes, len, stream.last_id, StreamId::MIN, 0, BTreeMap::new());
        assert_eq!(again.map(|stream| stream.len()), Some(len));
    }
}

#[test]
fn an_approximate_trim_takes_whole_nodes() {
    let mut stream = Stream::new();
    for ms in 1..=1000 {
        stream.add(StreamId { ms, seq: 0 }, pairs(&["item", "1"]), StreamLimits::default());
    }
    assert_eq!(stream.node_count(), 10);
    assert_eq!(stream.trim(Keep::Newest(550), true, 0), 400);
    assert_eq!(stream.trim(Keep::Newest(0), true, 250), 200);
    assert_eq!((stream.len(), stream.first_id()), (400, Some(StreamId { ms: 601, seq: 0 })));
}

#[test]
fn a_node_is_full_when_its_dump_is_also_after_a_restore() {
    let limits = StreamLimits { max_bytes: 2000, max_entries: 0 };
    // The trailer of the second entry takes a byte more.
    let entries = [vec!["item", "1"], ["field", "value"].repeat(70)];
    let mut stream = Stream::new();
    for ms in 1..=400 {
        let words = &entries[usize::from(ms % 50 == 0)];
        let size =
            stream.dump_nodes().last().map_or(2000, |(_, dump)| dump.byte_len()) + words.concat().len();
        let nodes = stream.node_count() + usize::from(size >= 2000);
        stream.add(StreamId { ms, seq: 0 }, pairs(words), limits);
        assert_eq!(stream.node_count(), nodes, "{ms}");
        if ms % 70 == 0 {
            let dumped = stream.dump_nodes().collect();
            stream =
                Stream::from_parts(dumped, ms, stream.last_id, StreamId::MIN, ms, BTreeMap::new()).unwrap();
        }
    }
}

#[test]
fn nodes_take_room_for_those_there_are() {
    let mut stream = Stream::new();
    let limits = StreamLimits { max_bytes: 0, max_entries: 1 };
    stream.add(StreamId { ms: 1, seq: 0 }, pairs(&["item", "1"]), limits);
    assert_eq!(stream.nodes.capacity(), 1);
    for ms in 2..=1000 {
        stream.add(StreamId { ms, seq: 0 }, pairs(&["item", "1"]), limits);
    }
    for ms in 500..=1000 {
        assert!(stream.remove(StreamId { ms, seq: 0 }));
    }
    assert_eq!(stream.trim(Keep::Newest(10), false, 0), 489);
    assert!(stream.nodes.capacity() <= 64, "{}", stream.nodes.capacity());
    let ids: Vec<u64> = stream.range(StreamId::MIN, StreamId::MAX).map(|entry| entry.id.ms).collect();
    assert_eq!(ids, (490..500).collect::<Vec<_>>());
}

#[test]
fn a_dump_that_names_a_node_twice_is_refused() {
    let mut stream = Stream::new();
    stream.add(StreamId { ms: 1, seq: 0 }, pairs(&["item", "1"]), StreamLimits::default());
    let node = || stream.dump_nodes().next().unwrap();
    let of = |nodes, len| {
        Stream::from_parts(nodes, len, stream.last_id, StreamId::MIN, len, BTreeMap::new()).is_some()
    };
    assert!(of(vec![node()], 1) && !of(vec![node(), node()], 2));
}

/// A listpack of `elements` with every integer encoded in 64 bits. No writer produces it, but a dump may
/// contain it.
fn wide(elements: &Listpack) -> Listpack {
    let mut bytes = vec![0; 4];
    bytes.extend((elements.len() as u16).to_le_bytes());
    for element in elements {
        match element {
            Element::Int(number) => {
                bytes.push(0xF4);
                bytes.extend(number.to_le_bytes());
                bytes.push(9);
            }
            Element::Str(text) => {
                bytes.push(0x80 | text.len() as u8);
                bytes.extend(text);
                bytes.push(text.len() as u8 + 1);
            }
        }
    }
    bytes.push(0xFF);
    let total = bytes.len() as u32;
    bytes[..4].copy_from_slice(&total.to_le_bytes());
    Listpack::from_bytes(&bytes).expect("valid")
}

/// Marking an entry as deleted may shorten its flags and move the entries after it. A trim must still mark the right ones.
#[test]
fn a_trim_marks_the_first_entries_however_a_dump_spells_their_flags() {
    let mut stream = Stream::new();
    let id = |ms| StreamId { ms, seq: 0 };
    (1..=30).for_each(|ms| stream.add(id(ms), pairs(&["item", "value"]), StreamLimits::default()));
    let nodes = stream.dump_nodes().map(|(first, listpack)| (first, wide(&listpack))).collect();
    let mut read = Stream::from_parts(nodes, 30, id(30), StreamId::MIN, 30, BTreeMap::new()).expect("valid");
    assert_eq!(read.trim(Keep::Newest(10), false, 0), 20);
    let left: Vec<u64> = read.range(StreamId::MIN, StreamId::MAX).map(|entry| entry.id.ms).collect();
    assert_eq!(left, (21..=30).collect::<Vec<_>>());
}

/// If a stream's last id were below those of its entries, RESTORE would reject the stream's own dump after the next XADD.
#[test]
fn a_dump_whose_ids_do_not_ascend_is_refused() {
    let limits = StreamLimits { max_bytes: 0, max_entries: 2 };
    let id = |ms| StreamId { ms, seq: 0 };
    let mut stream = Stream::new();
    (1..=4).for_each(|ms| stream.add(id(ms), pairs(&["item", "1"]), limits));
    let nodes: Vec<(StreamId, Listpack)> = stream.dump_nodes().collect();
    let is_taken = |firsts: [u64; 2], last: u64| {
        let nodes =
            nodes.iter().zip(firsts).map(|((_, listpack), first)| (id(first), listpack.clone())).collect();
        Stream::from_parts(nodes, 4, id(last), StreamId::MIN, 4, BTreeMap::new()).is_some()
    };
    assert!(is_taken([1, 3], 4) && is_taken([1, 3], 9));
    assert!(!is_taken([1, 3], 3), "the last id is below the last entry");
    assert!(!is_taken([1, 2], 4), "the first node ends where the second begins");
}

/// XSETID may set the last id to before deleted entries, and new entries may then have lower ids than these.
#[test]
fn ids_of_deleted_entries_need_not_ascend() {
    let id = |ms| StreamId { ms, seq: 0 };
    let mut stream = Stream::new();
    [1, 5].into_iter().for_each(|ms| stream.add(id(ms), pairs(&["item", "1"]), StreamLimits::default()));
    stream.remove(id(5));
    stream.last_id = id(1);
    let again = |stream: &Stream| {
        let nodes = stream.dump_nodes().collect();
        Stream::from_parts(nodes, stream.len(), stream.last_id, id(0), 2, BTreeMap::new()).is_some()
    };
    assert!(again(&stream));
    stream.add(id(3), pairs(&["item", "1"]), StreamLimits::default());
    assert!(again(&stream));
}

#[test]
fn a_group_keeps_its_two_lists_in_step() {
    let mut group = Group::new(StreamId::MIN, None);
    assert!(group.consumer(b"a", 1).1 && group.consumer(b"b", 1).1 && !group.consumer(b"a", 2).1);
    let id = |ms| StreamId { ms, seq: 0 };
    (1..=4).for_each(|ms| group.deliver(id(ms), b"a", 1, 1));
    group.deliver(id(2), b"b", 5, 2);
    assert_eq!(group.consumers()[&b"a"[..]].pending_len(), 3);
    assert_eq!(group.pending()[&id(2)].consumer, Some(b"b"[..].into()));
    assert!(group.forget(id(1)) && !group.forget(id(1)));
    assert!(group.by_time().iter().eq(&[(1, id(3)), (1, id(4)), (5, id(2))]));
    group.release(id(2), 7);
    group.redeliver(id(3), 8);
    assert!(group.by_time().iter().eq(&[(i64::MIN, id(2)), (1, id(4)), (8, id(3))]));
    assert_eq!(group.consumers()[&b"b"[..]].pending_len(), 0);
    assert_eq!(group.remove_consumer(b"a"), Some(2));
    assert_eq!(group.pending().keys().copied().collect::<Vec<_>>(), [id(2)]);
    assert!(group.by_time().iter().eq(&[(i64::MIN, id(2))]));
}

#[test]
fn ids_are_read_and_stepped() {
    assert_eq!(StreamId::parse(b"5-7", 9), Some(StreamId { ms: 5, seq: 7 }));
    assert_eq!(StreamId::parse(b"5", 9), Some(StreamId { ms: 5, seq: 9 }));
    for bad in [&b""[..], b"-", b"5-", b"-5", b"a-1", b"1-2-3", b"1-2+"] {
        assert_eq!(StreamId::parse(bad, 0), None, "{}", bad.escape_ascii());
    }
    assert_eq!(StreamId { ms: 1, seq: u64::MAX }.next(), Some(StreamId { ms: 2, seq: 0 }));
    assert_eq!(StreamId { ms: 1, seq: 0 }.prev(), Some(StreamId { ms: 0, seq: u64::MAX }));
    assert_eq!((StreamId::MAX.next(), StreamId::MIN.prev()), (None, None));
}

#[test]
fn consumers_have_their_entries_whenever_they_are_first_asked_for() {
    let (mut rng, names) = (fastrand::Rng::with_seed(3), [b"a", b"b", b"c"]);
    for unasked in (0..200).step_by(10) {
        let mut group = Group::default();
        for step in 0..200 {
            let (id, name) = (StreamId { ms: rng.u64(..20), seq: 0 }, names[rng.usize(..3)]);
            match rng.usize(..20) {
                0 if step > unasked => drop(group.remove_consumer(name)),
                1..=2 => group.release(id, 1),
                3..=4 => group.redeliver(id, step),
                5..=9 => drop(group.forget(id)),
                _ => {
                    group.consumer(name, step);
                    group.deliver(id, name, step, 1);
                }
            }
            let is_own = |(_, pending): &(_, &Pending)| pending.consumer.as_deref() == Some(name);
            let own: Vec<&StreamId> = group.pending().iter().filter(is_own).map(|(id, _)| id).collect();
            assert_eq!(group.consumers().get(&name[..]).map_or(0, Consumer::pending_len), own.len());
            if step > unasked {
                assert!(group.pending_of(name, id).eq(own.into_iter().filter(|other| **other >= id)));
            }
        }
    }
}

#[test]
fn an_excerpt_has_the_entries_that_its_reader_wants_and_few_others() {
    let (mut stream, mut rng) = (Stream::new(), fastrand::Rng::with_seed(6));
    let id = |ms| StreamId { ms, seq: 0 };
    for ms in 1..400 {
        stream.add(id(ms), pairs(&[["a", "b"][rng.usize(..2)], &ms.to_string()]), StreamLimits::default());
    }
    for _ in 0..300 {
        stream.remove(id(rng.u64(..400)));
        let (after, count, pending) = (rng.u64(..410), rng.usize(..5), id(rng.u64(..400)));
        let read = |stream: &Stream| {
            let all =
                stream.range(id(after + 1), StreamId::MAX).take(count).chain(stream.range(pending, pending));
            Vec::from_iter(all.map(|entry| (entry.id, text(&entry))))
        };
        let excerpt = stream.excerpt(id(after), count, None, &[pending]);
        assert_eq!(read(&excerpt), read(&stream));
        assert!(excerpt.len() < 10, "{}", excerpt.len());
    }
}
