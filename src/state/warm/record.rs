//! The effects by which replicas, the log and snapshots get a partition's notes.
//!
//! The stored format can only say that something [`Outdated`] is pending or cleared. Any other [`Record`] is encoded in the
//! name of a server that cannot exist, and written as "this server is no longer abandoned".

use super::ServerId;
use super::notes::{SyncState, Trust};
use super::plan::History;
use super::write_back::Life;
use crate::cluster::metadata::NodeId;
use crate::state::replication::effect::{self, UpstreamRecord};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The first character of an encoded [`Remark`]. No real server's name begins with one of these three characters.
const REMARK: char = '+';
const TRUST: char = '?';
const SUSPECTS: char = '!';

/// Something that is outdated upstream.
#[derive(Clone, Copy)]
pub(crate) enum Outdated<'a> {
    Key(&'a [u8]),
    /// All keys.
    Flush,
    /// Unknown keys of the server with this name.
    Abandoned(&'a str),
}

/// Further details of the notes. Logs store these, so variants are only ever appended.
#[derive(Serialize, Deserialize)]
pub(crate) enum Remark {
    /// A layout, and the partition's sync state with its servers.
    SyncState(u64, SyncState),
    /// The TTL of this key is outdated upstream.
    Lifetime(Box<[u8]>),
    /// These servers are up to date for the key, and others have yet to be.
    Confirmed(Box<[u8]>, Vec<ServerId>),
    /// These servers are up to date for the key, and the present list places it on no others.
    Synced(Box<[u8]>, Vec<ServerId>),
    /// The key of the preceding record exists. Without this remark, a missing key counts as deleted, and is removed upstream.
    Alive(Box<[u8]>, Life),
    /// This key is neither fetched nor sent upstream.
    Withheld(Box<[u8]>),
    History(History),
    /// The nodes whose latest flush has failed.
    LateFlushers(Vec<NodeId>),
}

/// One change to a partition's notes.
pub(crate) enum Record<'a> {
    Pending(Outdated<'a>),
    Cleared(Outdated<'a>),
    Remark(Remark),
    Trust(Trust),
    /// The hashes of the keys of a snapshot that cannot be checked.
    Suspects(Vec<u64>),
}

impl<'a> Record<'a> {
    /// Appends the record to `out`, as an effect for database `db`.
    pub(crate) fn write(&self, out: &mut Vec<u8>, db: usize) {
        let (is_pending, outdated) = match self {
            Record::Pending(outdated) => (true, *outdated),
            Record::Cleared(outdated) => (false, *outdated),
            Record::Remark(remark) => {
                return Record::Cleared(Outdated::Abandoned(&as_name(REMARK, remark))).write(out, db);
            }
            Record::Suspects(hashes) => {
                return Record::Cleared(Outdated::Abandoned(&as_name(SUSPECTS, hashes))).write(out, db);
            }
            Record::Trust(trust) => {
                return Record::Cleared(Outdated::Abandoned(&as_name(TRUST, trust))).write(out, db);
            }
        };
        let (tag, name) = match outdated {
            Outdated::Key(key) => (0, key),
            Outdated::Flush => (1, &[][..]),
            Outdated::Abandoned(server) => (2, server.as_bytes()),
        };
        effect::write_upstream(out, db, UpstreamRecord { is_pending, tag, name });
    }

    /// What a `stored` record means; `None` if it is damaged.
    pub(crate) fn read(stored: UpstreamRecord<'a>) -> Option<Record<'a>> {
        let outdated = match (stored.tag, stored.name) {
            (0, key) => Outdated::Key(key),
            (1, _) => Outdated::Flush,
            (2, server) => Outdated::Abandoned(std::str::from_utf8(server).ok()?),
            _ => return None,
        };
        match outdated {
            Outdated::Abandoned(name) if let Some(text) = name.strip_prefix(REMARK) => {
                of_name(text).map(Record::Remark)
            }
            Outdated::Abandoned(name) if let Some(text) = name.strip_prefix(TRUST) => {
                of_name(text).map(Record::Trust)
            }
            Outdated::Abandoned(name) if let Some(text) = name.strip_prefix(SUSPECTS) => {
                of_name(text).map(Record::Suspects)
            }
            _ => Some(if stored.is_pending { Record::Pending(outdated) } else { Record::Cleared(outdated) }),
        }
    }
}

/// Encodes `value` as the name of a server.
fn as_name(kind: char, value: &impl Serialize) -> String {
    format!("{kind}{}", BASE64_STANDARD.encode(postcard::to_vec(value).expect("it is plain data")))
}

/// Decodes a name from [`as_name`]. `text` is the name without its first character.
fn of_name<T: DeserializeOwned>(text: &str) -> Option<T> {
    postcard::from_bytes(&BASE64_STANDARD.decode(text).ok()?).ok()
}
