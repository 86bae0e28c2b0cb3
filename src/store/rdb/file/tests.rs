use super::check::{read_keys, summary, write_keys};
use super::*;
use crate::attachment::{Attachment, Lock, OwnedTags};
use crate::entry::{Entry, Extras, Mark, Payload, ValueRef};
use crate::rdb::{self, kind};
use crate::table::Keyed;
use crate::types::Limits;
use crate::types::hash::Hash;
use crate::types::json::Json;
use crate::types::list::{End, List};
use crate::types::listpack::Listpack;
use crate::types::set::Set;
use crate::types::stream::{Group, Producers, Stream, StreamId};
use crate::types::zset::{AddOptions, ZSet};
use crate::value::Object;

const STYLE: Style = Style { version: Version::REDIS_FIELDS, compress: true };

/// A file of `items` without a checksum.
fn file(header: &str, items: &[u8]) -> Vec<u8> {
    [header.as_bytes(), items, b"\xff\0\0\0\0\0\0\0\0"].concat()
}

fn error_of(file: &[u8]) -> String {
    read_keys(file).err().expect("the file is bad").to_string()
}

fn stream_with_all_features() -> Stream {
    let (mut stream, id) = (Stream::new(), |ms| StreamId { ms, seq: 0 });
    let mut group = Group::new(id(2), Some(2));
    group.consumer(b"released", 2000).0.active_ms = 1000;
    group.deliver(id(1), b"released", 1000, 3);
    group.release(id(2), 1);
    stream.last_id = id(2);
    stream.groups_mut().insert(b"group"[..].into(), group);
    let mut producers = Producers::default();
    producers.remember(b"producer", b"message", id(2));
    stream.producers = Some(Box::new(producers));
    stream
}

