//! The state that the metadata keep beside the real settings, and the names under which it is stored.
//!
//! Each [`Key`] is stored as a [`Setting::Directive`] with a name that no directive has. A node keeps names that it does
//! not know, and ignores them, so a new key needs no new format. No other code writes or parses these names.
//!
//! Invariant: a stored name never changes, and belongs to one key only. The value of a new key is
//! [`Numbered`](super::numbered::Numbered), so that it can gain fields under the same name.

use super::metadata::{Agreed, Metadata, NodeId, Setting};
use serde::de::DeserializeOwned;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

/// A setting with its new value; `None` removes it.
pub type Entry = (Setting, Option<Vec<u8>>);

/// The name of one piece of that state. The file that each comment names defines the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key<'a> {
    /// The length in ms that no valid lease exceeds: `lease.rs`.
    LeaseBound,
    /// The nodes that a recovery has gone on without: `recovery.rs`.
    ExpelledNodes,
    /// The table of regions: `regions.rs`.
    Regions,
    /// The change of databases that is under way: `unfinished.rs`.
    Unfinished,
    /// The seed of the hash function, once the secret no longer gives it: `membership/hash_seed.rs`.
    HashSeed,
    /// A mark that a cluster has used JSON, Bloom filters or search. Nothing reads it, but stored metadata have the name.
    UsedModules,
    /// The latest version of the map under which a partition has begun empty: `state/cluster/losses.rs`.
    LastLoss,
    /// The nodes that are to have or get back each partition: `homes.rs`.
    Homes,
    /// The eviction policy, while its directive holds a stand-in: `command/server/shared_settings.rs`.
    ExactPolicy,
    /// The delayed `flush_all` of each database: `state/memcache/flushes.rs`.
    DelayedFlushes,
    /// The number of changes to search indexes and their aliases: `search.rs`.
    SearchRevision,
    /// The gateways that have subscribers or caching clients: `gateways.rs`.
    ListedGateways,
    /// The latest SCRIPT FLUSH while there were gateways: `command/script.rs`.
    ScriptFlush,
    /// The latest CLIENT PAUSE: `state/clients/pause.rs`.
    Pause,
    /// The server that the cluster follows: `state/import.rs`.
    ImportSource,
    /// The node and the client that run the import.
    ImportClaim,
    /// The import that is to cut over.
    ImportEnding,
    /// What the import has done so far.
    ImportRecord,
    /// The memory of a node: `capacity.rs`.
    Capacity(NodeId),
    /// The nodes that had no room for a partition: `capacity.rs`.
    Shortage(u8),
    /// Set while a node is away and not expected back: `absence.rs`.
    WrittenOff(NodeId),
    /// The shared settings that a node's files declare: `declared.rs`.
    Declared(NodeId),
    /// What they declared before the edits that are not in effect: `declared.rs`.
    Former(NodeId),
    /// Whether a file or a command has made a user, by the fingerprint of its name: `declared.rs`.
    Origin(u64),
    /// Set while a node cannot store changes: `disks.rs`.
    FailingDisk(NodeId),
    /// How often a node has failed lately, and whether it is on probation: `probation.rs`.
    Probation(NodeId),
    /// How long a node with a disk is waited for: `returning.rs`.
    Disk(NodeId),
    /// Whether a node has a complete log: `logged.rs`.
    Saved(NodeId),
    /// The clients that use a node as a sentinel, and their masters: `state/cluster/sentinel.rs`.
    SentinelClients(NodeId),
    /// Set once all links of a node are encrypted: `state/cluster/protection.rs`.
    TlsMark(NodeId),
    /// A node's own value of a directive that tells clients where to connect: `state/cluster/announced.rs`.
    Announced { directive: &'a str, node: NodeId },
    /// A password that is encrypted under a secret. The fields are their names: `state/cluster/sealed.rs`.
    Envelope { password: &'a str, secret: &'a str },
    /// The definition of a search index, whose name is escaped by `escape_ascii`: `state/search.rs`.
    SearchIndex { db: usize, escaped_name: &'a str },
    /// The definition of an alias of a search index.
    SearchAlias { db: usize, escaped_name: &'a str },
    /// How to undo what a transaction has done to the indexes of a database: `state/search/undo.rs`.
    SearchUndo(usize),
    /// Why a database is not kept on one node: `spreading.rs`.
    Spreading(usize),
}

/// The keys whose names begin alike, and which can therefore be listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Capacity,
    Shortage,
    WrittenOff,
    Declared,
    Former,
    Origin,
    FailingDisk,
    Probation,
    Disk,
    Saved,
    SentinelClients,
    TlsMark,
    Envelope,
    /// Indexes and aliases.
    Search,
    SearchUndo,
    Spreading,
}

impl<'a> Key<'a> {
    /// The key that `setting` stores. `None` for real settings, and for names that this version does not know.
    pub fn of(setting: &'a Setting) -> Option<Key<'a>> {
        let Setting::Directive(name) = setting else { return None };
        Some(match name.as_str() {
            "cluster-lease-bound" => Key::LeaseBound,
            "expelled nodes" => Key::ExpelledNodes,
            "table of regions" => Key::Regions,
            "unfinished change" => Key::Unfinished,
            "hash seed" => Key::HashSeed,
            "has used modules" => Key::UsedModules,
            "partition-last-loss" => Key::LastLoss,
            "homes of partitions" => Key::Homes,
            "exact maxmemory-policy" => Key::ExactPolicy,
            "delayed flushes" => Key::DelayedFlushes,
            "revision of search" => Key::SearchRevision,
            "listed gateways" => Key::ListedGateways,
            "flush of scripts" => Key::ScriptFlush,
            "pause of clients" => Key::Pause,
            "import-source" => Key::ImportSource,
            "import-claim" => Key::ImportClaim,
            "import-ending" => Key::ImportEnding,
            "import-record" => Key::ImportRecord,
            _ => match Family::ALL.into_iter().find(|family| family.contains(setting)) {
                Some(family) => family.parse(&name[family.prefix().len()..])?,
                None => {
                    let (directive, node) = name.split_once('@').filter(|(_, node)| node.len() == 16)?;
                    Key::Announced { directive, node: NodeId::from_str_radix(node, 16).ok()? }
                }
            },
        })
    }

    /// The setting that stores it.
    pub fn setting(self) -> Setting {
        Setting::Directive(self.to_string())
    }

    /// The part of a change that gives it this `value`.
    pub fn entry(self, value: Option<Vec<u8>>) -> Entry {
        (self.setting(), value)
    }

    /// Its value among these `settings`, unless it is missing or removed.
    pub fn value_in(self, settings: &Agreed) -> Option<&[u8]> {
        settings.get(&self.setting())?.as_deref()
    }

    /// The node that it tells of, if there is one of it for each node.
    pub(crate) fn node(self) -> Option<NodeId> {
        match self {
            Key::Capacity(node)
            | Key::WrittenOff(node)
            | Key::Declared(node)
            | Key::Former(node)
            | Key::FailingDisk(node)
            | Key::Probation(node)
            | Key::Disk(node)
            | Key::Saved(node)
            | Key::SentinelClients(node)
            | Key::TlsMark(node)
            | Key::Announced { node, .. } => Some(node),
            _ => None,
        }
    }
}

/// The stored name.
impl fmt::Display for Key<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Key::LeaseBound => f.write_str("cluster-lease-bound"),
            Key::ExpelledNodes => f.write_str("expelled nodes"),
            Key::Regions => f.write_str("table of regions"),
            Key::Unfinished => f.write_str("unfinished change"),
            Key::HashSeed => f.write_str("hash seed"),
            Key::UsedModules => f.write_str("has used modules"),
            Key::LastLoss => f.write_str("partition-last-loss"),
            Key::Homes => f.write_str("homes of partitions"),
            Key::ExactPolicy => f.write_str("exact maxmemory-policy"),
            Key::DelayedFlushes => f.write_str("delayed flushes"),
            Key::SearchRevision => f.write_str("revision of search"),
            Key::ListedGateways => f.write_str("listed gateways"),
            Key::ScriptFlush => f.write_str("flush of scripts"),
            Key::Pause => f.write_str("pause of clients"),
            Key::ImportSource => f.write_str("import-source"),
            Key::ImportClaim => f.write_str("import-claim"),
            Key::ImportEnding => f.write_str("import-ending"),
            Key::ImportRecord => f.write_str("import-record"),
            Key::Capacity(node) => write!(f, "{}{node}", Family::Capacity.prefix()),
            Key::Shortage(partition) => write!(f, "{}{partition}", Family::Shortage.prefix()),
            Key::WrittenOff(node) => write!(f, "{}{node}", Family::WrittenOff.prefix()),
            Key::Declared(node) => write!(f, "{}{node}", Family::Declared.prefix()),
            Key::Former(node) => write!(f, "{}{node}", Family::Former.prefix()),
            Key::Origin(user) => write!(f, "{}{user}", Family::Origin.prefix()),
            Key::FailingDisk(node) => write!(f, "{}{node}", Family::FailingDisk.prefix()),
            Key::Probation(node) => write!(f, "{}{node}", Family::Probation.prefix()),
            Key::Disk(node) => write!(f, "{}{node}", Family::Disk.prefix()),
            Key::Saved(node) => write!(f, "{}{node}", Family::Saved.prefix()),
            Key::SentinelClients(node) => write!(f, "{}{node}", Family::SentinelClients.prefix()),
            Key::TlsMark(node) => write!(f, "{}{node}", Family::TlsMark.prefix()),
            Key::Announced { directive, node } => write!(f, "{directive}@{node:016x}"),
            Key::Envelope { password, secret } => {
                write!(f, "{}{password} {secret}", Family::Envelope.prefix())
            }
            Key::SearchUndo(db) => write!(f, "{}{db}", Family::SearchUndo.prefix()),
            Key::Spreading(db) => write!(f, "{}{db}", Family::Spreading.prefix()),
            Key::SearchIndex { db, escaped_name } => {
                write!(f, "{}{db} index {escaped_name}", Family::Search.prefix())
            }
            Key::SearchAlias { db, escaped_name } => {
                write!(f, "{}{db} alias {escaped_name}", Family::Search.prefix())
            }
        }
    }
}

