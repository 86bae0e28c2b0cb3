//! What must hold for any bytes that are read as a document or a filter. The fuzz target and a property test both check it.

use super::{BLOOM, JSON};
use crate::entry::ValueRef;
use crate::rdb::{self, Leniency, Reader, Value};
use crate::types::Limits;
use crate::types::bloom::{Bloom, Header};
use crate::value::{Object, Stored};

/// Larger filters would only slow the search down.
const MAX_BYTES: usize = 1 << 20;

/// Reads `data` as the header of BF.LOADCHUNK, and as the fields of each version of both types. Returns how often that worked.
///
/// # Panics
/// If a value does not come back from its dump, or a filter forgets an item.
pub fn check(data: &[u8]) -> usize {
    let header = Header::decode(data).inspect(|header| assert_eq!(header.encode(), data));
    let of_header = header.filter(|header| !header.is_valid() || header.weight() <= MAX_BYTES);
    let ids = (1..=4).flat_map(|version| [JSON | version, BLOOM | version]);
    let read = |id: u64| super::read(&mut Reader::new(&[&[0x81], &id.to_be_bytes()[..], data].concat()));
    let filter = of_header.as_ref().and_then(Bloom::new).map(Bloom::into_object);
    let objects: Vec<Object> = ids.filter_map(read).chain(filter).collect();
    objects.iter().cloned().for_each(exercise);
    objects.len()
}

fn exercise(mut object: Object) {
    if let Object::Bloom(filter) = &mut object {
        for item in (0..20).map(|n| [n]) {
            assert_eq!(filter.add(&item, |_, more| more <= MAX_BYTES).is_ok(), filter.contains(&item));
        }
    }
    let dump = rdb::dump(ValueRef::Object(&object));
    let Ok(Value::Object(again)) = rdb::restore(&dump, &Limits::default(), Leniency::default()) else {
        panic!("its own dump is refused");
    };
    assert!(rdb::dump(ValueRef::Object(&again)) == dump);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_values_are_refused_or_work() {
        let mut filter = Bloom::new(&Header::new(3, 0.01, 2, false)).unwrap();
        (0..8).for_each(|n| _ = filter.add(&[n, n], |_, _| true));
        let (header, dump) = (filter.header().encode(), rdb::dump(ValueRef::Object(&filter.into_object())));
        let (text, cbor) = (b"\x05\x0d{\"a\":[1,2.5]}\0", b"\x05\x0a\xa1\x61a\xd8\x4d\x44\x01\0\x02\0\0");
        let (of_version_2, with_strings) = (b"\x05\x02[]\x02\0\0", b"\x05\x02[]\x02\x01\x05\x01a\x05\x01b\0");
        let mut rng = fastrand::Rng::with_seed(1);
        for intact in [&header, &dump[10..dump.len() - 10], text, cbor, of_version_2, with_strings] {
            assert_eq!(check(intact), 1, "{}", intact.escape_ascii());
            (0..intact.len()).for_each(|len| assert_eq!(check(&intact[..len]), 0));
            for _ in 0..if cfg!(miri) { 5 } else { 2000 } {
                let mut bytes = intact.to_vec();
                for _ in 0..rng.usize(1..4) {
                    bytes[rng.usize(..intact.len())] = [0, 1, 0x7f, 0xff, rng.u8(..)][rng.usize(..5)];
                }
                check(&bytes);
            }
        }
    }
}
