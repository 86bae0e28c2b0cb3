use super::*;
use crate::entry::{Entry, Extras, Payload};
use crate::types::Limits;
use crate::types::json::{Json, PieceWriter, Pieces};
use crate::types::list::{End, List, ListLimits};
use crate::types::set::Set;
use crate::types::stream::{Stream, StreamId, StreamLimits};
use crate::value::{Object, Stored};

fn entry(value: impl Stored) -> Entry {
    Entry::new(b"k", Payload::Object(value.into_object()), Extras::default())
}

fn value<T: Stored>(entry: &mut Entry) -> &mut T {
    entry.object_mut().and_then(T::of_mut).unwrap()
}

/// Compares two values, of which the first may `change` between two slices. Every question is asked twice. Returns the difference, and the
/// bytes of the messages.
fn compare(
    ours: &mut Entry,
    theirs: &mut Entry,
    chunk_bytes: usize,
    mut change: impl FnMut(&mut Entry),
) -> (Option<Difference>, usize) {
    let slice = || Slice::new(100 * chunk_bytes);
    let mut differ = Differ::begin(ours, 7, chunk_bytes).unwrap();
    let mut describer = Describer::begin(Some(theirs), &differ.question().unwrap());
    let mut bytes = 0;
    while !differ.advance(Some(ours), &mut slice()) {
        change(ours);
        let Some(question) = differ.question() else { continue };
        let [lost, reply] = [(); 2].map(|()| {
            while !describer.prepare(Some(theirs), &question, &mut slice()) {}
            describer.reply(&question)
        });
        assert_eq!(lost, reply);
        bytes += postcard::to_vec(&(&question, &reply)).unwrap().len();
        differ.take(reply);
    }
    (differ.finish(Some(ours)).difference, bytes)
}

fn list_of(elements: impl Iterator<Item = String>, limits: ListLimits) -> List {
    let mut list = List::new();
    elements.for_each(|element| list.push(End::Back, [element.as_bytes()], limits));
    list
}

/// Makes the list of `theirs` equal to ours. Returns the bytes of the messages and of the elements that were sent.
fn patch_list(
    ours: &mut Entry,
    mut theirs: Entry,
    chunk_bytes: usize,
    change: impl FnMut(&mut Entry),
) -> Option<usize> {
    let (Some(Difference::List(known)), mut bytes) = compare(ours, &mut theirs, chunk_bytes, change) else {
        return None;
    };
    let (list, mut pieces) = (value::<List>(ours), Vec::new());
    for nth in 0..list.node_count() {
        let (stamp, listpack) = (list.stamp(nth)?, list.listpack(nth)?);
        for piece in known.of_list(stamp, listpack.len()) {
            match piece {
                Piece::Kept(range) => Piece::Kept(range).add_to(&mut pieces),
                Piece::New(range) => {
                    let new = listpack.excerpt(std::iter::once(range));
                    bytes += new.byte_len();
                    pieces.push(Piece::New(new));
                }
            }
        }
    }
    let Some(Object::List(old)) = theirs.into_object() else { unreachable!() };
    let patched = old.patched(pieces, ListLimits::default()).unwrap();
    assert!(patched.iter().eq(list.iter()));
    Some(bytes)
}

fn edit(list: &mut List, kind: u8, rng: &mut fastrand::Rng, limits: ListLimits) {
    let (new, index) = (format!("new-{}", rng.u32(..)), rng.usize(..list.len()));
    match kind {
        0 => _ = list.set(index as i64, new.as_bytes(), limits),
        1 => list.insert_at(index, new.as_bytes(), limits),
        2 => list.remove_at(index),
        3 => {
            list.pop(End::Front, limits, |_| ());
            list.push(End::Back, [new.as_bytes()], limits);
        }
        _ => {
            let last = list.pop(End::Back, limits, |element| element.to_vec()).unwrap();
            list.push(End::Front, [&last[..]], limits);
        }
    }
}