impl Family {
    const ALL: [Family; 16] = [
        Family::Capacity,
        Family::Shortage,
        Family::WrittenOff,
        Family::Declared,
        Family::Former,
        Family::Origin,
        Family::FailingDisk,
        Family::Probation,
        Family::Disk,
        Family::Saved,
        Family::SentinelClients,
        Family::TlsMark,
        Family::Envelope,
        Family::Search,
        Family::SearchUndo,
        Family::Spreading,
    ];

    /// Whether the name of `setting` begins like those of this family. The rest may be unknown to this version.
    pub(crate) fn contains(self, setting: &Setting) -> bool {
        matches!(setting, Setting::Directive(name) if name.starts_with(self.prefix()))
    }

    /// The range of the settings that it [contains](Family::contains).
    pub fn names(self) -> Range<Setting> {
        let mut end = self.prefix().to_owned();
        let last = end.pop().expect("no prefix is empty");
        end.push(char::from(last as u8 + 1));
        Setting::Directive(self.prefix().into())..Setting::Directive(end)
    }

    fn prefix(self) -> &'static str {
        match self {
            Family::Capacity => "memory of ",
            Family::Shortage => "no room for ",
            Family::WrittenOff => "written off ",
            Family::Declared => "configuration of ",
            Family::Former => "former configuration of ",
            Family::Origin => "origin of user ",
            Family::FailingDisk => "failing disk of ",
            Family::Probation => "probation of ",
            Family::Disk => "disk of ",
            Family::Saved => "files of ",
            Family::SentinelClients => "sentinel clients of ",
            Family::TlsMark => "tls-cluster@",
            Family::Envelope => "envelope ",
            Family::Search => "search ",
            Family::SearchUndo => "undo of search ",
            Family::Spreading => "spreading of ",
        }
    }

    /// The key whose name is the prefix and this `rest`.
    fn parse(self, rest: &str) -> Option<Key<'_>> {
        Some(match self {
            Family::Capacity => Key::Capacity(rest.parse().ok()?),
            Family::Shortage => Key::Shortage(rest.parse().ok()?),
            Family::WrittenOff => Key::WrittenOff(rest.parse().ok()?),
            Family::Declared => Key::Declared(rest.parse().ok()?),
            Family::Former => Key::Former(rest.parse().ok()?),
            Family::Origin => Key::Origin(rest.parse().ok()?),
            Family::FailingDisk => Key::FailingDisk(rest.parse().ok()?),
            Family::Probation => Key::Probation(rest.parse().ok()?),
            Family::Disk => Key::Disk(rest.parse().ok()?),
            Family::Saved => Key::Saved(rest.parse().ok()?),
            Family::SentinelClients => Key::SentinelClients(rest.parse().ok()?),
            Family::TlsMark => Key::TlsMark(rest.parse().ok()?),
            Family::Envelope => {
                let (password, secret) = rest.split_once(' ')?;
                Key::Envelope { password, secret }
            }
            Family::SearchUndo => Key::SearchUndo(rest.parse().ok()?),
            Family::Spreading => Key::Spreading(rest.parse().ok()?),
            Family::Search => {
                let (db, rest) = rest.split_once(' ')?;
                let db = db.parse().ok()?;
                match rest.split_once(' ')? {
                    ("index", escaped_name) => Key::SearchIndex { db, escaped_name },
                    ("alias", escaped_name) => Key::SearchAlias { db, escaped_name },
                    _ => return None,
                }
            }
        })
    }
}

