//! A digest of data that does not depend on its encoding: that of DEBUG DIGEST, byte for byte as in Redis
//! for its own types.
//!
//! Ordered data is hashed in sequence; unordered data is combined by exclusive or.

use super::entry::{Entry, ValueRef};
use super::table::Keyed;
use super::types::json::{Json, TextWriter};
use super::types::listpack::Element;
use super::types::stream::StreamId;
use super::value::Object;
use sha1::{Digest as _, Sha1};
use shoal_base::text::number::format_general;

/// A 160-bit digest.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Digest([u8; 20]);

impl Digest {
    /// The digest of an entry's value, its type, and whether it expires.
    pub fn of_value(entry: &Entry) -> Digest {
        let mut digest = Digest::default();
        digest.mix_value(entry);
        digest
    }

    /// Adds the number of a database.
    pub fn mix_db(&mut self, db: usize) {
        self.mix(&(db as u32).to_be_bytes());
    }

    /// Adds an entry, including its key. The order of entries does not matter.
    pub fn join_entry(&mut self, entry: &Entry) {
        let mut digest = Digest::default();
        digest.mix(entry.key());
        digest.mix_value(entry);
        self.join(digest);
    }

    /// Combines this digest with that of other entries.
    pub fn add(&mut self, other: Digest) {
        self.0.iter_mut().zip(other.0).for_each(|(byte, other)| *byte ^= other);
    }

    fn join(&mut self, other: Digest) {
        self.xor(&other.0);
    }

    fn mix_value(&mut self, entry: &Entry) {
        let value = entry.value();
        let kind: u32 = match value {
            ValueRef::Inline(_) | ValueRef::Int(_) | ValueRef::Shared(_) | ValueRef::Compressed(_) => 0,
            ValueRef::Object(Object::List(_)) => 1,
            ValueRef::Object(Object::Set(_)) => 2,
            ValueRef::Object(Object::ZSet(_)) => 3,
            ValueRef::Object(Object::Hash(_)) => 4,
            ValueRef::Object(Object::Bloom(_) | Object::Json(_)) => 5,
            ValueRef::Object(Object::Stream(_)) => 6,
        };
        self.mix(&kind.to_be_bytes());
        match value {
            ValueRef::Inline(text) => self.mix(text),
            ValueRef::Int(number) => self.mix_element(Element::Int(number)),
            ValueRef::Shared(text) => self.mix(text),
            ValueRef::Compressed(text) => self.mix(&text.plain()),
            ValueRef::Object(Object::List(list)) => list.iter().for_each(|element| self.mix_element(element)),
            ValueRef::Object(Object::Set(set)) => {
                for member in set.iter() {
                    self.xor(member.as_bytes(&mut itoa::Buffer::new()));
                }
            }
            ValueRef::Object(Object::ZSet(zset)) => {
                let mut text = Vec::new();
                for (member, score) in zset.iter() {
                    let mut pair = Digest::default();
                    pair.mix_element(member);
                    text.clear();
                    format_general(score, 17, &mut text);
                    pair.mix(&text);
                    self.join(pair);
                }
            }
            ValueRef::Object(Object::Hash(hash)) => {
                for (field, value) in hash.iter() {
                    let mut pair = Digest::default();
                    pair.mix_element(field);
                    pair.mix_element(value);
                    self.join(pair);
                }
            }
            // Redis leaves out the contents of modules' values, so that copies which differ would look alike.
            ValueRef::Object(Object::Json(document)) => self.mix_document(document),
            ValueRef::Object(Object::Bloom(filter)) => {
                self.mix(&filter.header().encode());
                filter.links().iter().flat_map(|link| link.bits.chunks()).for_each(|chunk| self.mix(chunk));
            }
            ValueRef::Object(Object::Stream(stream)) => {
                for entry in stream.range(StreamId::MIN, StreamId::MAX) {
                    self.mix(format!("{}.{}", entry.id.ms, entry.id.seq).as_bytes());
                    for (field, value) in entry.pairs {
                        self.mix_element(field);
                        self.mix_element(value);
                    }
                }
            }
        }
        if entry.expires_at().is_some() {
            self.xor(b"!!expire!!");
        }
    }

    fn mix_element(&mut self, element: Element<'_>) {
        self.mix(element.as_bytes(&mut itoa::Buffer::new()));
    }

    /// [`Digest::mix`] for the text of `document`, for all of which there may be no memory.
    fn mix_document(&mut self, document: &Json) {
        const PART_BYTES: usize = 256 << 10;
        let mut text = TextWriter::new(document.clone());
        let mut hash = Sha1::new();
        let mut is_last = false;
        while !is_last {
            let mut part = Vec::new();
            is_last = text.write(&mut part, PART_BYTES);
            hash.update(part);
        }
        self.add(Digest(hash.finalize().into()));
        self.0 = Sha1::digest(self.0).into();
    }

    /// Adds `bytes` to a sequence.
    fn mix(&mut self, bytes: &[u8]) {
        self.xor(bytes);
        self.0 = Sha1::digest(self.0).into();
    }

    /// Adds `bytes` as an element of unordered data.
    fn xor(&mut self, bytes: &[u8]) {
        let hash = Sha1::digest(bytes);
        self.0.iter_mut().zip(hash).for_each(|(byte, other)| *byte ^= other);
    }
}

impl std::fmt::Display for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{Extras, Payload};
    use crate::types::hash::{Hash, HashLimits};
    use crate::types::list::{End, List, ListLimits};
    use crate::types::set::{Set, SetLimits};
    use crate::types::zset::{AddOptions, ZSet, ZSetLimits};

    /// The results of DEBUG DIGEST-VALUE in redis-server 7.0.
    #[test]
    fn fingerprints_are_those_of_redis() {
        let entry = |payload, expires_at| {
            Digest::of_value(&Entry::new(b"k", payload, Extras { expires_at, ..Extras::default() }))
                .to_string()
        };
        let object = |object| entry(Payload::Object(object), None);
        assert_eq!(entry(Payload::string(b"abc"), None), "21ffcd2d36aebffca02995acb412bcb827d4c1db");
        assert_eq!(entry(Payload::string(b"12"), None), "655ac46b180ad2f61a3cee25f0b1780fa2ec879a");
        assert_eq!(entry(Payload::string(b"1"), Some(1 << 40)), "5279988c5d1911f474bcbbf2f0a87012d40f8459");
        let mut list = List::new();
        list.push(End::Back, [&b"a"[..], b"b", b"1"], ListLimits::default());
        assert_eq!(object(Object::List(list)), "981fd62c1655c074205cff40b800bd5a5bfdcd41");
        let mut set = Set::new();
        for member in [&b"a"[..], b"b", b"3"] {
            set.add(Element::Str(member), SetLimits::default());
        }
        assert_eq!(object(Object::Set(set)), "aa475a4a8f122ca5936aa41d911aacf8c93b827d");
        let mut zset = ZSet::new();
        for (member, score) in [(&b"a"[..], 1.5), (b"b", f64::INFINITY)] {
            zset.add(member, score, AddOptions::default(), ZSetLimits::default());
        }
        assert_eq!(object(Object::ZSet(zset)), "e59228f0b3b4ebae6975e3449a12b75db333f555");
        let mut hash = Hash::new();
        hash.set(b"f", b"v", HashLimits::default());
        hash.set(b"g", b"2", HashLimits::default());
        assert_eq!(object(Object::Hash(hash)), "9dc7e1ed596e8ccab4b91d04b8317fc85b68294a");
    }
}
