//! The types of the keys of a [`Cache<K, V>`](crate::Cache).

use std::borrow::Cow;

/// A type of keys: `String`, `Vec<u8>`, an array of bytes, an integer, which is stored in decimal, or one of your own.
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
