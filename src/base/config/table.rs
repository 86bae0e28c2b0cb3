//! The table of directives. CONFIG GET/SET/REWRITE, the file parser, the command line and `conf/shoal.conf`
//! are all based on it.
//!
//! A directive consists of a name, a kind (with its range and validation), a default in the format of a
//! configuration file, a rule for changes, and a short description. To add a directive, add a row; there is
//! no other list of directives. Directives of Redis 8.8 and Valkey 9.1 without a meaning here are marked as
//! [`Row::inert`]: they are validated, stored and returned, so that existing files and tools work.
//!
//! This file knows nothing of how values are stored, read from a file, or used.
//!
//! Invariant: names and aliases are in lower case and unique in the whole table (checked by a test).

use super::value::{self, OutputLimits};

mod cluster;
mod data;
mod serving;

/// The format of a directive's value, which determines how it is parsed, validated and printed.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// `yes` or `no`.
    Bool,
    /// A switch that can only be `no`; the text is the reason why `yes` is rejected.
    OnlyNo(&'static str),
    /// An integer within the bounds, both inclusive.
    Int {
        /// The minimum.
        min: i64,
        /// The maximum.
        max: i64,
    },
    /// A number of bytes within the bounds, with an optional unit: `100`, `64k` (1000), `64kb` (1024), `1gb`.
    Memory {
        /// The minimum in bytes.
        min: i64,
        /// The maximum in bytes.
        max: i64,
    },
    /// A number of bytes, or a percentage (`5%`), which is stored as a negative number.
    MemoryOrPercent,
    /// An octal number of at most this value: file permissions.
    Octal {
        /// The maximum.
        max: i64,
    },
    /// One of these words, stored as its index.
    Enum(&'static [&'static str]),
    /// A set of shutdown words, stored as bits; see [`value::SHUTDOWN_WORDS`].
    ShutdownWords,
    /// The letters of keyspace event classes, stored as bits; see [`super::notify`].
    EventClasses,
    /// One word of text that passes the validation.
    Text(TextCheck),
    /// An existing directory, stored as an absolute path.
    Directory,
    /// Several words; the function validates them and returns the text to store.
    Words(WordsCheck),
    /// Hard limit, soft limit and soft seconds per client class.
    OutputLimits,
    /// Named caches: for each a name, then settings.
    Caches,
}

/// Validates a text; an error is a message in the words of Redis.
pub type TextCheck = fn(&str) -> Result<(), &'static str>;

/// Converts the words of a directive to the text to store; an error is a message.
pub type WordsCheck = fn(&[&str]) -> Result<String, &'static str>;

/// When a directive may be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutability {
    /// At any time.
    Free,
    /// At any time except while data is being loaded.
    NotWhileLoading,
    /// Only if `enable-protected-configs` permits it.
    Protected,
    /// As for [`Mutability::Protected`], and never while data is being loaded.
    ProtectedNotWhileLoading,
    /// Only at start-up. CONFIG SET rejects every value, as in Redis.
    Immutable,
    /// Only at start-up. CONFIG SET accepts the current value. For directives specific to Shoal: a tool that
    /// writes back everything it has read must not fail because of a name it cannot know.
    Startup,
}

/// One directive.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// The name, in lower case.
    pub name: &'static str,
    /// An alternative name for the directive, or "".
    pub alias: &'static str,
    /// The format of the value.
    pub kind: Kind,
    /// The default, in the format of a configuration file without quotes.
    pub default: &'static str,
    /// When the directive may be changed.
    pub mutability: Mutability,
    /// Whether the value is a secret, which is never printed in an error, a log, MONITOR or the slow log.
    pub sensitive: bool,
    /// Whether CONFIG GET returns the directive only for its exact name. The reference file omits it.
    pub hidden: bool,
    /// Whether setting the current value again counts as a change: the value names a file whose contents may
    /// have changed, or another node may have another one.
    pub reload: bool,
    /// Whether the directive is accepted, validated and stored, but has no effect.
    pub inert: bool,
    /// Whether the directive has the same value on all nodes of a cluster: setting it on one node sets it on
    /// all.
    pub shared: bool,
    /// Numbers within the range but outside these bounds are set to the nearest bound.
    pub clamp: (i64, i64),
    /// One or two sentences for users: the effect, the unit and the meaning of special values.
    pub doc: &'static str,
}