/// One element in 2,000 changes.
#[test]
fn a_list_costs_a_twentieth_whatever_its_elements_and_its_nodes() {
    const LEN: usize = 100_000;
    let limits = ListLimits::default();
    for distinct in [LEN, 100, 3, 1] {
        let elements = || (0..LEN).map(|n| format!("job:{:08}", n % distinct));
        let old = list_of(elements(), ListLimits { max_listpack_size: 100 });
        for kind in 0..5 {
            let (mut list, mut rng) = (list_of(elements(), limits), fastrand::Rng::with_seed(1));
            (0..LEN / 2000).for_each(|_| edit(&mut list, kind, &mut rng, limits));
            let most = list.allocated_bytes() / 20;
            let bytes = patch_list(&mut entry(list), entry(old.clone()), CHUNK_BYTES, |_| {});
            assert!(bytes.is_some_and(|bytes| bytes < most), "{distinct} {kind}: {bytes:?} of {most}");
        }
    }
}

#[test]
fn the_jobs_that_are_done_are_not_described_one_by_one() {
    let jobs = |first| list_of((first..100_000).map(|n| format!("job:{n:08}")), ListLimits::default());
    let bytes = patch_list(&mut entry(jobs(90_000)), entry(jobs(0)), CHUNK_BYTES, |_| {});
    assert!(bytes.is_some_and(|bytes| bytes < 20_000), "{bytes:?}");
}

#[test]
fn both_lists_may_have_changed_and_one_may_go_on() {
    let mut patched = 0;
    for seed in 0..200 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (len, distinct) = (rng.usize(300..2000), [2, 30, 5000][rng.usize(..3)]);
        let [mut ours, theirs] = [(); 2].map(|()| {
            let limits = ListLimits { max_listpack_size: rng.i32(1..30) };
            let mut list = list_of((0..len).map(|n| (n % distinct).to_string()), limits);
            (0..rng.usize(..20)).for_each(|_| edit(&mut list, rng.u8(..5), &mut rng, limits));
            entry(list)
        });
        let limits = ListLimits { max_listpack_size: 8 };
        let change = |entry: &mut Entry| edit(value(entry), rng.u8(..5), &mut rng, limits);
        patched += usize::from(patch_list(&mut ours, theirs, 24, change).is_some());
    }
    assert!(patched > 190, "{patched}");
}

#[test]
fn the_names_of_a_table_include_all_that_differ() {
    let limits = Limits::default().set;
    for (len, changes, chunk_bytes) in
        [(2000, 0, 24), (2000, 50, 24), (200_000, 100, CHUNK_BYTES), (200_000, 12_000, 12)]
    {
        let (mut set, mut rng) = (Set::new(), fastrand::Rng::with_seed(1));
        (0..len).for_each(|n| _ = set.add(format!("member:{n:07}").as_bytes(), limits));
        let mut change = |entry: &mut Entry| {
            let (set, name) = (value::<Set>(entry), format!("member:{:07}", rng.usize(..2 * len)));
            _ = set.remove(name.as_bytes()) || set.add(name.as_bytes(), limits);
        };
        let [mut ours, mut theirs] = [entry(set.clone()), entry(set)];
        (0..changes).for_each(|_| [&mut ours, &mut theirs].into_iter().for_each(&mut change));
        let mut left = changes;
        let meanwhile =
            |entry: &mut Entry| (0..left.min(1)).for_each(|_| (_, left) = (change(entry), left - 1));
        let (difference, bytes) = compare(&mut ours, &mut theirs, chunk_bytes, meanwhile);
        let Some(Difference::Members(journal, names)) = difference else { panic!("{len} {changes}") };
        assert!(bytes + 14 * names.len() < 1000 + 1500 * changes, "{bytes} and {} names", names.len());
        let (ours, theirs) = (value::<Set>(&mut ours), value::<Set>(&mut theirs));
        for name in names.iter().chain(&journal.take()) {
            _ = if ours.contains(&**name) { theirs.add(&**name, limits) } else { theirs.remove(&**name) };
        }
        assert!(ours.len() == theirs.len() && ours.iter().all(|member| theirs.contains(member)));
    }
}

#[test]
fn a_value_is_sent_whole_if_the_other_is_unlike_or_it_is_replaced() {
    let set_of = |members: std::ops::Range<usize>| {
        let mut set = Set::new();
        members.for_each(|n| _ = set.add(format!("m{n}").as_bytes(), Limits::default().set));
        entry(set)
    };
    let list = entry(list_of((0..1000).map(|n| n.to_string()), ListLimits { max_listpack_size: 8 }));
    for mut theirs in [list, set_of(0..10), set_of(500..1500), set_of(0..100_000)] {
        assert!(compare(&mut set_of(0..1000), &mut theirs, 24, |_| {}).0.is_none());
    }
    assert!(
        compare(&mut set_of(0..1000), &mut set_of(0..1000), 24, |own| *own = set_of(0..1000)).0.is_none()
    );
}

