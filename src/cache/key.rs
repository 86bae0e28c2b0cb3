//! The types of the keys of a [`Cache<K, V>`](crate::Cache).

use std::borrow::{Borrow, Cow};

/// A type of keys: `String`, `Vec<u8>`, an array of bytes, an integer, which is stored in decimal, a tuple of up to four keys,
/// a `uuid::Uuid` with the feature `uuid`, or one of your own.
pub trait Key: Sized {
    /// What methods take, such as `str` for `String`.
    type Borrowed: ?Sized;

    /// The key as other clients see it. Different keys must have different bytes.
    fn to_bytes(key: &Self::Borrowed) -> Cow<'_, [u8]>;

    /// The key with these `bytes`; `None` if there is none, as another client has written them.
    fn from_bytes(bytes: &[u8]) -> Option<Self>;
}

impl Key for String {
    type Borrowed = str;

    fn to_bytes(key: &str) -> Cow<'_, [u8]> {
        key.as_bytes().into()
    }

    fn from_bytes(bytes: &[u8]) -> Option<String> {
        str::from_utf8(bytes).ok().map(String::from)
    }
}

impl Key for Vec<u8> {
    type Borrowed = [u8];

    fn to_bytes(key: &[u8]) -> Cow<'_, [u8]> {
        key.into()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Vec<u8>> {
        Some(bytes.into())
    }
}

impl<const N: usize> Key for [u8; N] {
    type Borrowed = [u8; N];

    fn to_bytes(key: &[u8; N]) -> Cow<'_, [u8]> {
        key.into()
    }

    fn from_bytes(bytes: &[u8]) -> Option<[u8; N]> {
        bytes.try_into().ok()
    }
}

macro_rules! decimal_keys {
    ($($integer:ty)*) => {$(
        impl Key for $integer {
            type Borrowed = $integer;

            fn to_bytes(key: &$integer) -> Cow<'_, [u8]> {
                key.to_string().into_bytes().into()
            }

            fn from_bytes(bytes: &[u8]) -> Option<$integer> {
                // `007` is another key than `7`.
                str::from_utf8(bytes).ok()?.parse().ok().filter(|key| Self::to_bytes(key) == bytes)
            }
        }
    )*};
}

decimal_keys!(u8 u16 u32 u64 u128 usize i8 i16 i32 i64 i128 isize);

/// It is stored as its usual text, with hyphens.
#[cfg(any(feature = "uuid", test))]
impl Key for uuid::Uuid {
    type Borrowed = uuid::Uuid;

    fn to_bytes(key: &uuid::Uuid) -> Cow<'_, [u8]> {
        key.to_string().into_bytes().into()
    }

    fn from_bytes(bytes: &[u8]) -> Option<uuid::Uuid> {
        uuid::Uuid::try_parse_ascii(bytes).ok().filter(|key| Self::to_bytes(key) == bytes)
    }
}

macro_rules! tuple_key {
    ($($part:ident: $Part:ident),*) => {
        /// The parts are joined by colons, as in `user:7`. A colon or backslash within one gets a backslash before it.
        impl<$($Part: Key + Borrow<$Part::Borrowed>),*> Key for ($($Part,)*) {
            type Borrowed = Self;

            fn to_bytes(($($part,)*): &Self) -> Cow<'_, [u8]> {
                join(&[$($Part::to_bytes($part.borrow())),*]).into()
            }

            fn from_bytes(bytes: &[u8]) -> Option<Self> {
                let [$($part),*] = split(bytes)?;
                Some(($($Part::from_bytes(&$part)?,)*))
            }
        }
    };
}

tuple_key!(a: A, b: B);
tuple_key!(a: A, b: B, c: C);
tuple_key!(a: A, b: B, c: C, d: D);

const SEPARATOR: u8 = b':';
const ESCAPE: u8 = b'\\';

fn join(parts: &[Cow<[u8]>]) -> Vec<u8> {
    let mut joined = Vec::with_capacity(parts.iter().map(|part| part.len() + 1).sum());
    for part in parts {
        for &byte in part.iter() {
            if matches!(byte, SEPARATOR | ESCAPE) {
                joined.push(ESCAPE);
            }
            joined.push(byte);
        }
        joined.push(SEPARATOR);
    }
    joined.pop();
    joined
}

/// `None` unless [`join`] makes these bytes of so many parts.
fn split<const N: usize>(joined: &[u8]) -> Option<[Vec<u8>; N]> {
    let mut parts = [const { Vec::new() }; N];
    let mut at = 0;
    let mut bytes = joined.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            SEPARATOR => at += 1,
            ESCAPE => {
                parts.get_mut(at)?.push(bytes.next().filter(|byte| matches!(*byte, SEPARATOR | ESCAPE))?)
            }
            _ => parts.get_mut(at)?.push(byte),
        }
    }
    (at + 1 == N).then_some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tuple_has_exactly_one_spelling() {
        type Nested = (String, (Vec<u8>, String));
        assert_eq!(&*<(String, u32)>::to_bytes(&("user".into(), 7)), b"user:7");
        let mut random = fastrand::Rng::with_seed(1);
        let mut text =
            || String::from_iter((0..random.usize(..7)).filter_map(|_| random.choice([':', '\\', 'a'])));
        for _ in 0..2000 {
            let key: Nested = (text(), (text().into(), text()));
            assert_eq!(Nested::from_bytes(&Nested::to_bytes(&key)).as_ref(), Some(&key));
            let foreign = text();
            if let Some(key) = Nested::from_bytes(foreign.as_bytes()) {
                assert_eq!(Nested::to_bytes(&key), foreign.as_bytes());
            }
        }
    }

    #[test]
    fn a_uuid_has_exactly_one_spelling() {
        let (key, text) = (uuid::Uuid::from_u128(0xab), "00000000-0000-0000-0000-0000000000ab");
        assert_eq!(<uuid::Uuid as Key>::to_bytes(&key), text.as_bytes());
        assert_eq!(Key::from_bytes(text.as_bytes()), Some(key));
        assert_eq!(<uuid::Uuid as Key>::from_bytes(text.to_uppercase().as_bytes()), None);
    }
}
