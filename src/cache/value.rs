//! How values are stored by default: what serializes as a string or as bytes is stored *raw*, and all else as JSON.
//!
//! A stored value does not say which of the two it is, and some raw values look like JSON. An untagged enum that holds the string `1`
//! serializes just as a `String` does, but would return as a number. So a reader tries JSON first, which is also what earlier releases
//! wrote for most types, and a writer falls back to JSON where raw bytes could be mistaken for it. The name of the type only tells
//! when that mistake cannot happen ([`Kind`]).

pub(super) mod nulls;
mod read;
mod write;

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::any::type_name;
use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;

/// What is known about all values of a type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Strings or bytes, which no release has stored as JSON.
    Plain,
    /// Arrays of bytes. Their JSON is longer than they are, so the length tells the two forms apart.
    Array,
    /// Strings or bytes in a pointer.
    Wrapped,
    /// Strings or bytes in a newtype, whose `Deserialize` may take more than its `Serialize` writes: often a number for a string.
    Newtype,
    Unknown,
}

impl Kind {
    /// A type that borrows has no `TypeId`, so this goes by the name.
    #[inline]
    fn of<T: ?Sized>() -> Kind {
        if is_plain(type_name::<T>()) { Kind::Plain } else { Kind::named(type_name::<T>()) }
    }

    fn named(name: &str) -> Kind {
        let pointers =
            [type_name::<Box<()>>(), type_name::<Arc<()>>(), type_name::<Rc<()>>(), type_name::<Cow<()>>()];
        let target = |pointer: &str| name.strip_prefix(pointer.strip_suffix("()>")?)?.strip_suffix('>');
        if let Some(referent) = name.strip_prefix("&mut ").or_else(|| name.strip_prefix('&')) {
            Kind::named(referent)
        } else if is_plain(name) {
            Kind::Plain
        } else if name.starts_with("[u8;") {
            Kind::Array
        } else if name.starts_with("serde_bytes::") || name == type_name::<bytes::BytesMut>() {
            Kind::Wrapped
        } else {
            pointers
                .into_iter()
                .find_map(target)
                .map_or(Kind::Unknown, |target| Kind::named(target).wrapped())
        }
    }

    fn wrapped(self) -> Kind {
        if self == Kind::Plain { Kind::Wrapped } else { self }
    }

    fn in_newtype(self) -> Kind {
        if matches!(self, Kind::Plain | Kind::Wrapped) { Kind::Newtype } else { self }
    }

    /// The kind to read a `T` as. A newtype that validates its value asks for a string or bytes without saying that it is a newtype, so
    /// any type outside the standard library may be one.
    fn to_read<T>() -> Kind {
        let is_standard =
            ["(", "[", "core::", "alloc::", "std::"].iter().any(|start| type_name::<T>().starts_with(start));
        match Kind::of::<T>() {
            Kind::Unknown if !is_standard => Kind::Newtype,
            kind => kind,
        }
    }

    /// Whether a reader could take the `raw` form of a string, or else of bytes, for another value.
    fn is_mistaken(self, raw: &[u8], is_text: bool) -> bool {
        match (self, raw.trim_ascii()) {
            (Kind::Plain | Kind::Array, _) => false,
            (_, [b'"', .., b'"']) => true,
            // An integer is the one kind of JSON whose text survives being read as JSON.
            (Kind::Newtype, _) if is_text => {
                <i64 as super::Key>::from_bytes(raw).is_none() && Kind::Unknown.is_mistaken(raw, true)
            }
            (Kind::Wrapped | Kind::Newtype, _) => !is_text && serde_json::from_slice::<Vec<u8>>(raw).is_ok(),
            // It may have a variant for strings as well, which its bytes could not be told from.
            (Kind::Unknown, _) => !is_text || serde_json::from_slice::<IgnoredAny>(raw).is_ok(),
        }
    }
}

#[inline]
fn is_plain(name: &str) -> bool {
    name == type_name::<String>()
        || name == type_name::<str>()
        || name == type_name::<Box<str>>()
        || name == type_name::<Arc<str>>()
        || name == type_name::<Cow<str>>()
        || name == type_name::<Vec<u8>>()
        || name == type_name::<[u8]>()
        || name == type_name::<Box<[u8]>>()
        || name == type_name::<bytes::Bytes>()
}

pub(super) fn to_bytes<T: Serialize + ?Sized>(value: &T) -> serde_json::Result<Vec<u8>> {
    let mut raw = Vec::new();
    match value.serialize(write::Raw::of::<T>(&mut raw)) {
        Ok(()) => Ok(raw),
        Err(_) => nulls::check(value, serde_json::to_vec(value)?),
    }
}

#[inline]
pub(super) fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<T> {
    if is_plain(type_name::<T>()) {
        return T::deserialize(read::Raw(bytes, Kind::Plain));
    }
    serde_json::from_slice(bytes)
        .or_else(|error| T::deserialize(read::Raw(bytes, Kind::to_read::<T>())).map_err(|_| error))
}

pub(super) fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, super::Error> {
    to_bytes(value).map_err(|error| super::Error::Encode(error.into()))
}

#[inline]
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, super::Error> {
    from_bytes(bytes).map_err(|error| super::Error::Decode(error.into()))
}