#[test]
fn a_document_takes_its_text_from_the_old_one() {
    let text = |changed: &str, first: usize| {
        let item = |n: usize| {
            format!(r#""m{n}":{{"a":[{n},1.5],"s":"{}\n"}}"#, if n % 5000 == 7 { changed } else { "" })
        };
        let members = Vec::from_iter((first..20_000).map(item)).join(",");
        let numbers = Vec::from_iter((first..50_000).map(|n| n.to_string())).join(",");
        let (plain, escaped) = ("plain, ".repeat(9000), r#"\"é"#.repeat(3000));
        format!(
            r#"{{"o":{{{members}}},"s":"{plain}{changed}","e":"{escaped}","a":[[{numbers}],"{changed}"]}}"#
        )
    };
    let parse = |text: &str| Json::parse(text.as_bytes()).unwrap();
    let old = parse(&text("", 0));
    // Without their first items, all blocks end elsewhere.
    for (first, shares) in [(0, true), (3, false)] {
        let new = parse(&text("changed", first));
        let (difference, mut bytes) = compare(&mut entry(new), &mut entry(old.clone()), CHUNK_BYTES, |_| {});
        let Some(Difference::Document { scanned, matches }) = difference else { panic!("no difference") };
        let latest = scanned.root().with_member(parse(r#""later""#).root(), parse("1").root());
        let (mut writer, mut pieces) =
            (PieceWriter::patching(&scanned, matches), Pieces::patching(old.clone()));
        writer.aim_at(&latest);
        while let Some((number, piece)) = writer.next() {
            bytes += piece.len();
            pieces.add(number, &piece).unwrap();
        }
        assert!(bytes < latest.text_len() / 20, "{bytes} of {}", latest.text_len());
        assert_eq!(pieces.parsed_bytes < latest.text_len() / 10, shares, "{}", pieces.parsed_bytes);
        assert!(pieces.finish(writer.root()) == Some(latest));
    }
}

#[test]
fn a_stream_is_patched_even_if_its_nodes_end_elsewhere() {
    let stream_of = |max_entries| {
        let (mut stream, limits) = (Stream::new(), StreamLimits { max_bytes: 0, max_entries });
        (1..=100)
            .for_each(|ms| stream.add(StreamId { ms, seq: 0 }, [(&b"f"[..], &b"v"[..])].into_iter(), limits));
        stream
    };
    let ids =
        |stream: &Stream| Vec::from_iter(stream.range(StreamId::MIN, StreamId::MAX).map(|entry| entry.id));
    let mut new = stream_of(10);
    (1..=10).chain(51..=60).chain([35, 40]).for_each(|ms| assert!(new.remove(StreamId { ms, seq: 0 })));
    for max_entries in [10, 3, 7, 25, 100] {
        let old = stream_of(max_entries);
        let changed = Piece::New(old.node_with(&new.deletions(2).unwrap()));
        let kept = |first, last| Piece::Kept(new.ids_of_nodes(first, last));
        let mut patched = new.hollow();
        patched.set_nodes(old.into_nodes(vec![kept(0, 1), changed, kept(3, 3), kept(4, 7)]));
        assert_eq!((patched.len(), ids(&patched)), (new.len(), ids(&new)), "{max_entries}");
        assert!(ids(&new).into_iter().all(|id| patched.contains(id)), "{max_entries}");
        assert!(max_entries != 10 || (0..8).all(|nth| patched.hash_node(nth, 0) == new.hash_node(nth, 0)));
    }
}

#[test]
fn pieces_that_overlap_or_lie_beyond_a_list_are_refused() {
    let limits = ListLimits { max_listpack_size: 4 };
    let list = list_of((0..10).map(|n| n.to_string()), limits);
    for ranges in [[0..5, 4..10], [0..5, 6..11]] {
        assert!(list.clone().patched(ranges.map(Piece::Kept).into(), limits).is_none());
    }
}
