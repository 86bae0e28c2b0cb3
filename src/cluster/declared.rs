//! What the metadata say about each member's files: which shared settings they *declare*, and a fingerprint of each value.
//!
//! A node that starts compares its files with its record to find what the operator has edited (`node/edits.rs`), and any node
//! can tell whose files disagree. The record is stored under [`Key::Declared`].

use super::key::{Entry, Family, Key};
use super::metadata::{Metadata, NodeId};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use shoal_base::ordered::CollectTree;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The smallest part of the shared settings that an edit changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Item {
    /// All rules of a user.
    User(Vec<u8>),
    /// The default user's password, if `requirepass` is all that the files say about that user.
    Password,
    /// Any directive but `cache`.
    Directive(String),
    /// One setting of a named cache.
    Cache { name: String, setting: String },
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Item::User(name) => write!(f, "user {}", String::from_utf8_lossy(name).escape_debug()),
            Item::Password => f.write_str("requirepass"),
            Item::Directive(name) => f.write_str(name),
            Item::Cache { name, setting } => write!(f, "{setting} of cache {name}"),
        }
    }
}

/// Values in the form in which CONFIG GET and ACL LIST print them, so that spelling and comments make no difference.
pub type Values = BTreeMap<Item, Vec<u8>>;

/// Stands for a value, which may be long or secret.
pub fn fingerprint(value: &[u8]) -> u64 {
    u64::from_le_bytes(*Sha256::digest(value).first_chunk().expect("a digest has 32 bytes"))
}

/// What the files of one member declare.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// How many databases its process can hold.
    pub databases: usize,
    pub fingerprints: BTreeMap<Item, u64>,
    /// The edits that are not in effect yet.
    pub refused: BTreeMap<Item, Refusal>,
}

/// Why an edit is not in effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub why: Reason,
    /// The fingerprint of the value that it was to replace. Once that has changed, the later wish counts.
    pub replaces: Option<u64>,
    /// The fingerprint that the files had before it. A record has no place for that, so it is stored under [`Key::Former`].
    #[serde(skip)]
    pub former: Option<u64>,
}

/// The reason in a [`Refusal`]. It is stored as its text, so those of the variants must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Reason {
    /// The outcome of the edit is unknown.
    Unanswered,
    /// The edit has not been made.
    Refused(String),
    /// It may come from a broken file, and waits for the other members.
    Held,
    /// It would be held, but nothing is left to do. It is remembered so that the repair of the file is no edit.
    Overtaken,
    /// The node has joined with other rules for a user than the cluster has.
    Brought,
}

impl Reason {
    pub fn text(&self) -> &str {
        match self {
            Reason::Unanswered => "the cluster has not answered",
            Reason::Refused(why) => why,
            Reason::Held => {
                "it is held until the other members have started with the same edit, as a file may be incomplete"
            }
            Reason::Overtaken => "the cluster has decided on it since",
            Reason::Brought => "the node has joined with it, which counts once all members have",
        }
    }

    /// Whether an attempt has failed, as opposed to none being due.
    pub fn is_failure(&self) -> bool {
        matches!(self, Reason::Unanswered | Reason::Refused(_))
    }
}

impl From<String> for Reason {
    fn from(text: String) -> Reason {
        let fixed = [Reason::Unanswered, Reason::Held, Reason::Overtaken, Reason::Brought];
        fixed.into_iter().find(|reason| reason.text() == text).unwrap_or(Reason::Refused(text))
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> String {
        reason.text().into()
    }
}

impl Record {
    /// The record of `node`. A new member has none, nor has one that has only run 0.1.0.
    pub fn of(map: &Metadata, node: NodeId) -> Option<Record> {
        let mut record: Record = map.decoded(Key::Declared(node))?;
        let former: BTreeMap<Item, u64> = map.decoded(Key::Former(node)).unwrap_or_default();
        record.refused.iter_mut().for_each(|(item, refusal)| refusal.former = former.get(item).copied());
        Some(record)
    }