/// A group of related directives in the reference file.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    /// The heading.
    pub title: &'static str,
    /// The directives in the order of the reference file.
    pub rows: &'static [Row],
}

/// All groups, in the order of the reference file.
pub const GROUPS: &[Group] = &[
    serving::NETWORK,
    serving::TLS,
    serving::PROCESS,
    serving::LOGGING,
    serving::SECURITY,
    serving::CLIENTS,
    data::MEMORY,
    data::CACHES,
    data::UPSTREAM,
    data::LAZY_FREE,
    data::DEFRAGMENTATION,
    data::ENCODINGS,
    data::SCRIPTS_AND_EVENTS,
    data::SNAPSHOTS,
    data::APPEND_ONLY_FILE,
    cluster::CLUSTER,
    cluster::REPLICATION,
];

/// Whether the directive with this `name` says how keys are stored, evicted, saved or announced, or how long a script may hold them.
/// In proxy mode that is up to the servers.
#[doc(hidden)]
pub fn concerns_data(name: &str) -> bool {
    const GROUPS: [Group; 4] = [data::MEMORY, data::LAZY_FREE, data::DEFRAGMENTATION, data::ENCODINGS];
    const OTHERS: [&str; 7] = [
        "busy-reply-threshold",
        "notify-keyspace-events",
        "save",
        "appendonly",
        "appendfsync",
        "min-replicas-to-write",
        "min-replicas-max-lag",
    ];
    let mut names = GROUPS.iter().flat_map(|group| group.rows).map(|row| row.name).chain(OTHERS);
    Id::find(name).is_some_and(|id| names.any(|name| name == id.name()))
}

/// Number of directives.
pub const COUNT: usize = {
    let (mut group, mut rows) = (0, 0);
    while group < GROUPS.len() {
        rows += GROUPS[group].rows.len();
        group += 1;
    }
    rows
};

const FLAT: [&Row; COUNT] = {
    let mut flat = [&GROUPS[0].rows[0]; COUNT];
    let (mut group, mut place) = (0, 0);
    while group < GROUPS.len() {
        let mut row = 0;
        while row < GROUPS[group].rows.len() {
            flat[place] = &GROUPS[group].rows[row];
            place += 1;
            row += 1;
        }
        group += 1;
    }
    flat
};

/// All directives in the order of the reference file.
pub static TABLE: [&Row; COUNT] = FLAT;

/// The index of a directive in [`TABLE`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Id(u16);

impl Id {
    /// The id of a directive by its main name, for constants: an unknown name causes a build error.
    ///
    /// # Panics
    /// If the directive does not exist.
    pub const fn of(name: &str) -> Id {
        let mut place = 0;
        while place < COUNT {
            if same(FLAT[place].name, name) {
                return Id(place as u16);
            }
            place += 1;
        }
        panic!("no directive has this name");
    }

    /// Finds a directive by name or alias, ignoring case.
    pub fn find(name: &str) -> Option<Id> {
        let bears = |row: &&Row| {
            row.name.eq_ignore_ascii_case(name) || (row.has_alias() && row.alias.eq_ignore_ascii_case(name))
        };
        TABLE.iter().position(bears).map(|place| Id(place as u16))
    }

    /// All ids in the order of [`TABLE`].
    pub fn all() -> impl Iterator<Item = Id> {
        (0..COUNT as u16).map(Id)
    }

    /// The row of the directive.
    pub const fn row(self) -> &'static Row {
        TABLE[self.place()]
    }

    /// The main name of the directive.
    pub fn name(self) -> &'static str {
        self.row().name
    }

    /// The index of the directive in [`TABLE`].
    pub(super) const fn place(self) -> usize {
        self.0 as usize
    }
}

impl std::fmt::Debug for Id {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

impl Row {
    /// The name or alias of the directive that equals `name`, in lower case.
    pub(super) fn called(&self, name: &[u8]) -> &'static str {
        if self.alias.as_bytes().eq_ignore_ascii_case(name) { self.alias } else { self.name }
    }

    /// Whether the directive has an alias.
    pub fn has_alias(&self) -> bool {
        !self.alias.is_empty()
    }

    const fn alias(mut self, alias: &'static str) -> Row {
        self.alias = alias;
        self
    }

    const fn change(mut self, mutability: Mutability) -> Row {
        self.mutability = mutability;
        self
    }

