//! Finds what JSON writes as `null` although it is something else, and so would return changed: NaN, infinity, and a `Some`
//! of anything that is `null`.

use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::{Error, Result};

/// Fails if a `null` in the `json` of `value` stands for something else.
pub(in crate::cache) fn check<T: Serialize + ?Sized>(value: &T, json: Vec<u8>) -> Result<Vec<u8>> {
    if memchr::memmem::find(&json, b"null").is_some() {
        value.serialize(IsNull)?;
    }
    Ok(json)
}

/// A serializer that writes nothing, and tells whether JSON has `null` for a value.
struct IsNull;

macro_rules! never_null {
    ($($method:ident($($argument:ty),*);)*) => {$(
        fn $method(self $(, _: $argument)*) -> Result<bool> {
            Ok(false)
        }
    )*};
}

macro_rules! begin {
    ($($method:ident($($argument:ty),*);)*) => {$(
        fn $method(self $(, _: $argument)*) -> Result<IsNull> {
            Ok(self)
        }
    )*};
}

impl Serializer for IsNull {
    type Ok = bool;
    type Error = Error;
    type SerializeSeq = IsNull;
    type SerializeTuple = IsNull;
    type SerializeTupleStruct = IsNull;
    type SerializeTupleVariant = IsNull;
    type SerializeMap = IsNull;
    type SerializeStruct = IsNull;
    type SerializeStructVariant = IsNull;

    never_null! {
        serialize_bool(bool); serialize_char(char); serialize_str(&str); serialize_bytes(&[u8]);
        serialize_i8(i8); serialize_i16(i16); serialize_i32(i32); serialize_i64(i64); serialize_i128(i128);
        serialize_u8(u8); serialize_u16(u16); serialize_u32(u32); serialize_u64(u64); serialize_u128(u128);
        serialize_unit_variant(&'static str, u32, &'static str);
    }

    begin! {
        serialize_seq(Option<usize>); serialize_map(Option<usize>); serialize_tuple(usize);
        serialize_tuple_struct(&'static str, usize); serialize_struct(&'static str, usize);
        serialize_tuple_variant(&'static str, u32, &'static str, usize);
        serialize_struct_variant(&'static str, u32, &'static str, usize);
    }

    fn serialize_f32(self, number: f32) -> Result<bool> {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Result<bool> {
        if number.is_finite() { Ok(false) } else { Err(unfit(number)) }
    }

    fn serialize_none(self) -> Result<bool> {
        Ok(true)
    }

    fn serialize_unit(self) -> Result<bool> {
        Ok(true)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<bool> {
        Ok(true)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<bool> {
        if value.serialize(self)? { Err(unfit("Some(null)")) } else { Ok(false) }
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<bool> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<bool> {
        value.serialize(self).map(|_| false)
    }
}

fn unfit(what: impl std::fmt::Display) -> Error {
    Error::custom(format!(
        "it could not be read back: JSON has only null for {what}. The codec Postcard keeps it"
    ))
}

macro_rules! parts {
    ($($kind:ident { $($method:ident($($name:ty)?);)* })*) => {$(
        impl ser::$kind for IsNull {
            type Ok = bool;
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? part: &T) -> Result<()> {
                part.serialize(IsNull).map(drop)
            })*

            fn end(self) -> Result<bool> {
                Ok(false)
            }
        }
    )*};
}

parts! {
    SerializeSeq { serialize_element(); }
    SerializeTuple { serialize_element(); }
    SerializeTupleStruct { serialize_field(); }
    SerializeTupleVariant { serialize_field(); }
    SerializeMap { serialize_key(); serialize_value(); }
    SerializeStruct { serialize_field(&'static str); }
    SerializeStructVariant { serialize_field(&'static str); }
}
