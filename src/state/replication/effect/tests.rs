use super::decode::Malformed;
use super::staged::{StagedArgument, StagedEffect};
use super::*;
use crate::state::replication::exported::{Audience, Exported};
use crate::state::replication::staging::Shape;
use crate::state::transaction::PartitionChange;
use crate::store::attachment::Attachment;
use crate::store::entry::{Extras, Payload};
use crate::store::types::list::List;
use crate::store::value::Object;

const ID: TransactionId = TransactionId { node: 7, number: 9 };

/// An effect as its encoder has written it, the bytes that logs and other nodes have for it, and what it must decode to.
struct Sample {
    written: Vec<u8>,
    stored: Vec<u8>,
    is_expected: fn(Effect<'_, '_>) -> bool,
}

fn written(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}

fn sample(
    write: impl FnOnce(&mut Vec<u8>),
    stored: &[u8],
    is_expected: fn(Effect<'_, '_>) -> bool,
) -> Sample {
    Sample { written: written(write), stored: stored.to_vec(), is_expected }
}

const EXTRAS: Extras = Extras { expires_at: Some(4), client_flags: 6, cas: 8 };

fn entry(value: Payload<'_>) -> Entry {
    let mut entry = Entry::new(b"k", value, EXTRAS);
    entry.set_clock(3);
    entry
}

