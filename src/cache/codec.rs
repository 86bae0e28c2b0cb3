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
        Ok(serde_json::to_vec(value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<V, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// The binary format of the crate `postcard`. It is compact, and keeps NaN and maps with any keys.
///
/// It stores no names, so it cannot read untagged enums or flattened fields, and may not notice that a type has changed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Postcard;

impl<V: Serialize + DeserializeOwned> Codec<V> for Postcard {
    fn encode(&self, value: &V) -> Result<Vec<u8>, CodecError> {
        Ok(postcard::to_stdvec(value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<V, CodecError> {
        match postcard::take_from_bytes(bytes)? {
            (value, []) => Ok(value),
            (_, rest) => Err(format!("{} bytes follow the value", rest.len()).into()),
        }
    }
}
