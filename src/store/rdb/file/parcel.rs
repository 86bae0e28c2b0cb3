//! One key or tombstone of a file as `shoal restore` sends it to a node, and a cluster to its standby.
//!
//! Unlike the payload of RESTORE, a parcel has all that the file says of a key, and the sender need not decode the value.
//!
//! ```text
//! a Parcel in postcard's encoding | for a key: its type, name and value as in the file
//! ```
//!
//! Invariant: a parcel is as untrusted as a file.

use super::batch::Encoded;
use super::{Access, Cause, Version, record};
use crate::entry::Entry;
use crate::rdb::{Reader, Room};
use crate::table::Keyed;
use crate::types::Limits;
use serde::{Deserialize, Serialize};

/// What is sent. Tools and nodes of different versions meet, so kinds are only added, at the end.
#[derive(Serialize, Deserialize)]
pub enum Parcel<'a> {
    Key(#[serde(borrow)] Encoded<'a>),
    Tombstone { until_ms: i64 },
}

/// What a parcel holds.
pub enum Contents {
    Key(Entry, Access),
    /// When the tombstone ends, as Unix time in ms.
    Tombstone(i64),
    /// An empty collection, which is no key.
    Nothing,
}

impl Parcel<'_> {
    /// Appends it to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        postcard::to_extend(self, out).expect("memory takes all bytes");
        if let Parcel::Key(key) = self {
            out.extend_from_slice(key.bytes);
        }
    }

    /// The parcel of `entry`.
    pub fn of(entry: &Entry) -> Vec<u8> {
        let (version, field, mut out) = (Version::REDIS_FIELDS, &record::own_field(entry, None), Vec::new());
        let (expires_at, access) = (entry.expires_at(), Access::default());
        Parcel::Key(Encoded { version, expires_at, access, field, bytes: &[] }).write(&mut out);
        record::write_whole(Some(entry.key()), entry.value(), version, &mut out);
        out
    }

    /// Decodes what [`Parcel::write`] has written.
    pub fn open(bytes: &[u8], limits: &Limits, room: &Room) -> Result<Contents, Cause> {
        match postcard::take_from_bytes(bytes) {
            Ok((Parcel::Tombstone { until_ms }, [])) => Ok(Contents::Tombstone(until_ms)),
            Ok((Parcel::Key(mut key), rest)) => {
                key.expires_at = key.expires_at.map(|at_ms| at_ms.max(0));
                let entry = key.decode(Reader::within(rest, room), limits)?;
                Ok(entry.map_or(Contents::Nothing, |entry| Contents::Key(entry, key.access)))
            }
            _ => Err(Cause::Unsupported("the parcel is damaged, or of a later version of Shoal".into())),
        }
    }
}
