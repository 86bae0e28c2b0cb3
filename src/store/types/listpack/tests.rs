use super::*;
use proptest::prelude::*;

fn texts(listpack: &Listpack) -> Vec<Vec<u8>> {
    listpack.iter().map(Element::to_vec).collect()
}

fn check(listpack: &Listpack, model: &[Vec<u8>]) {
    assert!(Listpack::validate(listpack.as_bytes()), "{:?}", listpack.as_bytes());
    assert_eq!(texts(listpack), model);
    assert_eq!(listpack.len(), model.len());
    assert_eq!(listpack.is_empty(), model.is_empty());
    let mut backward: Vec<_> = listpack.iter().rev().map(Element::to_vec).collect();
    backward.reverse();
    assert_eq!(backward, model);
    for index in 0..model.len() {
        let negative = index as isize - model.len() as isize;
        for at in [listpack.seek(index as isize), listpack.seek(negative)] {
            assert_eq!(listpack.at(at.unwrap()).to_vec(), model[index]);
        }
    }
    assert!(listpack.seek(model.len() as isize).is_none());
    assert!(listpack.seek(-(model.len() as isize) - 1).is_none());
}

/// Every integer width and string header, at its limits.
fn bounds() -> Vec<Vec<u8>> {
    let mut all: Vec<Vec<u8>> = Vec::new();
    for edge in [0i64, 0x7F, 0xFFF, 0x7FFF, 0x7F_FFFF, 0x7FFF_FFFF] {
        for number in [edge - 1, edge, edge + 1, -edge - 2, -edge - 1, -edge] {
            all.push(number.to_string().into_bytes());
        }
    }
    all.extend([i64::MIN, i64::MIN + 1, i64::MAX].map(|n| n.to_string().into_bytes()));
    for text in ["", "-", "-0", "00", "01", "+1", " 1", "1 ", "9223372036854775808", "-9223372036854775809"] {
        all.push(text.into());
    }
    all.push(b"99999999999999999999".to_vec());
    all.push(b"184467440737095516160".to_vec());
    for len in [1, 63, 64, 125, 126, 127, 4095, 4096, 16_377, 16_378, 16_379, 2_097_145, 2_097_146] {
        all.push(vec![b'x'; len]);
    }
    all
}

#[test]
fn every_width_comes_back() {
    let all = bounds();
    let mut listpack = Listpack::new();
    for text in &all {
        listpack.push_back(text);
        assert_eq!(Element::from(text).text_len(), text.len());
    }
    check(&listpack, &all);
    check(&Listpack::of(&all), &all);
    let mut at_once = Listpack::new();
    at_once.push_back_all(all.iter().map(Element::from));
    assert_eq!(at_once.as_bytes(), listpack.as_bytes());
    for text in &all {
        let before = listpack.byte_len();
        listpack.push_front(text);
        assert_eq!(listpack.byte_len() - before, Element::from(text).packed_len());
        let found = listpack.find(text, HEADER, 0).unwrap();
        assert_eq!(found, HEADER);
        assert_eq!(listpack.at(found).text_len(), text.len());
        listpack.remove(found);
    }
    check(&listpack, &all);
}

/// A search compares encoded bytes, which may also occur inside other entries or as a value.
#[test]
fn search_ignores_bytes_that_look_like_entries() {
    let name = b"name-7";
    let spelled = [&[0x80 | 6][..], name, &[7]].concat();
    let within = [b"before ", &spelled[..], b" behind"].concat();
    for filler in [&b"0123456789"[..], b"12", b"other", &[b'x'; 80]] {
        for real in 0..12 {
            // Alternating names and values; all the decoys precede the real name.
            let mut listpack = Listpack::new();
            for nth in 0..real {
                let value = [name, &within[..], filler][nth % 3];
                listpack.push_back_pair([filler, &within[..]][nth % 2], value);
            }
            assert_eq!(listpack.find(name, HEADER, 1), None);
            let at = listpack.end();
            listpack.push_back_pair(name, filler);
            listpack.push_back_pair(name, name);
            assert_eq!(listpack.find(name, HEADER, 1), Some(at), "{real} pairs with {filler:?}");
            assert_eq!(listpack.pass(HEADER, 2 * real), at);
            let first = listpack.positions_from(HEADER).find(|&at| listpack.at(at).eq_bytes(name));
            assert_eq!(listpack.find(name, HEADER, 0), first);
            let index = listpack.iter().position(|element| element.eq_bytes(name));
            assert_eq!(listpack.locate(name), first.zip(index));
        }
    }
}

