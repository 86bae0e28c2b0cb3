//! The values of keys other than strings, and Redis's names for their types and encodings.

use super::defrag::{Mover, Position};
use super::journal::Journal;
use super::prefetch::prefetch_lines;
use super::table::LookupStage;
use super::types::bloom::Bloom;
use super::types::hash::Hash;
use super::types::intset::IntSet;
use super::types::json::Json;
use super::types::list::List;
use super::types::listpack::Listpack;
use super::types::set::Set;
use super::types::stream::Stream;
use super::types::zset::ZSet;

/// A value of a type other than string.
#[derive(Clone)]
pub enum Object {
    /// A list.
    List(List),
    /// A hash.
    Hash(Hash),
    /// A set.
    Set(Set),
    /// A stream.
    Stream(Box<Stream>),
    /// A sorted set.
    ZSet(ZSet),
    /// A Bloom filter.
    Bloom(Box<Bloom>),
    /// A JSON document.
    Json(Json),
}

// An object lies in its entry. Large parts are boxed, so that the entry stays small.
const _: () = assert!(size_of::<Object>() <= 24);

/// The names of all types.
pub const TYPE_NAMES: &[&str] =
    &["string", "list", "set", "zset", "hash", "stream", "MBbloom--", "ReJSON-RL"];

impl Object {
    /// The type name, as in Redis.
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Object::List(_) => "list",
            Object::Hash(_) => "hash",
            Object::Set(_) => "set",
            Object::Stream(_) => "stream",
            Object::ZSet(_) => "zset",
            Object::Bloom(_) => "MBbloom--",
            Object::Json(_) => "ReJSON-RL",
        }
    }

    /// Whether Redis needs a module for it.
    pub fn is_of_module(&self) -> bool {
        matches!(self, Object::Bloom(_) | Object::Json(_))
    }

    /// A copy that shares its memory until either changes, if the type has such.
    pub(crate) fn freeze(&self) -> Option<Object> {
        match self {
            Object::Bloom(filter) => Some(filter.freeze().into_object()),
            Object::Json(_) => Some(self.clone()),
            _ => None,
        }
    }

    /// The journal of a filter, or of a set, hash or sorted set that is a table.
    pub fn journal(&mut self) -> Option<&mut Journal> {
        match self {
            Object::Set(set) => set.journal(),
            Object::Hash(hash) => hash.journal(),
            Object::ZSet(zset) => zset.journal(),
            Object::Bloom(filter) => Some(filter.journal()),
            Object::List(_) | Object::Stream(_) | Object::Json(_) => None,
        }
    }

    /// Prefetches the first `lines` cache lines of the contents of a small collection.
    #[inline]
    pub fn prefetch_contents(&self, lines: usize) {
        // The length of a listpack is not known before it is read.
        let whole = |listpack: &Listpack| (listpack.start(), lines);
        let block = match self {
            Object::List(list) => list.as_listpack().map(whole),
            Object::Hash(hash) => hash.packed().map(whole),
            Object::Set(set) => match set.as_intset().map(IntSet::as_bytes) {
                Some(ints) => Some((ints.as_ptr(), lines.min(ints.len() / 64 + 2))),
                None => set.as_listpack().map(whole),
            },
            Object::ZSet(zset) => return zset.prefetch_small(lines),
            Object::Stream(_) | Object::Bloom(_) | Object::Json(_) => None,
        };
        if let Some((start, lines)) = block {
            prefetch_lines(start, lines);
        }
    }

    /// Prefetches the data of one `step` of the lookup of the element with hash `h`, or on the way to the end of a
    /// stream; returns false if there are no such steps.
    pub fn approach(&self, step: LookupStage, h: u32) -> bool {
        match self {
            Object::Hash(hash) => hash.approach(step, h),
            Object::Set(set) => set.approach(step, h),
            Object::ZSet(zset) => zset.approach(step, h),
            Object::Stream(stream) => {
                stream.approach(step);
                true
            }
            Object::List(_) | Object::Bloom(_) | Object::Json(_) => false,
        }
    }

    /// The encoding name, as in Redis.
    pub fn encoding(&self) -> &'static str {
        match self {
            Object::List(list) => list.encoding(),
            Object::Hash(hash) => hash.encoding(),
            Object::Set(set) => set.encoding(),
            Object::Stream(_) => "stream",
            Object::ZSet(zset) => zset.encoding(),
            Object::Bloom(_) | Object::Json(_) => "raw",
        }
    }

    /// Number of elements, members, fields or chunks, which determines the cost of dropping the object.
    pub fn len(&self) -> usize {
        match self {
            Object::List(list) => list.len(),
            Object::Hash(hash) => hash.len(),
            Object::Set(set) => set.len(),
            Object::Stream(stream) => stream.len() as usize,
            Object::ZSet(zset) => zset.len(),
            Object::Bloom(filter) => filter.chunk_count(),
            Object::Json(document) => document.len(),
        }
    }

    /// Whether the object is empty. Only a stream can be.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The earliest expiry of a field, as Unix time in ms. Only hashes have such fields.
    pub(crate) fn field_expiry(&self) -> Option<i64> {
        match self {
            Object::Hash(hash) => hash.next_expiry().map(|at_ms| i64::try_from(at_ms).unwrap_or(i64::MAX)),
            _ => None,
        }
    }

    /// An estimate of the memory that the contents take from the allocator, in bytes. It visits no elements, and changes
    /// only when the object does.
    pub fn weight(&self) -> usize {
        let bytes = match self {
            Object::List(list) => list.allocated_bytes(),
            Object::Hash(hash) => hash.weight(),
            Object::Set(set) => set.weight(),
            Object::Stream(stream) => stream.weight(),
            Object::ZSet(zset) => zset.weight(),
            Object::Bloom(filter) => return filter.weight(),
            Object::Json(document) => document.weight(),
        };
        // The allocator rounds sizes up by a tenth on average.
        (bytes + bytes / 10).next_multiple_of(16)
    }

    /// Allocated bytes, including the object itself.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Object>()
            + match self {
                Object::List(list) => list.allocated_bytes(),
                Object::Hash(hash) => hash.allocated_bytes(),
                Object::Set(set) => set.allocated_bytes(),
                Object::Stream(stream) => size_of::<Stream>() + stream.allocated_bytes(),
                Object::ZSet(zset) => zset.allocated_bytes(),
                Object::Bloom(filter) => filter.weight(),
                Object::Json(document) => document.weight(),
            }
    }

    /// Offers the allocations of the contents from `at` on; returns whether it is done. Its table `may_merge` segments
    /// unless a snapshot is reading it.
    pub(crate) fn defragment(&mut self, at: &mut Position, may_merge: bool, mover: &mut Mover) -> bool {
        match self {
            Object::List(list) => list.defragment(at, mover),
            Object::Hash(hash) => hash.defragment(at, may_merge, mover),
            Object::Set(set) => set.defragment(at, may_merge, mover),
            Object::Stream(stream) => {
                mover.boxed(stream);
                stream.defragment(at, mover)
            }
            Object::ZSet(zset) => zset.defragment(at, may_merge, mover),
            Object::Json(document) => document.defragment(at, mover),
            Object::Bloom(filter) => {
                mover.boxed(filter);
                filter.defragment(at, mover)
            }
        }
    }
}

/// A type of value that can be stored in an [`Object`].
pub trait Stored: Default {
    /// The object as this type; `None` if it has another type.
    fn of(object: &Object) -> Option<&Self>;
    /// The object as this type, mutable; `None` if it has another type.
    fn of_mut(object: &mut Object) -> Option<&mut Self>;
    /// Wraps the value in an object.
    fn into_object(self) -> Object;
}

macro_rules! stored {
    ($($variant:ident)*) => {$(
        impl Stored for $variant {
            fn of(object: &Object) -> Option<&Self> {
                match object {
                    Object::$variant(value) => Some(value),
                    _ => None,
                }
            }

            fn of_mut(object: &mut Object) -> Option<&mut Self> {
                match object {
                    Object::$variant(value) => Some(value),
                    _ => None,
                }
            }

            fn into_object(self) -> Object {
                Object::$variant(self.into())
            }
        }
    )*};
}

stored!(List Hash Set ZSet Stream Bloom Json);