impl Metadata {
    /// The value of `key`, unless it is missing or removed.
    pub fn value(&self, key: Key<'_>) -> Option<&[u8]> {
        key.value_in(&self.settings)
    }

    /// The value of `key`, if it is a number in decimal digits.
    pub fn number<N: FromStr>(&self, key: Key<'_>) -> Option<N> {
        str::from_utf8(self.value(key)?).ok()?.parse().ok()
    }

    /// The value of `key`, if it is a `T` in postcard's encoding.
    pub fn decoded<T: DeserializeOwned>(&self, key: Key<'_>) -> Option<T> {
        postcard::from_bytes(self.value(key)?).ok()
    }

    /// The keys of a `family` that have values, in the order of their names.
    pub fn keys_of(&self, family: Family) -> impl Iterator<Item = Key<'_>> {
        self.settings
            .range(family.names())
            .filter(|(_, value)| value.is_some())
            .filter_map(|(setting, _)| Key::of(setting))
    }

    /// The entries that remove the keys of a `family` whose nodes are no members any more.
    pub fn of_former_members(&self, family: Family) -> impl Iterator<Item = Entry> {
        let is_former = |key: &Key| key.node().is_some_and(|node| !self.members.contains_key(&node));
        self.keys_of(family).filter(is_former).map(|key| key.entry(None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Change;
    use crate::metadata::samples::member;
    use shoal_base::config::table::Id;

    /// One key of each kind, with the name that existing clusters have stored.
    const STORED: [(Key, &str); 36] = [
        (Key::LeaseBound, "cluster-lease-bound"),
        (Key::ExpelledNodes, "expelled nodes"),
        (Key::Regions, "table of regions"),
        (Key::Unfinished, "unfinished change"),
        (Key::HashSeed, "hash seed"),
        (Key::UsedModules, "has used modules"),
        (Key::LastLoss, "partition-last-loss"),
        (Key::Homes, "homes of partitions"),
        (Key::ExactPolicy, "exact maxmemory-policy"),
        (Key::DelayedFlushes, "delayed flushes"),
        (Key::SearchRevision, "revision of search"),
        (Key::ListedGateways, "listed gateways"),
        (Key::ScriptFlush, "flush of scripts"),
        (Key::Pause, "pause of clients"),
        (Key::ImportSource, "import-source"),
        (Key::ImportClaim, "import-claim"),
        (Key::ImportEnding, "import-ending"),
        (Key::ImportRecord, "import-record"),
        (Key::Capacity(26), "memory of 26"),
        (Key::Shortage(255), "no room for 255"),
        (Key::WrittenOff(26), "written off 26"),
        (Key::Declared(26), "configuration of 26"),
        (Key::Former(26), "former configuration of 26"),
        (Key::Origin(26), "origin of user 26"),
        (Key::FailingDisk(26), "failing disk of 26"),
        (Key::Probation(26), "probation of 26"),
        (Key::Disk(26), "disk of 26"),
        (Key::Saved(u64::MAX), "files of 18446744073709551615"),
        (Key::SentinelClients(26), "sentinel clients of 26"),
        // With 16 digits it looks like an announced directive.
        (Key::TlsMark(1234567890123456), "tls-cluster@1234567890123456"),
        (Key::Announced { directive: "sentinel-port", node: 26 }, "sentinel-port@000000000000001a"),
        (Key::Envelope { password: "word", secret: "abc" }, "envelope word abc"),
        (Key::SearchIndex { db: 3, escaped_name: "a b@\\xff" }, "search 3 index a b@\\xff"),
        (Key::SearchAlias { db: 3, escaped_name: "" }, "search 3 alias "),
        (Key::SearchUndo(3), "undo of search 3"),
        (Key::Spreading(3), "spreading of 3"),
    ];

    fn directive(name: &str) -> Setting {
        Setting::Directive(name.into())
    }

    #[test]
    fn each_key_keeps_its_name_and_is_found_by_it() {
        for (key, name) in STORED {
            assert_eq!(key.setting(), directive(name));
            assert_eq!(Key::of(&directive(name)), Some(key));
            assert_eq!(Key::of(&Setting::Library(name.into())), None);
        }
    }

    #[test]
    fn no_two_kinds_share_a_name() {
        for family in Family::ALL {
            let alike = Family::ALL.into_iter().filter(|other| other.prefix().starts_with(family.prefix()));
            assert_eq!(alike.count(), 1, "{family:?}");
            for (key, name) in STORED {
                if let Some(rest) = name.strip_prefix(family.prefix()) {
                    assert_eq!(family.parse(rest), Some(key));
                }
            }
        }
    }

    #[test]
    fn no_directive_has_the_name_of_a_key() {
        for (_, name) in STORED {
            assert!(Id::find(name).is_none(), "{name}");
        }
        for setting in Id::all().map(|id| directive(id.name())) {
            assert_eq!(Key::of(&setting), None);
            assert!(!Family::ALL.iter().any(|family| family.contains(&setting)), "{setting:?}");
        }
    }

    #[test]
    fn unknown_names_are_kept_and_ignored() {
        let mut map = Metadata::default();
        map.members.insert(1, member(1));
        let names = ["files of 1", "files of 2", "files of tomorrow", "new state"];
        map.apply(Change::Set(names.map(|name| (directive(name), Some(Vec::new()))).into()));
        map.apply(Change::Set(vec![Key::Saved(3).entry(None)]));
        assert!(map.keys_of(Family::Saved).eq([Key::Saved(1), Key::Saved(2)]));
        assert!(map.of_former_members(Family::Saved).eq([Key::Saved(2).entry(None)]));
        assert!(names.iter().all(|name| map.settings.contains_key(&directive(name))));
    }
}
