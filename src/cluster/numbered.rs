//! Numbered fields, by which a release can add to a message or to a value of the metadata while older nodes still run.
//!
//! Postcard's encoding is positional: it has no room for another field, nor for leaving one out. [`Numbered`] puts a message
//! of Protocol Buffers into it, whose reader skips the fields that it does not know, and has defaults for those that are
//! missing. It may be the whole value, or any part of it. FORMATS.md has the rules.
//!
//! Invariant: a field's number is never used for another meaning, and its default means "the writer does not know this field".

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Encodes the fields of `T` by their numbers, as one string of bytes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Numbered<T>(pub T);

impl<T: prost::Message> Serialize for Numbered<T> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(&self.0.encode_to_vec())
    }
}

impl<'de, T: prost::Message + Default> Deserialize<'de> for Numbered<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        // This fails only at the end of the input, where the value of an older writer ends.
        let bytes = <&[u8]>::deserialize(input).unwrap_or_default();
        T::decode(bytes).map(Numbered).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Key;
    use crate::metadata::{Change, Metadata};
    use postcard::{from_bytes, to_vec};

    #[derive(Clone, PartialEq, prost::Message)]
    struct Old {
        #[prost(uint64, tag = "1")]
        dropped: u64,
        #[prost(string, tag = "2")]
        kept: String,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct New {
        #[prost(string, tag = "2")]
        kept: String,
        #[prost(bool, tag = "3")]
        added: bool,
    }

    fn new(added: bool) -> Numbered<New> {
        Numbered(New { kept: "k".into(), added })
    }

    fn old(dropped: u64) -> Numbered<Old> {
        Numbered(Old { dropped, kept: "k".into() })
    }

    #[test]
    fn each_release_reads_the_fields_that_it_knows_and_what_follows_them() {
        assert_eq!(from_bytes(&to_vec(&(new(true), 9_u8)).unwrap()), Ok((old(0), 9_u8)));
        assert_eq!(from_bytes(&to_vec(&(old(5), 9_u8)).unwrap()), Ok((new(false), 9_u8)));
        assert!(from_bytes::<Numbered<New>>(&[2, 0x12, 5]).is_err(), "a field is longer than the whole");
    }

    #[test]
    fn a_positional_message_can_be_given_numbered_fields_at_its_end() {
        assert_eq!(from_bytes(&to_vec(&(7_u8, new(true))).unwrap()), Ok(7_u8));
        assert_eq!(from_bytes(&[7]), Ok((7_u8, Numbered(New::default()))));
    }

    #[test]
    fn a_node_keeps_the_fields_of_the_metadata_that_it_does_not_know() {
        let mut map = Metadata::default();
        map.apply(Change::Set(vec![Key::Homes.entry(to_vec(&new(true)).ok())]));
        assert_eq!(map.decoded(Key::Homes), Some(old(0)));
        let stored: Metadata = from_bytes(&to_vec(&map).unwrap()).unwrap();
        assert_eq!(stored.decoded(Key::Homes), Some(new(true)));
    }
}
