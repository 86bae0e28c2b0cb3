//! How the values of a [`Cache<K, V>`](crate::Cache) become bytes.

use super::value;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Why a value cannot be encoded or decoded.
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// A format for values of the type `V`. Implement it for protobuf, compression, encryption, or a type without serde.
pub trait Codec<V> {
    /// The bytes to store for `value`.
    fn encode(&self, value: &V) -> Result<Vec<u8>, CodecError>;

    /// The value that `bytes` stand for. Any client may have written them.
    fn decode(&self, bytes: &[u8]) -> Result<V, CodecError>;
}

/// The default: strings and bytes as they are, and all else as JSON. See [Values](super#values).
#[derive(Clone, Copy, Debug, Default)]
pub struct Auto;

impl<V: Serialize + DeserializeOwned> Codec<V> for Auto {
    fn encode(&self, value: &V) -> Result<Vec<u8>, CodecError> {
        Ok(value::to_bytes(value)?)
    }

    #[inline]
    fn decode(&self, bytes: &[u8]) -> Result<V, CodecError> {
        Ok(value::from_bytes(bytes)?)
    }
}

/// JSON for every value, so a string has its quotes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Json;

impl<V: Serialize + DeserializeOwned> Codec<V> for Json {
    fn encode(&self, value: &V) -> Result<Vec<u8>, CodecError> {
        Ok(value::nulls::check(value, serde_json::to_vec(value)?)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<V, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// The binary format of the crate `postcard`. It is compact, and keeps NaN and maps with any keys.
///
/// It stores no names, so it refuses untagged enums, flattened fields, `skip_serializing_if` and `serde_json::Value`. It may not notice that a value
/// was written with another type or codec.
#[derive(Clone, Copy, Debug, Default)]
pub struct Postcard;

impl<V: Serialize + DeserializeOwned> Codec<V> for Postcard {
    fn encode(&self, value: &V) -> Result<Vec<u8>, CodecError> {
        readable::<V>(self, postcard::to_vec(value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<V, CodecError> {
        let unreadable = |why| format!("Postcard cannot read it as a value of this type: {why:?}");
        match postcard::take_from_bytes(bytes).map_err(unreadable)? {
            (value, []) => Ok(value),
            (_, rest) => Err(format!("{} bytes follow the value", rest.len()).into()),
        }
    }
}

/// Refuses `bytes` that `codec` has written and cannot read, so that the writer gets the error and not every reader.
fn readable<V>(codec: &impl Codec<V>, bytes: Vec<u8>) -> Result<Vec<u8>, CodecError> {
    codec.decode(&bytes).map_err(|why| format!("it could not be read back: {why}"))?;
    Ok(bytes)
}