/// Keys of all types, whose collections have `len` elements.
fn keys_of_all_types(len: usize) -> Vec<Key> {
    let limits = Limits::default();
    let (mut list, mut set, mut ints) = (List::new(), Set::default(), Set::default());
    let (mut hash, mut zset) = (Hash::new(), ZSet::new());
    for n in 0..len {
        let name = format!("member {n}").into_bytes();
        list.push(End::Back, [&*name], limits.list);
        set.add(&*name, limits.set);
        ints.add(n.to_string().as_bytes(), limits.set);
        hash.set(&name, n.to_string().as_bytes(), limits.hash);
        zset.add(&name, n as f64 / 4.0, AddOptions::default(), limits.zset);
    }
    let mut expiring = hash.clone();
    expiring.set_expiry(b"member 0", Some(5000));
    expiring.set_expiry(b"member 1", Some(4000));
    let long = b"again and ".repeat(len);
    let payloads = [
        Payload::Int(-70_000),
        Payload::text(&long),
        Payload::text(b"12"),
        Payload::Object(Object::List(list)),
        Payload::Object(Object::Set(set)),
        Payload::Object(Object::Set(ints)),
        Payload::Object(Object::Hash(hash)),
        Payload::Object(Object::Hash(expiring)),
        Payload::Object(Object::ZSet(zset)),
        Payload::Object(Object::Stream(Box::new(stream_with_all_features()))),
        Payload::Object(Object::Bloom(Box::default())),
        Payload::Object(Object::Json(Json::parse(br#"{"a":[1,2.5,"x"]}"#).unwrap())),
    ];
    let key = |(n, payload): (usize, Payload<'_>)| {
        let extras = Extras {
            expires_at: (n % 3 == 0).then_some(7000),
            client_flags: n as u32 % 2,
            cas: n as u64 / 8,
        };
        let mut entry = Entry::new(format!("key {n}").as_bytes(), payload, extras);
        entry.mark(Mark::Stale, n == 1);
        if n == 2 {
            entry.set_raw();
        }
        let tags = OwnedTags::new([&b"shop"[..], b"\xff"].into_iter().take(n % 3)).unwrap();
        let lock = Lock { handle: 7, since_ms: 1, until_ms: 9000, node: 2, client: 3, is_placeholder: false };
        entry.set_attachment(Attachment { lock: (n % 4 == 1).then_some(lock), tags: tags.as_tags() });
        let access = Access { idle_s: (n % 2 == 1).then_some(99), frequency: (n % 3 == 2).then_some(7) };
        Key { displaced: None, db: n % 2 * 9, entry, access, offset: 0 }
    };
    payloads.into_iter().enumerate().map(key).collect()
}

#[test]
fn keys_of_all_types_and_sizes_come_back() {
    for len in [3, 128, 20_000] {
        let keys = keys_of_all_types(len);
        for version in [Version::REDIS_FIELDS, Version::VALKEY_FIELDS] {
            let read = read_keys(&*write_keys(&keys, Style { version, compress: len < 200 })).unwrap();
            assert_eq!(summary(&read), summary(&keys));
            assert_eq!(read[2].entry.encoding(), "raw");
            assert_eq!(rdb::dump(read[9].entry.value()), rdb::dump(keys[9].entry.value()));
        }
    }
}

#[test]
fn others_find_an_entry_that_was_given_back_pending_for_a_further_consumer() {
    let mut bytes = write_keys(&keys_of_all_types(3)[9..], STYLE);
    let at = memchr::memmem::find(&bytes, KEY_FIELD).unwrap();
    bytes[at] = b'S';
    let keys = read_keys(&*file("REDIS0010", &bytes[9..bytes.len() - 9])).unwrap();
    let ValueRef::Object(Object::Stream(stream)) = keys[0].entry.value() else { panic!("it is a stream") };
    let pending = stream.groups()[&b"group"[..]].pending().values();
    let consumers: Vec<_> = pending.map(|pending| pending.consumer.as_deref().unwrap()).collect();
    assert_eq!(consumers, [&b"released"[..], b"released_"]);
}

#[test]
fn the_end_of_a_dumped_value_is_found() {
    let keys = keys_of_all_types(3);
    let mut items = Vec::new();
    for key in keys.iter().filter(|key| key.entry.field_expiry().is_none()) {
        let mut value = Vec::new();
        rdb::append_value(key.entry.value(), true, &mut value);
        items.extend([&value[..1], b"\x01k", &value[1..]].concat());
    }
    assert!(items.contains(&kind::STREAM_5) && items.contains(&kind::SET_PACK));
    assert_eq!(read_keys(&*file("REDIS0014", &items)).unwrap().len(), keys.len() - 1);
}

#[test]
fn what_follows_a_file_stays_in_the_stream() {
    let new = [&*write_keys(&keys_of_all_types(3), STYLE), b"rest"].concat();
    for mut stream in [&*new, b"REDIS0004\x00\x01k\x01v\xffrest"] {
        assert!(!read_keys(&mut stream).unwrap().is_empty());
        assert_eq!(stream, b"rest");
    }
}

#[test]
fn items_come_in_the_order_of_the_file() {
    let items = b"\xfa\x01a\xc0\x07\xf5\x04code\xf6\x03lib\x03LUA\x01\x01d\x04body\
        \xfe\x02\xfb\x01\x00\xf4\x05\x01\x00\xfd\x10\0\0\0\x00\x01k\x01v\
        \xf7\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x02\x02\x00\
        \xf7\x81\x6e\x5a\x28\x99\xf9\x6d\xac\x01\x02\x02\x05\x01s\x04\0\0\0\0\0\0\0\0\x00\
        \x02\x01e\x00\x16\x01h\x01\x41\x00\x01f\x01v";
    let (bytes, mut seen) = (file("REDIS0012", items), Vec::new());
    let mut reader = FileReader::open(&*bytes).unwrap();
    while let Some(item) = reader.next().unwrap() {
        match item {
            Item::Aux { name, value } => {
                seen.push(format!("{}={}", name.escape_ascii(), value.escape_ascii()))
            }
            Item::Library(source) => seen.push(source.escape_ascii().to_string()),
            Item::Indexes(_) => panic!("there are no indexes"),
            Item::ModuleData(name) => seen.push(name),
            Item::Skipped(unknown) => panic!("{unknown}"),
            Item::Decoded(_) => unreachable!("this reader decodes nothing"),
            Item::Keys(batch) => {
                seen.extend(batch.decode(&Limits::default()).map(Result::unwrap).map(|key| {
                    format!("{} {} {:?}", key.db, key.entry.key().escape_ascii(), key.entry.next_expiry())
                }))
            }
        }
    }
    assert_eq!(
        seen,
        ["a=7", "code", "#!LUA name=lib\\nbody", "2 k Some(16000)", "bloomfltr", "2 h Some(256)"]
    );
    assert_eq!(reader.offset(), bytes.len() as u64);
    assert!(read_keys(&*file("VALKEY080", b"\xf3\x03job\x01\x00\x05")).unwrap().is_empty());
}

#[test]
fn template_hashes_become_ordinary_ones_also_in_parcels() {
    let values = Listpack::of([&b"7"[..], b"30", b"Ann"]);
    let small = [b"\x1e\x01a", &[values.byte_len() as u8][..], values.as_bytes()].concat();
    let templated =
        [&b"\xf2\x07\x02\x03age\x04name"[..], &small, b"\x00\x01s\x01v\x20\x01b\x07\xc0\x28\x03Bob"].concat();
    let plain =
        b"\x04\x01a\x02\x03age\x0230\x04name\x03Ann\x00\x01s\x01v\x04\x01b\x02\x03age\x0240\x04name\x03Bob";
    let expected = summary(&read_keys(&*file("REDIS0010", plain)).unwrap());
    for header in ["REDIS0015", "REDIS0123"] {
        let file = file(header, &templated);
        check(&file);
        assert_eq!(summary(&read_keys(&*file).unwrap()), expected);
        let Ok(Some(Item::Keys(batch))) = FileReader::open(&*file).unwrap().next() else { panic!("no keys") };
        let opened = batch.undecoded().map(|(db, encoded)| {
            let mut parcel = Vec::new();
            Parcel::Key(encoded).write(&mut parcel);
            let opened = Parcel::open(&parcel, &Limits::default(), &rdb::Room::unlimited());
            let Ok(Contents::Key(entry, access)) = opened else { panic!("no key") };
            Key { db, entry, access, displaced: None, offset: 0 }
        });
        assert_eq!(summary(&Vec::from_iter(opened)), expected);
    }
}

#[test]
fn long_names_of_a_template_make_batches_short() {
    let mut items = [&b"\xf2\x00\x01\x80"[..], &100_000u32.to_be_bytes(), &[b'n'; 100_000]].concat();
    (0..100).for_each(|key| items.extend([kind::TEMPLATE_BY_ID, 1, key, 0, 1, b'v']));
    let file = file("REDIS0015", &items);
    let (mut reader, mut keys) = (FileReader::open(&*file).unwrap(), 0);
    while let Some(Item::Keys(batch)) = reader.next().unwrap() {
        assert!(batch.frames.len() <= 3);
        keys += batch.frames.len();
    }
    assert_eq!(keys, 100);
}

#[test]
fn errors_name_the_offset_and_the_cause() {
    for (header, items, expected) in [
        (
            "REDIS0012",
            &b"\x16\x01h\x01\x81\xff\xff\xff\xff\xff\xff\xff\xff\x01f\x01v"[..],
            "at offset 9: the file is corrupt: the value of key \"h\"",
        ),
        ("SQLite fo", b"", "at offset 0: not an RDB file"),
        (
            "REDIS0016",
            b"\x21\x01k",
            "at offset 9: unsupported data: the file is of Redis's RDB version 16, and key \"k\" has the unknown type 33",
        ),
        (
            "REDIS0016",
            b"\xf1\x00\x01k\x01v",
            "at offset 9: unsupported data: the file is of Redis's RDB version 16, and it has the unknown opcode 241",
        ),
        (
            "VALKEY081",
            b"\x17\x01k\x01v",
            "at offset 9: unsupported data: the file is of Valkey's RDB version 81, and key \"k\" has the unknown type 23",
        ),
        (
            "REDIS0014",
            b"\xf2\x00\x01\x01f",
            "at offset 9: the file is corrupt: it has the unknown opcode 242",
        ),
        ("REDIS0015", b"\x1c\x01k", "at offset 9: unsupported data: key \"k\" is an array"),
        (
            "REDIS0015",
            b"\x20\x01k\x05\x01v",
            "at offset 9: the file is corrupt: the hash \"k\" has no valid template",
        ),
        (
            "REDIS0015",
            b"\xf2\x00\x01\x01f\xf2\x00\x01\x01g",
            "at offset 19: the file is corrupt: two templates",
        ),
        (
            "REDIS0015",
            b"\xf2\x00\x02\x01f\x01f\x20\x01k\x00\x01v\x01w",
            "at offset 16: the file is corrupt: the value of key \"k\"",
        ),
        (
            "REDIS0009",
            b"\x07\x01k\x81\x45\xe2\x52\x38\xdf\x91\x2c\x05",
            "at offset 9: key \"k\" has a value of the module type ReJSON-RL, in an encoding that Shoal lacks",
        ),
        (
            "REDIS0009",
            b"\x07\x01k\x81\x6e\x5a\x28\x99\xf9\x6d\xac\x01",
            "at offset 9: key \"k\" has a value of the module type bloomfltr, which Shoal lacks",
        ),
        (
            "REDIS0009",
            b"\x07\x01k\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x059e308\0",
            "at offset 9: the file is corrupt: the value of key \"k\" (type 7) is invalid JSON: number out of range",
        ),
        ("REDIS0014", b"\x1c\x01k", "at offset 9: unsupported data: key \"k\" is an array"),
        ("VALKEY080", b"\x18\x01k", "at offset 9: the file is corrupt: key \"k\" has the unknown type 24"),
        (
            "REDIS0009",
            b"\xfe\x00\x02\x01k\x02\x01a\x01a",
            "at offset 11: the file is corrupt: the value of key \"k\"",
        ),
        (
            "REDIS0009",
            b"\x00\x01k\x81\x7f\xff\xff\xff\xff\xff\xff\xff",
            "at offset 30: unexpected end of file",
        ),
        (
            "REDIS0010",
            b"\xfa\x09shoal-key\x01\x02\x00\x01k\x01v",
            "at offset 22: unsupported data: the shoal-key field",
        ),
    ] {
        let error = error_of(&file(header, items));
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn every_cut_and_every_changed_byte_is_noticed() {
    let good = write_keys(&keys_of_all_types(3), STYLE);
    for at in 0..good.len() {
        assert!(error_of(&good[..at]).starts_with(&format!("at offset {at}: unexpected end")));
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        assert!(read_keys(&*bad).is_err(), "{at}");
    }
}

#[test]
fn mutated_files_are_refused_or_sound() {
    let mut random = fastrand::Rng::with_seed(0x5eed);
    let keys = keys_of_all_types(4);
    for _ in 0..5000 {
        let version = if random.bool() { Version::REDIS_FIELDS } else { Version::VALKEY_FIELDS };
        let nth = random.usize(..keys.len());
        let mut data = write_keys(&keys[nth..=nth], Style { version, compress: random.bool() });
        let end = data.len() - 8;
        data[end..].fill(0);
        for _ in 0..random.usize(1..4) {
            let at = random.usize(9..data.len());
            match random.u8(..4) {
                0 => data[at] = random.u8(..),
                1 => data[at] = random.u8(..30),
                2 => data.insert(at, random.u8(240..)),
                _ => drop(data.remove(at)),
            }
        }
        check(&data);
    }
}
