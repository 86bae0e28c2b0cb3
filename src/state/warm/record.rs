//! The effects by which replicas, the log and snapshots get a partition's notes.
//!
//! The format has kinds only for [`Debt`]s. Any other [`Record`] is written as the end of a debt about a server that cannot exist.

use super::ServerId;
use super::notes::{Standing, Trust};
use super::payment::Life;
use super::plan::History;
use crate::cluster::metadata::NodeId;
use crate::state::replication::effect::{self, UpstreamRecord};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// No server's name begins with one of these. Version 0.2.0 takes a remark that it does not know for damage, but ignores the others.
const REMARK: char = '+';
const TRUST: char = '?';
const SUSPECTS: char = '!';

/// Something that is outdated upstream.
#[derive(Clone, Copy)]
pub(crate) enum Debt<'a> {
    Key(&'a [u8]),
    /// All keys.
    Flush,
    /// Unknown keys of the server with this name.
    Abandoned(&'a str),
}

/// More about the debts. Logs store these, so variants are only ever appended.
#[derive(Serialize, Deserialize)]
pub(crate) enum Remark {
    /// How the keys stand to the servers with this layout.
    Standing(u64, Standing),
    /// The lifetime of this key is outdated upstream.
    Lifetime(Box<[u8]>),
    /// These servers are up to date for the key, and others have yet to be.
    Confirmed(Box<[u8]>, Vec<ServerId>),
    /// The same, but the others do not hold the key under the present list.
    Resting(Box<[u8]>, Vec<ServerId>),
    /// The key of the record before this one exists. Without this remark, its debt may be paid by a removal.
    Alive(Box<[u8]>, Life),
    /// This key is neither fetched nor sent upstream.
    Withheld(Box<[u8]>),
    History(History),
    /// The nodes whose latest flush has failed.
    LateFlushers(Vec<NodeId>),
}

/// One effect.
pub(crate) enum Record<'a> {
    Owed(Debt<'a>),
    Paid(Debt<'a>),
    Remark(Remark),
    Trust(Trust),
    /// The hashes of the keys of a snapshot that cannot be checked.
    Suspects(Vec<u64>),
}

impl<'a> Record<'a> {
    /// Writes it, for database `db`.
    pub(crate) fn write(&self, out: &mut Vec<u8>, db: usize) {
        let (is_owed, debt) = match self {
            Record::Owed(debt) => (true, *debt),
            Record::Paid(debt) => (false, *debt),
            Record::Remark(remark) => {
                return Record::Paid(Debt::Abandoned(&as_name(REMARK, remark))).write(out, db);
            }
            Record::Suspects(hashes) => {
                return Record::Paid(Debt::Abandoned(&as_name(SUSPECTS, hashes))).write(out, db);
            }
            Record::Trust(trust) => {
                return Record::Paid(Debt::Abandoned(&as_name(TRUST, trust))).write(out, db);
            }
        };
        let (tag, name) = match debt {
            Debt::Key(key) => (0, key),
            Debt::Flush => (1, &[][..]),
            Debt::Abandoned(server) => (2, server.as_bytes()),
        };
        effect::write_upstream(out, db, UpstreamRecord { is_owed, tag, name });
    }

    /// What a `stored` record means; `None` if it is damaged.
    pub(crate) fn read(stored: UpstreamRecord<'a>) -> Option<Record<'a>> {
        let debt = match (stored.tag, stored.name) {
            (0, key) => Debt::Key(key),
            (1, _) => Debt::Flush,
            (2, server) => Debt::Abandoned(std::str::from_utf8(server).ok()?),
            _ => return None,
        };
        match debt {
            Debt::Abandoned(name) if let Some(text) = name.strip_prefix(REMARK) => {
                of_name(text).map(Record::Remark)
            }
            Debt::Abandoned(name) if let Some(text) = name.strip_prefix(TRUST) => {
                of_name(text).map(Record::Trust)
            }
            Debt::Abandoned(name) if let Some(text) = name.strip_prefix(SUSPECTS) => {
                of_name(text).map(Record::Suspects)
            }
            _ => Some(if stored.is_owed { Record::Owed(debt) } else { Record::Paid(debt) }),
        }
    }
}

/// The name of a server that stands for `value`.
fn as_name(kind: char, value: &impl Serialize) -> String {
    format!("{kind}{}", BASE64_STANDARD.encode(postcard::to_stdvec(value).expect("it is plain data")))
}

/// The value in the `text` that follows the first character of such a name.
fn of_name<T: DeserializeOwned>(text: &str) -> Option<T> {
    postcard::from_bytes(&BASE64_STANDARD.decode(text).ok()?).ok()
}
