//! A serializer that writes a string or bytes as they are, and fails for whatever has to be JSON.

use super::Kind;
use serde::ser::{Impossible, Serialize, SerializeSeq, SerializeTuple, Serializer};
use std::any::type_name;
use std::fmt::{Error, Result};

pub(super) struct Raw<'a> {
    /// `None` for an element of a sequence, which must be one byte.
    kind: Option<Kind>,
    /// That of the value's type.
    name: &'static str,
    out: &'a mut Vec<u8>,
}

impl Raw<'_> {
    pub(super) fn of<T: ?Sized>(out: &mut Vec<u8>) -> Raw<'_> {
        Raw { kind: Some(Kind::of::<T>()), name: type_name::<T>(), out }
    }

    fn finish(self, last: &[u8], is_text: bool) -> Result {
        self.out.extend_from_slice(last);
        if self.kind.ok_or(Error)?.is_mistaken(self.out, is_text) { Err(Error) } else { Ok(()) }
    }
}

/// Methods that only fail.
macro_rules! refuse {
    ($($name:ident($($arg:ty),*) -> $ok:ty;)*) => {
        $(fn $name(self, $(_: $arg),*) -> std::result::Result<$ok, Error> { Err(Error) })*
    };
}

type Never = Impossible<(), Error>;

impl Serializer for Raw<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Never;
    type SerializeTupleVariant = Never;
    type SerializeMap = Never;
    type SerializeStruct = Never;
    type SerializeStructVariant = Never;

    fn serialize_str(self, text: &str) -> Result {
        self.finish(text.as_bytes(), true)
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result {
        self.finish(bytes, false)
    }

    #[inline]
    fn serialize_u8(self, byte: u8) -> Result {
        self.out.push(byte);
        if self.kind.is_none() { Ok(()) } else { Err(Error) }
    }

    fn serialize_seq(self, len: Option<usize>) -> std::result::Result<Self, Error> {
        self.kind.filter(|kind| *kind != Kind::Unknown).ok_or(Error)?;
        self.out.reserve(len.unwrap_or(0));
        Ok(self)
    }

    fn serialize_tuple(self, len: usize) -> std::result::Result<Self, Error> {
        self.serialize_seq(Some(len))
    }

    /// The newtype may be one variant of an untagged enum, so the kind of what it holds counts only if it is the whole value.
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &'static str, value: &T) -> Result {
        let is_whole = self.name.split('<').next().and_then(|path| path.rsplit("::").next()) == Some(name);
        let (kind, name) =
            if is_whole { (Kind::of::<T>().in_newtype(), type_name::<T>()) } else { (Kind::Unknown, "") };
        value.serialize(Raw { kind: self.kind.map(|_| kind), name, out: self.out })
    }

    fn serialize_some<T: Serialize + ?Sized>(self, _: &T) -> Result {
        Err(Error)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(self, _: &str, _: u32, _: &str, _: &T) -> Result {
        Err(Error)
    }

    refuse! {
        serialize_bool(bool) -> ();
        serialize_i8(i8) -> ();
        serialize_i16(i16) -> ();
        serialize_i32(i32) -> ();
        serialize_i64(i64) -> ();
        serialize_u16(u16) -> ();
        serialize_u32(u32) -> ();
        serialize_u64(u64) -> ();
        serialize_f32(f32) -> ();
        serialize_f64(f64) -> ();
        serialize_char(char) -> ();
        serialize_none() -> ();
        serialize_unit() -> ();
        serialize_unit_struct(&str) -> ();
        serialize_unit_variant(&str, u32, &str) -> ();
        serialize_tuple_struct(&str, usize) -> Never;
        serialize_tuple_variant(&str, u32, &str, usize) -> Never;
        serialize_map(Option<usize>) -> Never;
        serialize_struct(&str, usize) -> Never;
        serialize_struct_variant(&str, u32, &str, usize) -> Never;
    }
}

impl SerializeSeq for Raw<'_> {
    type Ok = ();
    type Error = Error;

    #[inline]
    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        value.serialize(Raw { kind: None, name: "", out: self.out })
    }

    fn end(self) -> Result {
        self.finish(&[], false)
    }
}

impl SerializeTuple for Raw<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        SerializeSeq::serialize_element(self, value)
    }

    fn end(self) -> Result {
        SerializeSeq::end(self)
    }
}
