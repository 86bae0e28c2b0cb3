//! The members of tables, filters and consumer groups, as effects hold them: a name, whether the member exists, and if so
//! its contents. `value.rs` reads them.

use crate::state::replication::effect::{bytes, number};
use crate::store::journal::Name;
use crate::store::types::stream::{Group, Pending, StreamId};
use crate::store::value::Object;

/// How many pending entries are listed at a time.
const PENDING_AT_ONCE: usize = 256;

/// A collection whose members have names.
pub(crate) trait Named {
    /// Adds some names from `cursor` on, and returns the next cursor; `None` at the end. A member that exists
    /// throughout the listing is listed at least once.
    fn list(&self, cursor: u128, names: &mut Vec<Name>) -> Option<u128>;

    /// Writes whether the member `name` exists, and if so, its contents.
    fn write(&self, name: &[u8], out: &mut Vec<u8>);
}

impl Named for Object {
    // Lists by segment. In scan order, the first members would all land in one segment of the replica's table, which
    // has the same hash seed.
    fn list(&self, cursor: u128, names: &mut Vec<Name>) -> Option<u128> {
        let segment = cursor as usize;
        names.extend(match self {
            Object::Set(set) => set.names_in(segment)?,
            Object::Hash(hash) => hash.names_in(segment)?,
            Object::ZSet(zset) => zset.names_in(segment)?,
            Object::Bloom(filter) => filter.names_in(segment)?,
            Object::List(_) | Object::Stream(_) | Object::Json(_) => return None,
        });
        Some(cursor + 1)
    }

    fn write(&self, name: &[u8], out: &mut Vec<u8>) {
        match self {
            Object::Set(set) => out.push(set.contains(name).into()),
            Object::Hash(hash) if let Some((value, expiry_ms)) = hash.stored(name) => {
                out.push(1);
                bytes(out, value);
                number(out, expiry_ms.map_or(0, |expiry_ms| expiry_ms + 1));
            }
            Object::ZSet(zset) if let Some(score) = zset.score(name) => {
                out.push(1);
                // The low bytes of most scores are 0. Swapped to the top, they take no space in LEB128.
                number(out, score.to_bits().swap_bytes());
            }
            Object::Bloom(filter) => write_string(filter.named(name).as_deref(), out),
            _ => out.push(0),
        }
    }
}

impl Named for Group {
    fn list(&self, cursor: u128, names: &mut Vec<Name>) -> Option<u128> {
        let first = StreamId::from_name(&cursor.to_be_bytes())?;
        let mut ids = self.pending().range(first..).map(|(id, _)| id.name());
        names.extend(ids.by_ref().take(PENDING_AT_ONCE).map(Name::from));
        ids.next().map(u128::from_be_bytes)
    }

    fn write(&self, name: &[u8], out: &mut Vec<u8>) {
        write_pending(StreamId::from_name(name).and_then(|id| self.pending().get(&id)), out);
    }
}

/// [`Named::write`] for a pending entry.
pub(super) fn write_pending(pending: Option<&Pending>, out: &mut Vec<u8>) {
    out.push(pending.is_some().into());
    if let Some(pending) = pending {
        number(out, pending.delivered_ms as u64);
        number(out, pending.deliveries);
        write_string(pending.consumer.as_deref(), out);
    }
}

/// Writes whether there is a `string`, and if so, its bytes.
pub(super) fn write_string(string: Option<&[u8]>, out: &mut Vec<u8>) {
    out.push(string.is_some().into());
    if let Some(string) = string {
        bytes(out, string);
    }
}
