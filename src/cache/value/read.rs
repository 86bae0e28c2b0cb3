//! A deserializer that offers stored bytes as a string or as bytes, and as nothing else: `abc` is no `Vec<u32>`.

use super::Kind;
use serde::de::value::SeqDeserializer;
use serde::de::{Deserializer, Error as _, IgnoredAny, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Result};

/// The bytes, and the kind of the type that reads them. It refuses what that kind is never written as, so that the JSON of another type is
/// seldom taken for a string or for bytes.
pub(super) struct Raw<'de>(pub(super) &'de [u8], pub(super) Kind);

impl<'de> Raw<'de> {
    #[inline]
    fn text(self) -> Result<&'de str> {
        if matches!(self.1, Kind::Unknown | Kind::Newtype) && self.1.is_mistaken(self.0, true) {
            return Err(Error::custom("it is JSON"));
        }
        str::from_utf8(self.0).map_err(Error::custom)
    }

    fn bytes(self) -> Result<&'de [u8]> {
        let is_json =
            || self.1.is_mistaken(self.0, false) && serde_json::from_slice::<IgnoredAny>(self.0).is_ok();
        if self.1 == Kind::Unknown || is_json() { Err(Error::custom("it is JSON")) } else { Ok(self.0) }
    }
}

impl<'de> Deserializer<'de> for Raw<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        Raw(self.0, Kind::Newtype).deserialize_str(visitor)
    }

    #[inline]
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_borrowed_str(self.text()?)
    }

    #[inline]
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        // JSON gives a string to whoever asks for bytes, too.
        visitor.visit_borrowed_bytes(if self.1 == Kind::Unknown {
            self.text()?.as_bytes()
        } else {
            self.bytes()?
        })
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        SeqDeserializer::new(self.bytes()?.iter().copied().map(Byte)).deserialize_any(visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        Raw(self.0, if self.1 == Kind::Unknown { self.1 } else { Kind::Array }).deserialize_seq(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(Raw(self.0, Kind::Wrapped))
    }

    /// In JSON, whatever can be read as a type can be read as an `Option` of it.
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_some(Raw(self.0, Kind::Unknown))
    }

    /// An enum may be written as the name of its variant by a `Serialize` of its own.
    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value> {
        visitor.visit_enum(Raw(self.0, Kind::Unknown).text()?.into_deserializer())
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char unit unit_struct tuple_struct map struct identifier ignored_any
    }
}

struct Byte(u8);

impl<'de> Deserializer<'de> for Byte {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value> {
        Err(Error::custom("the elements are bytes"))
    }

    #[inline]
    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u8(self.0)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct seq
        tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Byte {
    type Deserializer = Byte;

    fn into_deserializer(self) -> Byte {
        self
    }
}