/// The bytes that Redis 7.0 writes for RPUSH of the same elements (list-max-listpack-size -5, DUMP).
#[test]
fn the_bytes_are_redis_s() {
    let listpack =
        Listpack::of([&b"a"[..], b"1", b"-1", b"4095", b"-4097", b"8388607", b"-2147483648", b"99999999999"]);
    let expected = b"\x2b\0\0\0\x08\0\x81a\x02\x01\x01\xdf\xff\x02\xcf\xff\x02\xf1\xff\xef\x03\
        \xf2\xff\xff\x7f\x04\xf3\0\0\0\x80\x05\xf4\xff\xe7\x76\x48\x17\0\0\0\x09\xff";
    assert_eq!(listpack.as_bytes(), expected);
}

#[test]
fn text_and_integer_are_equal_by_text() {
    assert_eq!(Element::Int(12), Element::Str(b"12"));
    assert_eq!(Element::Str(b"12"), Element::Int(12));
    assert_ne!(Element::Str(b"012"), Element::Int(12));
    assert_ne!(Element::Str(b"a"), Element::Str(b"b"));
    assert_eq!(Element::Str(b"-5").int(), Some(-5));
    assert_eq!(Element::Str(b"x").int(), None);
}

/// A listpack written by another program may store digits as a string; searches must still find them.
#[test]
fn digits_kept_as_text_are_found() {
    let listpack = Listpack::from_bytes(b"\x0b\0\0\0\x01\0\x8212\x03\xff").unwrap();
    assert_eq!(listpack.find(b"12", HEADER, 0), Some(HEADER));
}

#[test]
fn find_passes_over_values() {
    let listpack = Listpack::of(b"a b c a b".split(|&b| b == b' '));
    let field = listpack.find(b"b", HEADER, 1).unwrap();
    assert_eq!(Some(field), listpack.seek(4));
    assert_eq!(listpack.find(b"b", HEADER, 2), None);
    assert_eq!(listpack.find(b"z", HEADER, 0), None);
    assert_eq!(Listpack::new().find(b"z", HEADER, 0), None);
}

#[test]
fn counts_past_the_header_are_walked() {
    let mut listpack = Listpack::of((0..65_534).map(Element::Int));
    assert_eq!(listpack.len(), 65_534);
    listpack.push_back(1i64);
    assert_eq!(listpack.len(), 65_535);
    listpack.push_front(2i64);
    assert_eq!(listpack.len(), 65_536);
    assert!(Listpack::validate(listpack.as_bytes()));
    assert_eq!(listpack.get(-1), Some(Element::Int(1)));
    assert_eq!(listpack.get(65_536), None);
    assert_eq!(listpack.get(-65_537), None);
    listpack.remove_range(10, 100_000);
    assert_eq!(listpack.len(), 10);
    listpack.remove_range(0, 10);
    assert_eq!(listpack.as_bytes(), Listpack::new().as_bytes());
    let long = Listpack::of((0..40_000).map(Element::Int));
    let mut twice = long.clone();
    twice.append(&long);
    assert_eq!(twice.len(), 80_000);
    assert!(Listpack::validate(twice.as_bytes()));
}