/// The encoding of the string that `put` sets, if that is the key `k` of database 2 with the value `v`.
fn encoding_of(put: Put<'_>) -> Option<&'static str> {
    let entry = put.entry(|| unreachable!("a string has no limits"))?;
    let is_same = put.db == 2 && put.value == b"v" && entry.key() == b"k" && entry.extras() == EXTRAS;
    (is_same && entry.clock() == 3 && !put.is_object()).then(|| entry.encoding())
}

fn change() -> PartitionChange {
    PartitionChange {
        effects: vec![5, 2],
        keys: vec![(3, b"k".to_vec())],
        client: 8,
        ..PartitionChange::default()
    }
}

fn samples_of_keys() -> Vec<Sample> {
    let text = entry(Payload::string(b"v"));
    let mut raw = entry(Payload::Inline(b"v"));
    raw.set_raw();
    let list = entry(Payload::Object(Object::List(List::new())));
    let list_value = written(|out| rdb::append_value(list.value(), false, out));
    vec![
        sample(
            |out| write_amend(out, 2, &raw, b"w", true),
            b"\x1c\x01\x02\x02\x01k\x05\x06\x08\x03\x00\x01w",
            |effect| matches!(effect, Effect::Amend { in_front: true, put } if put.value == b"w"),
        ),
        sample(
            |out| write_command(out, 2, 300, [&b"incr"[..], b"", b"k"].into_iter()),
            b"\x00\x02\xac\x02\x03\x04incr\x00\x01k",
            |effect| {
                let Effect::Command { db: 2, now_ms: 300, args } = effect else { return false };
                args.iter().eq([&b"incr"[..], b"", b"k"]) && args.as_args().iter().eq(args.iter())
            },
        ),
        sample(
            |out| write_put(out, 2, &text),
            b"\x01\x02\x01k\x05\x06\x08\x03\x00\x01v",
            |effect| matches!(effect, Effect::Put(put) if encoding_of(put) == Some("embstr")),
        ),
        sample(
            |out| write_put(out, 2, &raw),
            b"\x02\x02\x01k\x05\x06\x08\x03\x00\x01v",
            |effect| matches!(effect, Effect::Put(put) if encoding_of(put) == Some("raw")),
        ),
        sample(
            |out| write_put(out, 2, &list),
            &[&b"\x03\x02\x01k\x05\x06\x08\x03\x00"[..], &[list_value.len() as u8], &list_value].concat(),
            |effect| matches!(effect, Effect::Put(put @ Put { db: 2, key: b"k", .. }) if put.is_object()),
        ),
        sample(
            |out| write_remove(out, 2, b"k"),
            b"\x04\x02\x01k",
            |effect| matches!(effect, Effect::Remove { db: 2, key: b"k" }),
        ),
        sample(|out| write_clear(out, 2), b"\x05\x02", |effect| matches!(effect, Effect::Clear { db: 2 })),
        sample(
            |out| write_swap(out, 1, 2),
            b"\x06\x01\x02",
            |effect| matches!(effect, Effect::Swap { a: 1, b: 2 }),
        ),
        sample(
            |out| write_expire_fields(out, 2, b"k", 5, 6),
            b"\x0b\x02\x01k\x05\x06",
            |effect| matches!(effect, Effect::ExpireFields { db: 2, key: b"k", now_ms: 5, count: 6 }),
        ),
        sample(
            |out| write_attach(out, 2, &text),
            b"\x0d\x02\x01k\x08\x01\x00",
            |effect| matches!(effect, Effect::Attach(Attach { db: 2, key: b"k", cas: 8, attachment }) if attachment == Attachment::NONE),
        ),
        sample(
            |out| write_lifetime(out, 2, b"k", 5),
            b"\x14\x02\x01k\x05",
            |effect| matches!(effect, Effect::Lifetime { db: 2, key: b"k", until_ms: 5 }),
        ),
        sample(
            |out| write_keep_stale(out, 2, b"k", 5),
            b"\x15\x02\x01k\x05",
            |effect| matches!(effect, Effect::KeepStale { db: 2, key: b"k", until_ms: 5 }),
        ),
        sample(
            |out| write_remains(out, 2, &text),
            b"\x16\x01\x02\x01k\x05\x06\x08\x03\x00\x01v",
            |effect| matches!(effect, Effect::Remains(put) if encoding_of(put) == Some("embstr")),
        ),
        sample(
            |out| write_drop_remains(out, 2, b"k"),
            b"\x17\x02\x01k\x00",
            |effect| matches!(effect, Effect::DropRemains { db: 2, key: b"k" }),
        ),
        sample(
            |out| write_upstream(out, 2, UpstreamRecord { is_pending: true, tag: 0, name: b"k" }),
            b"\x19\x02\x00\x01k",
            |effect| {
                matches!(
                    effect,
                    Effect::Upstream {
                        db: 2,
                        record: UpstreamRecord { is_pending: true, tag: 0, name: b"k" }
                    }
                )
            },
        ),
        sample(
            |out| write_upstream(out, 2, UpstreamRecord { is_pending: false, tag: 1, name: b"" }),
            b"\x1a\x02\x01\x00",
            |effect| {
                matches!(
                    effect,
                    Effect::Upstream {
                        db: 2,
                        record: UpstreamRecord { is_pending: false, tag: 1, name: b"" }
                    }
                )
            },
        ),
    ]
}

fn samples_of_partitions() -> Vec<Sample> {
    let encoded = postcard::to_vec(&change()).unwrap();
    vec![
        sample(
            |out| {
                let PartitionChange { effects, keys, client, events, .. } = change();
                let keys = Vec::from_iter(keys.iter().map(|(db, key)| (*db, &key[..])));
                write_prepare(out, ID, 200, &StoredChange::new(effects, &keys, client, &events))
            },
            &[&b"\x07\x07\x09\xc8"[..], &[encoded.len() as u8], &encoded].concat(),
            |effect| {
                let Effect::Prepare { id: ID, decider: 200, change: stored } = effect else { return false };
                stored.to_stored().and_then(StoredChange::decode) == Some(change())
                    && stored.effects() == Some(&[5, 2][..])
            },
        ),
        sample(
            |out| write_finish(out, ID, true),
            b"\x08\x07\x09\x01",
            |effect| matches!(effect, Effect::Finish { id: ID, commit: true }),
        ),
        sample(
            |out| write_decide(out, ID, &[1, 200]),
            b"\x09\x07\x09\x02\x01\xc8",
            |effect| matches!(effect, Effect::Decide { id: ID, prepared: [1, 200] }),
        ),
        sample(
            |out| write_forget(out, ID),
            b"\x0a\x07\x09",
            |effect| matches!(effect, Effect::Forget { id: ID }),
        ),
        sample(
            |out| write_complete(out, 258, Some(b"+")),
            b"\x0c\x02\x01\0\0\0\0\0\0\x01\x01+",
            |effect| matches!(effect, Effect::Complete { request: 258, answer: Some(b"+") }),
        ),
        sample(
            |out| write_complete(out, 258, None),
            b"\x0c\x02\x01\0\0\0\0\0\0\x00\x00",
            |effect| matches!(effect, Effect::Complete { request: 258, answer: None }),
        ),
        sample(
            |out| write_quoting(out, 258, &[4_u8, 5]),
            b"\x1b\x82\x02\x02\x04\x05",
            |effect| matches!(effect, Effect::Quoting { request: 258, answer: [4, 5] }),
        ),
        sample(
            |out| write_partners(out, &[1, 200]),
            b"\x0e\x02\x01\xc8\x01",
            |effect| matches!(effect, Effect::Partners(partners) if partners.iter().eq([1, 200])),
        ),
        sample(
            |out| write_notices(out, &[4_u8, 5]),
            b"\x13\x02\x04\x05",
            |effect| matches!(effect, Effect::Notices([4, 5])),
        ),
        // `state/transaction/tests/formats.rs` fixes the bytes within these two.
        sample(
            |out| write_vote(out, ID, &[4_u8, 5]),
            b"\x11\x07\x09\x02\x04\x05",
            |effect| matches!(effect, Effect::Vote { id: ID, terms: [4, 5] }),
        ),
        sample(
            |out| write_commit(out, ID, PartitionSet::from_iter([1, 2]), &Record::default()),
            &[&b"\x12\x07\x09\x20\x06"[..], &[0; 31], &[4, 0, 0, 0, 0]].concat(),
            |effect| matches!(effect, Effect::Commit { id: ID, partitions, rest: [0, 0, 0, 0] } if partitions.iter().eq([1, 2])),
        ),
        sample(|out| write_filed(out, 5), b"\x0f\x05", |effect| matches!(effect, Effect::Filed { stamp: 5 })),
        sample(
            |out| Exported::Next(Audience::All).write(out),
            b"\x10\x00\x01",
            |effect| matches!(effect, Effect::Exported(Exported::Next(Audience::All))),
        ),
        sample(
            |out| write_move(out, true),
            b"\x18\x01",
            |effect| matches!(effect, Effect::Move { begins: true }),
        ),
    ]
}

fn samples_of_staging() -> Vec<Sample> {
    const ARGS: [StagedArgument; 2] = [StagedArgument::Inline(b"a"), StagedArgument::Staged(9)];
    let text = entry(Payload::string(b"v"));
    let put_len = written(|out| write_put(out, 2, &text.with_value(Payload::Int(0)))).len();
    let adopt = written(|out| staged::write_adopt(out, 9, 2, &text, b"l"));
    vec![
        sample(staged::mark_as_referring, b"\x20", |effect| {
            matches!(effect, Effect::Staged(StagedEffect::Refers))
        }),
        sample(
            |out| staged::write_command(out, 2, 5, ARGS.into_iter()),
            b"\x21\x02\x05\x02\x00\x01a\x09",
            |effect| matches!(effect, Effect::Staged(StagedEffect::Command { db: 2, now_ms: 5, args }) if args.iter().eq(ARGS)),
        ),
        sample(
            |out| staged::write_text(out, 9, 5, 4, b"t"),
            b"\x22\x09\x05\x04\x01t",
            |effect| {
                matches!(
                    effect,
                    Effect::Staged(StagedEffect::Text { staged: 9, len: 5, offset: 4, text: b"t" })
                )
            },
        ),
        sample(
            |out| staged::write_begin(out, 9, Shape::List),
            b"\x23\x09\x03",
            |effect| matches!(effect, Effect::Staged(StagedEffect::Begin { staged: 9, shape: Shape::List })),
        ),
        sample(
            |out| staged::write_members_head(out, 9, 5),
            b"\x24\x09\x05",
            |effect| matches!(effect, Effect::Staged(StagedEffect::Members { staged: 9, count: 5, .. })),
        ),
        sample(
            |out| staged::write_node_head(out, 9, 5),
            b"\x25\x09\x05",
            |effect| matches!(effect, Effect::Staged(StagedEffect::Node { staged: 9, stamp: 5, .. })),
        ),
        sample(
            |out| out.extend(&adopt[put_len..]),
            b"\x26\x09\x02\x01k\x01l",
            |effect| {
                matches!(
                    effect,
                    Effect::Staged(StagedEffect::Adopt(staged::Adopt {
                        staged: 9,
                        db: 2,
                        key: b"k",
                        layout: b"l"
                    }))
                )
            },
        ),
        sample(
            |out| staged::write_patch(out, 9, 2, b"k"),
            b"\x28\x09\x02\x01k",
            |effect| matches!(effect, Effect::Staged(StagedEffect::Patch { staged: 9, db: 2, key: b"k" })),
        ),
        sample(
            |out| staged::write_patch_group(out, 9, 5, b"g"),
            b"\x29\x09\x05\x01g",
            |effect| {
                matches!(
                    effect,
                    Effect::Staged(StagedEffect::PatchGroup { staged: 9, stream: 5, group: b"g" })
                )
            },
        ),
        sample(
            |out| staged::write_expect(out, 9, 2, 5),
            b"\x2a\x09\x02\x05",
            |effect| matches!(effect, Effect::Staged(StagedEffect::Expect { staged: 9, db: 2, bytes: 5 })),
        ),
        sample(
            |out| staged::write_release(out, 9),
            b"\x27\x09",
            |effect| matches!(effect, Effect::Staged(StagedEffect::Release { staged: 9 })),
        ),
    ]
}

fn samples() -> impl Iterator<Item = Sample> {
    [samples_of_keys(), samples_of_partitions(), samples_of_staging()].into_iter().flatten()
}

fn is_malformed(mut effects: Effects<'_>) -> bool {
    matches!(effects.next(), Some(Err(Malformed)))
}

#[test]
fn each_kind_keeps_its_bytes() {
    for sample in samples() {
        assert_eq!(sample.written, sample.stored);
    }
}

#[test]
fn each_kind_is_read_as_it_was_written() {
    let bytes: Vec<u8> = samples().flat_map(|sample| sample.written.repeat(2)).collect();
    let mut effects = Effects::within(&bytes, 3);
    for sample in samples() {
        for _ in 0..2 {
            assert!((sample.is_expected)(effects.next().unwrap().unwrap()), "{:?}", sample.stored);
        }
    }
    assert!(effects.next().is_none());
}

#[test]
fn every_truncation_is_an_error() {
    for Sample { stored, .. } in samples() {
        for len in 1..stored.len() {
            assert!(is_malformed(Effects::new(&stored[..len])), "{len} bytes of {stored:?}");
        }
    }
}

/// It also fails if a new kind has no sample.
#[test]
fn other_kinds_are_errors() {
    let known: Vec<u8> = samples().map(|sample| sample.stored[0]).collect();
    for kind in (0..=u8::MAX).filter(|kind| !known.contains(kind)) {
        let mut bytes = [0; 64];
        bytes[0] = kind;
        assert!(is_malformed(Effects::new(&bytes)), "kind {kind}");
    }
}

#[test]
fn a_database_that_the_node_lacks_is_an_error() {
    let staged =
        samples_of_staging().into_iter().filter(|sample| [33, staged::ADOPT].contains(&sample.stored[0]));
    for Sample { stored, .. } in samples_of_keys().into_iter().chain(staged) {
        assert!(is_malformed(Effects::within(&stored, 2)), "{stored:?}");
        assert!(!is_malformed(Effects::new(&stored)), "{stored:?}");
    }
}

#[test]
fn fields_that_are_out_of_range_are_errors() {
    let partner_256 = b"\x0e\x01\x80\x02";
    let unknown_shape = b"\x23\x09\x63";
    let endless_arguments = b"\x00\x00\x00\xff\xff\xff\xff\xff\xff\xff\xff\x7f";
    for bytes in [&partner_256[..], unknown_shape, endless_arguments] {
        assert!(is_malformed(Effects::new(bytes)), "{bytes:?}");
    }
}

#[test]
fn decoding_goes_on_after_a_body_that_the_caller_has_read() {
    let buffer = written(|out| {
        staged::write_node_head(out, 9, 5);
        bytes(out, b"node");
        write_clear(out, 2);
    });
    let mut effects = Effects::new(&buffer);
    let Some(Ok(Effect::Staged(StagedEffect::Node { body, .. }))) = effects.next() else { panic!("no node") };
    assert_eq!(body.bytes(), Some(&b"node"[..]));
    assert!(matches!(effects.next(), Some(Ok(Effect::Clear { db: 2 }))));
}

#[test]
fn the_first_key_is_found_in_effects_that_have_one() {
    let written = |write: &dyn Fn(&mut Vec<u8>)| {
        let mut out = Vec::new();
        write(&mut out);
        write_remove(&mut out, 0, b"later");
        first_key(&out).map(|(db, key)| (db, key.to_vec()))
    };
    let entry = Entry::new(b"key", Payload::string(b"value"), Extras::default());
    let key = Some((300, b"key".to_vec()));
    assert_eq!(written(&|out| write_command(out, 300, 1 << 40, [&b"incr"[..], b"key"].into_iter())), key);
    assert_eq!(written(&|out| write_put(out, 300, &entry)), key);
    assert_eq!(written(&|out| write_remove(out, 300, b"key")), key);
    assert_eq!(written(&|out| write_command(out, 300, 0, [&b"ping"[..]].into_iter())), None);
    assert_eq!(written(&|out| write_clear(out, 300)), None);
}
