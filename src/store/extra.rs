//! What a key may have that other servers cannot hold.

use super::entry::{Entry, ValueRef};
use super::value::Object;

/// Something besides a key's lifetime and a value of Redis's own types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extra {
    Tags,
    /// memcached's client flags.
    Flags,
    /// The lifetimes of hash fields.
    FieldLifetimes,
    /// A stream's idempotent producers, and that pending entries have no consumer.
    StreamDetails,
    /// A JSON document or a Bloom filter. The whole key is left out.
    ModuleValues,
}

/// A number for each of [`Extra::ALL`].
pub type ExtraCounts = [u64; Extra::ALL.len()];

impl Extra {
    /// Effects name one by its place here.
    pub const ALL: [Extra; 5] =
        [Extra::Tags, Extra::Flags, Extra::FieldLifetimes, Extra::StreamDetails, Extra::ModuleValues];

    /// Its name in INFO and the metrics.
    pub fn name(self) -> &'static str {
        match self {
            Extra::Tags => "tags",
            Extra::Flags => "flags",
            Extra::FieldLifetimes => "field_lifetimes",
            Extra::StreamDetails => "stream_details",
            Extra::ModuleValues => "module_values",
        }
    }

    /// Those that `entry` has.
    pub fn of(entry: &Entry) -> impl Iterator<Item = Extra> {
        Extra::ALL.into_iter().filter(|extra| extra.is_in(entry))
    }

    /// Whether `entry` has it.
    pub fn is_in(self, entry: &Entry) -> bool {
        match (self, entry.value()) {
            (Extra::Tags, _) => !entry.attachment().tags.is_empty(),
            (Extra::Flags, _) => entry.client_flags() != 0,
            (Extra::FieldLifetimes, _) => entry.field_expiry().is_some(),
            (Extra::StreamDetails, ValueRef::Object(Object::Stream(stream))) => {
                stream.producers.is_some() || stream.groups().values().any(|group| group.released_len() > 0)
            }
            (Extra::ModuleValues, ValueRef::Object(object)) => object.is_of_module(),
            (Extra::StreamDetails | Extra::ModuleValues, _) => false,
        }
    }
}
