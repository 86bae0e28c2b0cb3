//! What the metadata say about a database that the cluster does not keep on one node: why not.

use super::key::{Entry, Family, Key};
use super::metadata::Metadata;
use super::numbered::Numbered;

/// The latest decision that a database is to be spread. It is removed when the database is gathered.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Spreading {
    /// A clause for the status.
    #[prost(string, tag = "1")]
    pub why: String,
    /// The commands per second at which it has been too busy for one node, or 0.
    #[prost(uint64, tag = "2")]
    pub busy_rate: u64,
}

impl Spreading {
    /// The record of database `db`.
    pub fn of(map: &Metadata, db: usize) -> Option<Spreading> {
        map.decoded(Key::Spreading(db)).map(|Numbered(record)| record)
    }

    /// The databases that have one.
    pub fn databases(map: &Metadata) -> impl Iterator<Item = usize> {
        map.keys_of(Family::Spreading)
            .filter_map(|key| if let Key::Spreading(db) = key { Some(db) } else { None })
    }

    /// The setting that makes this the record of database `db`.
    pub fn setting(self, db: usize) -> Entry {
        Key::Spreading(db).entry(postcard::to_vec(&Numbered(self)).ok())
    }
}