    /// The settings that make this the record of `node`, and remove those of former members.
    pub fn settings(&self, map: &Metadata, node: NodeId) -> Vec<Entry> {
        let own = Key::Declared(node).entry(postcard::to_vec(self).ok());
        let former: BTreeMap<_, _> =
            self.refused.iter().filter_map(|(item, refusal)| Some((item, refusal.former?))).collect_tree();
        let former = postcard::to_vec(&former).ok().filter(|_| !former.is_empty());
        let changed =
            (map.value(Key::Former(node)) != former.as_deref()).then(|| Key::Former(node).entry(former));
        Record::of_former_members(map).chain([own]).chain(changed).collect()
    }

    /// The settings that remove the records of former members.
    pub fn of_former_members(map: &Metadata) -> impl Iterator<Item = Entry> {
        map.of_former_members(Family::Declared).chain(map.of_former_members(Family::Former))
    }

    /// Whether these files have a value for `item`, and not the one with this `fingerprint`.
    pub fn disputes(&self, item: &Item, fingerprint: Option<&u64>) -> bool {
        self.fingerprints.get(item).is_some_and(|own| Some(own) != fingerprint)
    }

    /// The edits that have yet to take effect.
    pub fn waiting(&self) -> impl Iterator<Item = (&Item, &Reason)> {
        let reasons = self.refused.iter().map(|(item, refusal)| (item, &refusal.why));
        reasons.filter(|(_, why)| **why != Reason::Overtaken)
    }

    /// The items that have changed, if the files now have these `fingerprints`.
    pub fn edits(&self, fingerprints: &BTreeMap<Item, u64>) -> BTreeSet<Item> {
        let items = self.fingerprints.keys().chain(fingerprints.keys());
        let changed = items.filter(|item| self.fingerprints.get(item) != fingerprints.get(item));
        changed.cloned().collect_tree()
    }
}

/// What has made a user. It is noted once a member's files have that user, and outlasts that member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    File,
    /// ACL SAVE or CONFIG REWRITE has put it into the file.
    Command,
}

impl Origin {
    pub fn key(user: &[u8]) -> Key<'static> {
        Key::Origin(fingerprint(user))
    }

    pub fn of(map: &Metadata, user: &[u8]) -> Option<Origin> {
        map.decoded(Origin::key(user))
    }

    pub fn entry(self, user: &[u8]) -> Entry {
        Origin::key(user).entry(postcard::to_vec(&self).ok())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn stored_reasons_origins_and_former_values_keep_their_meaning() {
        let stored = postcard::from_bytes(include_bytes!("../../tests/it/samples/files-1.reasons"));
        let reasons = [Reason::Held, Reason::Overtaken, Reason::Brought];
        assert_eq!(
            stored,
            Ok((reasons, [Origin::File, Origin::Command], BTreeMap::from([(Item::Password, 7_u64)])))
        );
    }

    #[test]
    fn a_stored_record_is_read_and_only_what_has_changed_is_an_edit() {
        let record: Record =
            postcard::from_bytes(include_bytes!("../../tests/it/samples/files-1.record")).unwrap();
        let (user, ack) = (Item::User(b"app".to_vec()), Item::Directive("ack".into()));
        let quota = Item::Cache { name: "s".into(), setting: "maxmemory".into() };
        let mut now = BTreeMap::from(
            [(&user, "on"), (&Item::Password, "nopass"), (&ack, "copy"), (&quota, "1gb")]
                .map(|(item, value)| (item.clone(), fingerprint(value.as_bytes()))),
        );
        assert_eq!((record.databases, record.refused[&quota].why.text()), (16, "no room"));
        assert_eq!(record.edits(&now), [].into());
        let added = Item::User(b"new".to_vec());
        now.remove(&user);
        now.extend([(ack.clone(), fingerprint(b"primary")), (added.clone(), 0)]);
        assert_eq!(record.edits(&now), [user, added, ack].into());
    }
}
