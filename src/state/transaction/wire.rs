//! Encodings for the fields of messages. Byte strings are copied at once; serde's default gives the same format, but
//! goes byte by byte.

use serde::de::{Deserializer, Error, SeqAccess, Visitor};
use serde::ser::Serializer;
use shoal_protocol::resp::OwnedArgs;
use std::fmt;

/// Encodes a message or a result. It is measured first, which costs less than growing its buffer.
pub(crate) fn encode(value: &impl serde::Serialize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(encoded_len(value));
    postcard::to_extend(value, &mut bytes).expect("memory takes all bytes");
    bytes
}

/// How many bytes the encoding of `value` takes.
pub(in crate::state) fn encoded_len(value: &impl serde::Serialize) -> usize {
    postcard::serialized_size(value).expect("it only counts")
}

/// Bytes that are written at once.
struct Bytes<'a>(&'a [u8]);

impl serde::Serialize for Bytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// The encoding of a `Vec<u8>`.
pub(super) mod bytes {
    use super::{Deserializer, Error, Serializer, Visitor, fmt};

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        deserializer.deserialize_bytes(BytesVisitor)
    }

    struct BytesVisitor;

    impl Visitor<'_> for BytesVisitor {
        type Value = Vec<u8>;

        fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
            f.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }
    }
}

/// [`bytes`] for a reply, for which no key should be evicted.
pub(super) mod reply {
    pub(crate) use super::bytes::serialize;

    pub(crate) fn deserialize<'de, D: super::Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<u8>, D::Error> {
        crate::memory::aside(|| super::bytes::deserialize(deserializer))
    }
}

/// The encoding of a `Vec<Vec<u8>>`.
pub(super) mod keys {
    use super::{Bytes, Deserializer, Serializer};
    use serde::Deserialize;
    use serde_bytes::ByteBuf;

    pub(crate) fn serialize<S: Serializer>(keys: &[Vec<u8>], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(keys.iter().map(|key| Bytes(key)))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Vec<u8>>, D::Error> {
        Ok(Vec::deserialize(deserializer)?.into_iter().map(ByteBuf::into_vec).collect())
    }
}

/// The encoding of keys with their databases.
pub(super) mod db_keys {
    use super::{Bytes, Deserializer, Serializer};
    use serde::Deserialize;
    use serde_bytes::ByteBuf;

    pub(crate) fn serialize<S: Serializer>(
        keys: &[(usize, impl AsRef<[u8]>)],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq(keys.iter().map(|(db, key)| (db, Bytes(key.as_ref()))))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<(usize, Vec<u8>)>, D::Error> {
        let keys = Vec::<(usize, ByteBuf)>::deserialize(from)?;
        Ok(keys.into_iter().map(|(db, key)| (db, key.into_vec())).collect())
    }
}

/// The encoding of the arguments of a request.
pub(super) mod args {
    use super::{Bytes, Deserializer, OwnedArgs, SeqAccess, Serializer, Visitor, fmt};
    use smallvec::SmallVec;

    pub(crate) fn serialize<S: Serializer>(args: &OwnedArgs, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(args.as_args().iter().map(Bytes))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<OwnedArgs, D::Error> {
        deserializer.deserialize_seq(ArgsVisitor)
    }

    struct ArgsVisitor;

    impl<'de> Visitor<'de> for ArgsVisitor {
        type Value = OwnedArgs;

        fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
            f.write_str("the arguments of a request")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<OwnedArgs, A::Error> {
            let mut all = SmallVec::<&[u8], 8>::new();
            while let Some(arg) = sequence.next_element()? {
                all.push(arg);
            }
            let mut args = OwnedArgs::new();
            args.reserve(all.len(), all.iter().map(|arg| arg.len()).sum());
            args.extend(all);
            Ok(args)
        }
    }
}

/// The number of a partition in 16 bits, so that the format outlasts a greater number of partitions.
pub(super) mod partition {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(in super::super) fn serialize<S: Serializer>(number: &u8, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u16((*number).into())
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u8, D::Error> {
        u16::deserialize(from)?.try_into().map_err(D::Error::custom)
    }
}

/// A list of partition numbers, each in 16 bits.
pub(super) mod partitions {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(in super::super) fn serialize<S: Serializer>(numbers: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(numbers.iter().map(|number| u16::from(*number)))
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        Vec::<u16>::deserialize(from)?
            .into_iter()
            .map(|number| u8::try_from(number).map_err(D::Error::custom))
            .collect()
    }
}