#[test]
fn bad_listpacks_are_refused() {
    let good = Listpack::of([&b"field"[..], b"12345"]);
    assert!(Listpack::from_bytes(good.as_bytes()).is_some());
    for cut in 0..good.byte_len() {
        assert!(!Listpack::validate(&good.as_bytes()[..cut]));
    }
    let bad: [&[u8]; 7] = [
        b"",
        b"\x07\0\0\0\x01\0\xff",
        b"\x08\0\0\0\0\0\xff",
        b"\x08\0\0\0\0\0\xff\xff",
        b"\x0a\0\0\0\x01\0\x81a\x03\xff",
        b"\x0b\0\0\0\x01\0\xf0\xff\xff\xff\xff",
        b"\x0a\0\0\0\x01\0\xf5a\x02\xff",
    ];
    for bytes in bad {
        assert!(!Listpack::validate(bytes), "{bytes:?}");
    }
    let unknown_count = b"\x0a\0\0\0\xff\xff\x81a\x02\xff";
    assert_eq!(Listpack::from_bytes(unknown_count).unwrap().len(), 1);
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        any::<i64>().prop_map(|n| n.to_string().into_bytes()),
        (-5000i64..5000).prop_map(|n| n.to_string().into_bytes()),
        prop::collection::vec(any::<u8>(), 0..8),
        (0usize..200).prop_map(|len| vec![b'v'; len]),
        (4090usize..4100).prop_map(|len| vec![b'w'; len]),
    ]
}