    const fn immutable(self) -> Row {
        self.change(Mutability::Immutable)
    }

    const fn sensitive(mut self) -> Row {
        self.sensitive = true;
        self
    }

    const fn hidden(mut self) -> Row {
        self.hidden = true;
        self
    }

    const fn reload(mut self) -> Row {
        self.reload = true;
        self
    }

    const fn inert(mut self) -> Row {
        self.inert = true;
        self
    }

    const fn shared(mut self) -> Row {
        self.shared = true;
        self
    }

    const fn clamp(mut self, low: i64, high: i64) -> Row {
        self.clamp = (low, high);
        self
    }
}

impl Kind {
    /// Whether a line in a file may contain several words for this kind.
    pub fn takes_words(self) -> bool {
        matches!(self, Kind::ShutdownWords | Kind::Words(_) | Kind::OutputLimits | Kind::Caches)
    }

    /// Whether values of this kind are stored as numbers.
    pub fn is_number(self) -> bool {
        !matches!(self, Kind::Text(_) | Kind::Directory | Kind::Words(_) | Kind::OutputLimits | Kind::Caches)
    }

    /// Describes the valid values, for error messages.
    pub fn expected(self) -> String {
        match self {
            Kind::Bool => "yes or no".into(),
            Kind::OnlyNo(_) => "no".into(),
            Kind::Int { min, max: i64::MAX } => format!("a whole number from {min}"),
            Kind::Int { min, max } => format!("a whole number from {min} to {max}"),
            Kind::Memory { min: 0, .. } => "a number of bytes such as 1048576, 64kb or 1gb".into(),
            Kind::Memory { min, .. } => {
                format!("a number of bytes such as 1048576, 64kb or 1gb, at least {min}")
            }
            Kind::MemoryOrPercent => "a number of bytes such as 64mb, or a percentage such as 5%".into(),
            Kind::Octal { max } => format!("an octal number up to {max:o}"),
            Kind::Enum(words) => format!("one of {}", words.join(", ")),
            Kind::ShutdownWords => format!("any of {}", value::SHUTDOWN_WORDS.join(", ")),
            Kind::EventClasses => "letters out of KESTIVg$lshzxetdmnA".into(),
            Kind::Text(_) => "one word, in quotes if it has blanks".into(),
            Kind::Directory => "an existing directory".into(),
            Kind::Words(_) => "words like those in the description in conf/shoal.conf".into(),
            Kind::OutputLimits => format!("groups of: {} <hard> <soft> <seconds>", OutputLimits::CLASSES),
            Kind::Caches => "a name and settings, such as: sessions db=1 maxmemory=2gb ttl=20m".into(),
        }
    }
}

const fn same(a: &str, b: &str) -> bool {
    let (a, b) = (a.as_bytes(), b.as_bytes());
    if a.len() != b.len() {
        return false;
    }
    let mut i = 0;
    while i < a.len() {
        if a[i] != b[i] {
            return false;
        }
        i += 1;
    }
    true
}

// Functions and constants for writing the rows.

const fn row(name: &'static str, kind: Kind, default: &'static str, doc: &'static str) -> Row {
    Row {
        name,
        alias: "",
        kind,
        default,
        mutability: Mutability::Free,
        sensitive: false,
        hidden: false,
        reload: false,
        inert: false,
        shared: false,
        clamp: (i64::MIN, i64::MAX),
        doc,
    }
}

const BOOL: Kind = Kind::Bool;
/// Non-negative integers that fit into a C int.
const COUNT31: Kind = Kind::Int { min: 0, max: i32::MAX as i64 };
/// Positive integers that fit into a C int.
const ONE31: Kind = Kind::Int { min: 1, max: i32::MAX as i64 };
/// All integers that fit into a C int.
const INT32: Kind = Kind::Int { min: i32::MIN as i64, max: i32::MAX as i64 };
/// Non-negative integers.
const COUNT63: Kind = Kind::Int { min: 0, max: i64::MAX };
/// Integers from -1, which means "never".
const OR_NEVER: Kind = Kind::Int { min: -1, max: i64::MAX };
const PORT: Kind = Kind::Int { min: 0, max: 65535 };
const BYTES: Kind = Kind::Memory { min: 0, max: i64::MAX };
const TEXT: Kind = Kind::Text(value::any_text);

#[cfg(test)]
mod tests;