/// A search in a long listpack would miss a text whose length is not in its shortest encoding. A sorted set would then
/// store the member twice, and read it after one of the two is freed.
#[test]
fn overlong_encodings_are_normalised() {
    let long: Vec<u8> = [&[0xE0, 27][..], &[b'v'; 27], &[29]].concat();
    let others: [&[u8]; 8] = [
        &[0xF0, 1, 0, 0, 0, b'x', 6],
        &[0x81, b'5', 2],
        &[0xC0, 5, 2],
        &[0xF1, 5, 0, 3],
        &[0xF2, 5, 0, 0, 4],
        &[0xF3, 5, 0, 0, 0, 5],
        &[0xF4, 5, 0, 0, 0, 0, 0, 0, 0, 9],
        &[0xF4, 0xFE, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 9],
    ];
    let tail = Listpack::of([&[b'a'; 60]; 5]);
    let entries = [&long, &others.concat(), &tail.entries()[HEADER..]].concat();
    let mut bytes = vec![0, 0, 0, 0, 14, 0];
    bytes.extend(entries);
    bytes.push(END);
    let total = bytes.len() as u32;
    bytes[..4].copy_from_slice(&total.to_le_bytes());

    let listpack = Listpack::from_bytes(&bytes).expect("valid");
    assert_eq!(listpack.find(&[b'v'; 27], HEADER, 0), Some(HEADER));
    let mut expected = Listpack::of([&[b'v'; 27][..], b"x", b"5", b"5", b"5", b"5", b"5", b"5", b"-2"]);
    expected.append(&tail);
    assert_eq!(listpack.as_bytes(), expected.as_bytes());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_changes_match_a_vec(
        ops in prop::collection::vec((0u8..11, any::<prop::sample::Index>(), text(), 0usize..4), 1..80)
    ) {
        let (mut listpack, mut model) = (Listpack::new(), Vec::<Vec<u8>>::new());
        for (op, index, text, count) in ops {
            let at = if model.is_empty() { 0 } else { index.index(model.len()) };
            let position = listpack.seek(at as isize);
            match (op, position) {
                (0, _) => { listpack.push_front(&text); model.insert(0, text); }
                (1, Some(position)) => { listpack.insert_before(position, &text); model.insert(at, text); }
                (3, Some(position)) => { listpack.replace(position, &text); model[at] = text; }
                (4, Some(position)) => {
                    let next = listpack.remove(position);
                    model.remove(at);
                    prop_assert_eq!(next, listpack.seek(at as isize));
                }
                (5, Some(_)) => {
                    let expected = count.min(model.len() - at);
                    prop_assert_eq!(listpack.remove_range(at as isize, count), expected);
                    model.drain(at..at + expected);
                }
                (6, Some(position)) => {
                    let tail = listpack.split_off(position);
                    check(&tail, &model[at..]);
                    check(&listpack, &model[..at]);
                    listpack.append(&tail);
                }
                (8, Some(_)) => {
                    let bit = count.min(1) as u8;
                    let before = model.len();
                    model.retain(|own| own.len() as u8 & 1 == bit);
                    prop_assert_eq!(listpack.retain(|e| e.text_len() as u8 & 1 == bit), before - model.len());
                }
                (9, _) => {
                    listpack.push_back_pair(&text, count as i64);
                    model.extend([text, count.to_string().into_bytes()]);
                }
                (7, Some(_)) => {
                    let expected = model.iter().position(|own| *own == text);
                    let found = listpack.find(&text, HEADER, 0);
                    prop_assert_eq!(found, expected.and_then(|nth| listpack.seek(nth as isize)));
                }
                _ => { listpack.push_back(&text); model.push(text); }
            }
        }
        check(&listpack, &model);
        check(&Listpack::from_bytes(listpack.as_bytes()).unwrap(), &model);
    }

    #[test]
    fn valid_listpacks_can_be_walked(
        elements in prop::collection::vec(text(), 0..12),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        tail in prop::collection::vec(any::<u8>(), 0..4),
    ) {
        let mut bytes = Listpack::of(&elements).as_bytes().to_vec();
        for (index, byte) in changes {
            let at = index.index(bytes.len());
            bytes[at] = byte;
        }
        bytes.extend(tail);
        if let Some(mut listpack) = Listpack::from_bytes(&bytes) {
            let forward = texts(&listpack);
            let mut backward: Vec<_> = listpack.iter().rev().map(Element::to_vec).collect();
            backward.reverse();
            prop_assert_eq!(&forward, &backward);
            listpack.push_back(b"more");
            listpack.remove_range(0, 1);
            prop_assert!(Listpack::validate(listpack.as_bytes()));
        }
    }

    #[test]
    fn noise_never_panics(mut bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        Listpack::validate(&bytes);
        let total = bytes.len() as u32;
        if bytes.len() >= Listpack::EMPTY_BYTES {
            bytes[..4].copy_from_slice(&total.to_le_bytes());
            bytes[4..6].copy_from_slice(&[0xFF; 2]);
            *bytes.last_mut().unwrap() = END;
        }
        if let Some(listpack) = Listpack::from_bytes(&bytes) {
            prop_assert_eq!(listpack.iter().count(), listpack.iter().rev().count());
        }
    }
}

#[test]
fn a_spliced_listpack_has_the_bytes_of_a_plain_one() {
    let texts = [70_000, 5, 200_000, 90_000, 1, 80_000].map(|len| vec![b'a' + (len % 26) as u8; len]);
    let source = Listpack::of(texts.iter().map(|text| Element::from(&text[..])));
    let (mut spliced, mut expected, mut at) = (Spliced::new(0), Draft::new(0), HEADER);
    for (nth, text) in texts.iter().enumerate() {
        spliced.take(&source, at..source.end_of(at), 1);
        expected.push(&text[..]);
        at = source.end_of(at);
        if nth % 3 == 0 {
            spliced.push(Element::Int(7));
            expected.push(Element::Int(7));
        }
    }
    let (spliced, expected) = (spliced.finish(), expected.finish());
    assert!(spliced.to_listpack(&source).as_bytes() == expected.as_bytes());
    for (at, byte) in expected.as_bytes().iter().enumerate() {
        assert_eq!(spliced.piece(&source, at)[0], *byte, "at {at}");
    }
}
