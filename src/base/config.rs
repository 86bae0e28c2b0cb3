//! The configuration: the values of all directives, readable by all threads and changed by CONFIG SET.
//!
//! A single table of directives ([`table`]) is the basis of the file parser, the command line, CONFIG
//! GET/SET/REWRITE and the reference file `conf/shoal.conf`. Numbers, switches and choices are stored in an
//! array of atomics, so `config.int(id::MAXMEMORY)` is a single relaxed load. Texts are behind a lock; they
//! are read during setup, not per command.
//!
//! The configuration does not apply its directives. [`Config::change`] returns which ones have changed; the
//! caller applies the change, and passes it to [`Config::roll_back`] if that fails.
//!
//! Invariant: stored values have passed the validation of their row, so readers need not check them.

use features::{Features, Switches};
use std::borrow::Cow;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU8, AtomicU64, Ordering};

use parking_lot::RwLock;

pub mod acl_file;
#[doc(hidden)]
pub mod allowance;
#[doc(hidden)]
pub mod cache;
mod command_line;
mod complaint;
#[doc(hidden)]
pub mod damage;
mod encoding;
#[doc(hidden)]
pub mod features;
mod file;
pub mod id;
#[doc(hidden)]
pub mod key_patterns;
mod maxmemory;
mod memcached;
mod modules;
#[doc(hidden)]
pub mod networks;
pub mod notify;
#[doc(hidden)]
pub mod optional;
#[doc(hidden)]
pub mod passwords;
#[doc(hidden)]
pub mod persistence;
mod rewrite;
mod secrets;
mod setup;
mod substitute;
pub mod table;
mod twemproxy;
#[doc(hidden)]
pub mod upstream;
mod user_data;
#[doc(hidden)]
pub mod value;

#[doc(hidden)]
pub use command_line::parse_and_check;
pub use command_line::{Startup, parse_command_line};
#[doc(hidden)]
pub use encoding::{odd_space, read as read_text, to_bytes, to_path};
pub use value::{ClientClass, OutputLimit};

use crate::error::Place;
use crate::os;
use crate::text::glob::Glob;
use table::{COUNT, Id, Kind, Mutability, TABLE};
use value::{OutputLimits, Reason, Value};

/// The directives that name a port.
const PORTS: [Id; 9] = [
    id::PORT,
    id::TLS_PORT,
    id::MEMCACHED_PORT,
    id::MEMCACHED_TLS_PORT,
    id::SENTINEL_PORT,
    id::CLUSTER_CLIENT_PORT,
    id::STATE_SERVER_PORT,
    id::ADMIN_PORT,
    id::CLUSTER_PORT,
];

/// The directives that name a port for clients, as opposed to other nodes.
#[doc(hidden)]
pub fn client_ports() -> impl Iterator<Item = Id> {
    PORTS.into_iter().filter(|port| *port != id::CLUSTER_PORT)
}

/// The error of a member that has no [`Config::cluster_port`].
#[doc(hidden)]
pub const NO_CLUSTER_PORT: &str =
    "cluster-port must be set: it is port + 10000 otherwise, and there is no such port";

/// The directives that switch a feature on unless they are 0.
const SWITCHED: [(Id, Features); 2] =
    [(id::MAXMEMORY, Features::MAXMEMORY), (id::MIN_REPLICAS_TO_WRITE, Features::MIN_REPLICAS)];

/// The values of all directives.
pub struct Config {
    /// Values of the directives stored as numbers, by index in the table; 0 for the others. The array is
    /// inline and has a constant length, so that reading a constant index is a single load.
    numbers: [AtomicI64; COUNT],
    /// Values of the other directives, by index in the table. Every change holds the write lock.
    texts: RwLock<Box<[Arc<str>]>>,
    /// The values of `client-output-buffer-limit` as numbers: hard bytes, soft bytes, soft seconds per class.
    output_limits: [[AtomicU64; 3]; 3],
    /// The percentage as which `maxmemory` was given, or 0.
    maxmemory_percent: AtomicU8,
    /// The absolute path of the file from which this configuration was read.
    file: Option<PathBuf>,
    /// The arguments of the `user` lines.
    users: Vec<UserLine>,
    /// The arguments of the `cache` lines.
    caches: Vec<Vec<String>>,
    renamed: Vec<(String, String)>,
    /// Which directives were set at start-up, by index in the table. Some defaults depend on other directives.
    named: [bool; COUNT],
    /// Which of them were set after `file` was read, as by the command line.
    named_later: [bool; COUNT],
    /// The values that directives have got from a file of their own or the environment.
    from_outside: Vec<(Id, Arc<str>)>,
    /// Where the last `join` stood.
    last_join: Option<Place>,
    /// What was given without effect, besides directives that have none.
    ignored: Vec<String>,
    /// What suggests that one of its files is incomplete.
    #[doc(hidden)]
    pub damage: damage::Damage,
    /// Whether protected mode refuses TCP connections from this machine too, as the node is meant for one of its users.
    #[doc(hidden)]
    pub distrusts_loopback: bool,
    /// Whether `cluster-port` 0 means none.
    #[doc(hidden)]
    pub stays_alone: bool,
    /// Whether a login with an empty name means the default user. redis-cli sends that for a URL such as `Node::url` gives.
    #[doc(hidden)]
    pub takes_empty_user: bool,
    /// The caches of the directives, if a program opens others. Then a cache stays although no directive names it.
    #[doc(hidden)]
    pub declared_caches: Option<cache::Caches>,
    /// See [`Config::module_notes`].
    modules: Vec<String>,
    /// The options of memcached, if there are any, until everything is read.
    memcached: Option<memcached::Pending>,
    origins: memcached::Origins,
    /// The features that are on at the node that runs with it. It switches those that are single directives.
    #[doc(hidden)]
    pub switches: Switches,
}

/// The arguments of a `user` line: the name, then ACL rules.
pub type UserLine = Vec<Vec<u8>>;

/// The circumstances of a change.
#[derive(Clone, Copy, Debug, Default)]
pub struct Caller {
    /// Whether the connection comes from this machine.
    pub local: bool,
    /// Whether data is being loaded.
    pub loading: bool,
}

/// Directives that were changed together, with their previous values.
#[derive(Debug)]
#[must_use = "the server has to act on what changed"]
pub struct ConfigChange {
    before: Vec<(Id, Value)>,
    /// Whether the change comes from other nodes or a snapshot, so that this node has to follow as well as it can.
    #[doc(hidden)]
    pub is_adopted: bool,
}

/// The reason why CONFIG SET changed nothing. The message is that of Redis, without the leading `ERR`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetError {
    /// The directive does not exist.
    Unknown(String),
    /// The directive cannot be set to this value, or cannot be changed now.
    Refused {
        /// The name of the directive.
        argument: String,
        /// The reason in the words of Redis.
        reason: Cow<'static, str>,
    },
    /// The directive cannot be changed while data is being loaded. Clients get the same error as for other
    /// commands during that time.
    Loading,
}

/// An address to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BindAddress {
    /// An IP address, a host name, `*` (all IPv4 addresses) or `::*` (all IPv6 addresses).
    pub address: String,
    /// Whether the address may be missing on this machine.
    pub optional: bool,
}

impl Default for Config {
    fn default() -> Config {
        let config = Config {
            numbers: [const { AtomicI64::new(0) }; COUNT],
            texts: RwLock::new(TABLE.iter().map(|_| Arc::from("")).collect()),
            output_limits: Default::default(),
            maxmemory_percent: AtomicU8::new(0),
            file: None,
            users: Vec::new(),
            caches: Vec::new(),
            renamed: Vec::new(),
            named: [false; COUNT],
            named_later: [false; COUNT],
            from_outside: Vec::new(),
            last_join: None,
            ignored: Vec::new(),
            damage: Default::default(),
            distrusts_loopback: false,
            stays_alone: false,
            takes_empty_user: false,
            declared_caches: None,
            modules: Vec::new(),
            memcached: None,
            origins: memcached::Origins::default(),
            switches: Switches::default(),
        };
        let mut texts = config.texts.write();
        for id in Id::all() {
            let row = id.row();
            let words: Vec<&str> = if row.kind.takes_words() && !row.default.is_empty() {
                row.default.split(' ').collect()
            } else {
                vec![row.default]
            };
            // Only the default of `dir` can be invalid: the working directory may have been removed.
            if let Ok(value) = value::parse(row, &words, "") {
                config.store(&mut texts, id, value);
            }
        }
        drop(texts);
        config
    }
}

// Reading.
impl Config {
    /// The value of a number, size (bytes), switch (0 or 1), or choice (index in the list of its row).
    #[inline]
    pub fn int(&self, id: Id) -> i64 {
        debug_assert!(id.row().kind.is_number(), "{id:?} is a text");
        self.numbers[id.place()].load(Ordering::Relaxed)
    }

    /// The value of a switch.
    #[inline]
    pub fn flag(&self, id: Id) -> bool {
        self.int(id) != 0
    }

    /// The value of a number or size as a `usize`; negative values become 0.
    #[inline]
    pub fn size(&self, id: Id) -> usize {
        self.int(id).try_into().unwrap_or(0)
    }

    /// The selected word of a choice; `""` for any other kind.
    pub fn choice(&self, id: Id) -> &'static str {
        match id.row().kind {
            Kind::Enum(words) => words.get(self.int(id) as usize).copied().unwrap_or_default(),
            _ => "",
        }
    }

    /// The value of a text, or of several words separated by spaces. A byte that is not UTF-8 appears as a
    /// character for private use.
    pub fn text(&self, id: Id) -> Arc<str> {
        debug_assert!(!id.row().kind.is_number(), "{id:?} is a number");
        self.texts.read()[id.place()].clone()
    }

    /// The path in a text value, relative to `dir`; `None` if the text is empty.
    pub fn path(&self, id: Id) -> Option<PathBuf> {
        let path = self.text(id);
        (!path.is_empty()).then(|| encoding::to_path(&self.text(id::DIR)).join(encoding::to_path(&path)))
    }

    /// The value in the format of CONFIG GET.
    pub fn print(&self, id: Id) -> String {
        value::print(id.row().kind, &self.value(&self.texts.read(), id))
    }

    /// Whether a directive that says how to shut down has this word.
    #[doc(hidden)]
    pub fn has_word(&self, id: Id, word: &str) -> bool {
        self.print(id).split(' ').any(|other| other == word)
    }

    /// The output limits of a client class.
    #[inline]
    pub fn output_limit(&self, class: ClientClass) -> OutputLimit {
        let [hard, soft, seconds] = &self.output_limits[class as usize];
        OutputLimit {
            hard_bytes: hard.load(Ordering::Relaxed),
            soft_bytes: soft.load(Ordering::Relaxed),
            soft_seconds: seconds.load(Ordering::Relaxed),
        }
    }

    /// The addresses to listen on.
    pub fn bind_addresses(&self) -> Vec<BindAddress> {
        let address = |word: &str| match word.strip_prefix('-') {
            Some(address) => BindAddress { address: address.into(), optional: true },
            None => BindAddress { address: word.into(), optional: false },
        };
        self.text(id::BIND).split_ascii_whitespace().map(address).collect()
    }

    /// The number of worker threads: the configured one, or one per core.
    pub fn workers(&self) -> usize {
        match self.size(id::WORKERS) {
            0 if self.flag(id::GATEWAY) && !self.is_named(id::WORKERS) => 1,
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            workers => workers,
        }
    }

    /// The databases in which writes are acknowledged before replicas have them, one bit each; the last bit
    /// represents all databases from the 64th on.
    pub fn acknowledged_at_once(&self) -> u64 {
        let at_once = |cache: &cache::Cache| cache.acks_at_once.or((!cache.replicated).then_some(true));
        self.named_caches().overriding(value::databases_with(&self.text(id::ACK), "primary"), at_once)
    }

    /// The databases that replicas may read, likewise. Where writes do not wait for them, they might give stale replies.
    #[doc(hidden)]
    pub fn read_locally(&self) -> u64 {
        let all = if self.choice(id::READ_FROM) == "local" { u64::MAX } else { 0 };
        self.named_caches().overriding(all, |cache| cache.reads_locally) & !self.acknowledged_at_once()
    }

    /// The databases with `compression yes`, likewise.
    #[doc(hidden)]
    pub fn compressing(&self) -> u64 {
        let all = if self.flag(id::COMPRESSION) { u64::MAX } else { 0 };
        // A cache's setting may come from a cluster whose other nodes have the feature.
        if optional::HAS_COMPRESSION {
            self.named_caches().overriding(all, |cache| cache.compresses)
        } else {
            0
        }
    }

    /// The unsharded databases, one bit each; the last bit stands for all databases from 63 on.
    #[doc(hidden)]
    pub fn unsharded(&self) -> u64 {
        self.unsharded_with(None, &self.named_caches()).expect("stored values are valid")
    }

    /// What [`Config::unsharded`] would be with these `caches`, and this value of `sharded` if there is one; `None` if
    /// that is invalid.
    #[doc(hidden)]
    pub fn unsharded_with(&self, sharded: Option<&[u8]>, caches: &cache::Caches) -> Option<u64> {
        let present = self.text(id::SHARDED);
        let sharded = sharded.map_or(Ok(&*present), std::str::from_utf8).ok()?;
        let sharded = value::shardings(&sharded.split_whitespace().collect::<Vec<_>>()).ok()?;
        Some(caches.overriding(value::databases_with(&sharded, "no"), |cache| cache.sharded.map(|is| !is)))
    }

    /// Whether `port` is turned off in favour of `tls-port`. Further ports for RESP then have TLS too.
    #[doc(hidden)]
    pub fn is_only_tls(&self) -> bool {
        self.int(id::PORT) == 0 && self.int(id::TLS_PORT) != 0
    }

    /// The port for other nodes: the configured one, or `port` (`tls-port` if that is disabled) plus 10000.
    /// `None` if there is no such port.
    pub fn cluster_port(&self) -> Option<u16> {
        let serving = if self.int(id::PORT) != 0 { self.int(id::PORT) } else { self.int(id::TLS_PORT) };
        match self.int(id::CLUSTER_PORT) {
            _ if self.flag(id::GATEWAY) => None,
            0 if serving == 0 || self.stays_alone => None,
            0 => u16::try_from(serving + 10_000).ok(),
            port => u16::try_from(port).ok(),
        }
    }

    /// The absolute path of the file from which this configuration was read.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// The `user` lines at start-up: for each user the name, then ACL rules, which may contain passwords.
    pub fn users(&self) -> &[UserLine] {
        &self.users
    }

    /// Whether the default user has its rules from a `user` line or the ACL file, and so not from `requirepass`.
    #[doc(hidden)]
    pub fn defines_default_user(&self) -> bool {
        acl_file::path(self).is_some()
            || self.users.iter().any(|line| line.first().is_some_and(|name| name == b"default"))
    }

    /// The `cache` lines at start-up: for each named cache the name, then settings.
    pub fn caches(&self) -> &[Vec<String>] {
        &self.caches
    }

    /// The `rename-command` lines at start-up: the old and the new name in lower case; the new name is empty
    /// if the command is disabled.
    pub fn renamed(&self) -> &[(String, String)] {
        &self.renamed
    }

    /// The directives that have no effect but are not at their defaults, for a message.
    pub fn set_in_vain(&self) -> Option<String> {
        let defaults = Config::default();
        let is_vain = |id: &Id| id.row().inert && self.print(*id) != defaults.print(*id);
        let mut vain: Vec<&str> = Id::all().filter(is_vain).map(Id::name).collect();
        vain.extend(self.ignored.iter().map(String::as_str));
        if self.defines_default_user() && !self.text(id::REQUIREPASS).is_empty() {
            vain.push("requirepass (for clients, beside `user default` or an aclfile)");
        }
        // A default cannot be refused: sample files name it.
        if !os::HAS_TITLES && self.is_named(id::SET_PROC_TITLE) && self.flag(id::SET_PROC_TITLE) {
            vain.push(id::SET_PROC_TITLE.name());
        }
        (!vain.is_empty()).then(|| vain.join(", "))
    }

    /// The reply to CONFIG GET: names and values of all directives that match any of the patterns, without
    /// duplicates.
    ///
    /// Patterns match names and aliases, ignoring case. A pattern without wildcards also finds a hidden
    /// directive, and the reply then contains the name as requested.
    pub fn get(&self, patterns: &[&[u8]]) -> Vec<(String, String)> {
        let mut found: Vec<(String, String)> = Vec::new();
        let mut add = |name: &str, id: Id| {
            if !found.iter().any(|(known, _)| known.eq_ignore_ascii_case(name)) {
                found.push((name.to_string(), self.print(id)));
            }
        };
        let shown = Id::all().filter(|id| !id.row().hidden);
        let names = shown.flat_map(|id| [(id.row().name, id), (id.row().alias, id)]);
        let mut unmatched = Vec::from_iter(names.filter(|(name, _)| !name.is_empty()));
        for pattern in patterns {
            if !pattern.iter().any(|b| b"[*?".contains(b)) {
                let name = std::str::from_utf8(pattern).unwrap_or_default();
                if let Some(id) = Id::find(name) {
                    add(name, id);
                }
                continue;
            }
            let glob = Glob::new(*pattern, true);
            for (name, id) in unmatched.extract_if(.., |(name, _)| glob.matches(name.as_bytes())) {
                add(name, id);
            }
        }
        found
    }

    /// Whether the value of this directive is a secret that must not appear in MONITOR and logs. A mistyped
    /// name counts, too.
    pub fn is_sensitive(name: &[u8]) -> bool {
        std::str::from_utf8(name).is_ok_and(complaint::may_be_secret)
    }

    fn value(&self, texts: &[Arc<str>], id: Id) -> Value {
        if let Some(percent) = self.maxmemory_percent().filter(|_| id == id::MAXMEMORY) {
            Value::Percent(percent)
        } else if id.row().kind.is_number() {
            Value::Number(self.numbers[id.place()].load(Ordering::Relaxed))
        } else {
            Value::Text(texts[id.place()].clone())
        }
    }
}

// Changes at runtime.
impl Config {
    /// CONFIG SET: validates all values, then stores either all or none.
    ///
    /// The result contains the directives whose values have changed. If the caller cannot apply one of them,
    /// it must pass the result to [`Config::roll_back`].
    pub fn change(&self, pairs: &[(&[u8], &[u8])], caller: Caller) -> Result<ConfigChange, SetError> {
        let mut texts = self.texts.write();
        let ids = self.permitted(pairs, caller, &texts)?;
        let mut values = Vec::with_capacity(pairs.len());
        for (&id, &(name, given)) in ids.iter().zip(pairs) {
            upstream::check_change(id, given).map_err(|reason| refused(id.row().called(name), reason))?;
            secrets::check_unpublished(id, given).map_err(|reason| refused(id.row().called(name), reason))?;
            let value = parse_given(id, given, &texts[id.place()]);
            let value = value.map_err(|reason| refused(id.row().called(name), reason))?;
            optional::check(id, &value).map_err(|reason| refused(id.row().called(name), reason))?;
            values.push(value);
        }
        let mut before = Vec::new();
        for (&id, value) in ids.iter().zip(values) {
            let old = self.value(&texts, id);
            if old != value || id.row().reload {
                self.store(&mut texts, id, value);
                before.push((id, old));
            }
        }
        // A port that nobody has asked for closes with `port`. It opens again only at a start.
        if self.int(id::MEMCACHED_PORT) != 0
            && !self.is_named(id::MEMCACHED_PORT)
            && self.avoids_plain_tcp(&texts)
        {
            before.push((id::MEMCACHED_PORT, self.value(&texts, id::MEMCACHED_PORT)));
            self.store(&mut texts, id::MEMCACHED_PORT, Value::Number(0));
        }
        Ok(ConfigChange { before, is_adopted: false })
    }

    /// Stores the valid `text` of a directive that a command other than CONFIG SET has changed.
    #[doc(hidden)]
    pub fn show(&self, id: Id, text: &str) {
        self.store(&mut self.texts.write(), id, Value::Text(text.into()));
    }

    /// Reverts a change.
    pub fn roll_back(&self, change: ConfigChange) {
        let mut texts = self.texts.write();
        for (id, value) in change.before.into_iter().rev() {
            self.store(&mut texts, id, value);
        }
    }

    /// The named directives, if all of them may be changed now.
    fn permitted(
        &self,
        pairs: &[(&[u8], &[u8])],
        caller: Caller,
        texts: &[Arc<str>],
    ) -> Result<Vec<Id>, SetError> {
        let mut ids = Vec::with_capacity(pairs.len());
        let mut loading = false;
        for (place, &(name, given)) in pairs.iter().enumerate() {
            let asked = String::from_utf8_lossy(name);
            let Some(id) = Id::find(&asked) else {
                return Err(SetError::Unknown(asked.into_owned()));
            };
            let row = id.row();
            match row.mutability {
                Mutability::Immutable => return Err(refused(&asked, "can't set immutable config")),
                Mutability::Startup if !self.has_value(texts, id, given) => {
                    return Err(refused(&asked, "can't set immutable config"));
                }
                Mutability::Protected | Mutability::ProtectedNotWhileLoading if !self.unprotected(caller) => {
                    return Err(refused(&asked, "can't set protected config"));
                }
                Mutability::NotWhileLoading | Mutability::ProtectedNotWhileLoading => {
                    loading |= caller.loading
                }
                Mutability::Free | Mutability::Startup | Mutability::Protected => {}
            }
            if pairs[..place].iter().any(|(earlier, _)| earlier.eq_ignore_ascii_case(name)) {
                return Err(refused(&asked, "duplicate parameter"));
            }
            ids.push(id);
        }
        if loading { Err(SetError::Loading) } else { Ok(ids) }
    }

    /// Whether the caller may change protected directives.
    fn unprotected(&self, caller: Caller) -> bool {
        match self.choice(id::ENABLE_PROTECTED_CONFIGS) {
            "yes" => true,
            "local" => caller.local,
            _ => false,
        }
    }

    /// Whether a directive was set at start-up.
    #[doc(hidden)]
    pub fn is_named(&self, id: Id) -> bool {
        self.named[id.place()]
    }

    /// Whether the next start would override what CONFIG REWRITE writes for a directive.
    #[doc(hidden)]
    pub fn overrides_file(&self, id: Id) -> bool {
        self.named_later[id.place()]
    }

    /// Whether `port` is off in favour of TLS or a Unix socket. Whoever configures that does not expect another
    /// port that is open to all.
    fn avoids_plain_tcp(&self, texts: &[Arc<str>]) -> bool {
        let has_tls = [id::TLS_PORT, id::MEMCACHED_TLS_PORT].into_iter().any(|port| self.int(port) != 0);
        let has_socket =
            [id::UNIXSOCKET, id::MEMCACHED_UNIXSOCKET].iter().any(|path| !texts[path.place()].is_empty());
        self.int(id::PORT) == 0 && (has_tls || has_socket)
    }

    fn has_value(&self, texts: &[Arc<str>], id: Id, given: &[u8]) -> bool {
        parse_given(id, given, &texts[id.place()]).is_ok_and(|value| value == self.value(texts, id))
    }

    /// Stores a value. All changes go through this function.
    fn store(&self, texts: &mut [Arc<str>], id: Id, value: Value) {
        match value {
            Value::Percent(percent) => {
                self.store(texts, id, Value::Number(maxmemory::bytes_of(percent)));
                self.maxmemory_percent.store(percent, Ordering::Relaxed);
            }
            Value::Number(number) => {
                if id == id::MAXMEMORY {
                    self.maxmemory_percent.store(0, Ordering::Relaxed);
                }
                self.numbers[id.place()].store(number, Ordering::Relaxed);
                if let Some((_, feature)) = SWITCHED.iter().find(|(own, _)| *own == id) {
                    self.switches.set(*feature, number != 0);
                }
            }
            Value::Text(text) => {
                if matches!(id.row().kind, Kind::OutputLimits) {
                    let limits = OutputLimits::from_canonical(&text);
                    for (limit, [hard, soft, seconds]) in limits.0.iter().zip(&self.output_limits) {
                        hard.store(limit.hard_bytes, Ordering::Relaxed);
                        soft.store(limit.soft_bytes, Ordering::Relaxed);
                        seconds.store(limit.soft_seconds, Ordering::Relaxed);
                    }
                }
                texts[id.place()] = text;
            }
        }
    }
}

impl ConfigChange {
    /// The directives whose values have changed, and those that name a file whose contents may have changed.
    pub fn ids(&self) -> impl Iterator<Item = Id> {
        self.before.iter().map(|(id, _)| *id)
    }

    /// Whether a directive is part of the change.
    pub fn touches(&self, id: Id) -> bool {
        self.ids().any(|changed| changed == id)
    }
}

impl fmt::Debug for Config {
    /// Lists the directives that are not at their defaults, except secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let defaults = Config::default();
        let mut map = f.debug_map();
        for id in Id::all() {
            let value = self.print(id);
            if value != defaults.print(id) {
                map.entry(&id, &upstream::without_secrets(id, &value));
            }
        }
        map.finish()
    }
}

impl fmt::Display for SetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SetError::Unknown(name) => {
                write!(f, "Unknown option or number of arguments for CONFIG SET - '{name}'")
            }
            SetError::Refused { argument, reason } => {
                write!(f, "CONFIG SET failed (possibly related to argument '{argument}') - {reason}")
            }
            SetError::Loading => f.write_str("the dataset is being loaded in memory"),
        }
    }
}

impl std::error::Error for SetError {}

fn refused(argument: &str, reason: impl Into<Reason>) -> SetError {
    SetError::Refused { argument: argument.into(), reason: reason.into() }
}

/// Parses a value given to CONFIG SET: a single argument, which is split at blanks if the directive takes
/// several words.
fn parse_given(id: Id, given: &[u8], current: &str) -> Result<Value, Reason> {
    let given = &*encoding::to_text(given);
    let words: Vec<&str> = match id.row().kind.takes_words() {
        true if given.is_empty() => Vec::new(),
        true => given.split(' ').collect(),
        false => vec![given],
    };
    parse(id, &words, current)
}

/// Parses the words of a directive whose present value is `current`.
fn parse(id: Id, words: &[&str], current: &str) -> Result<Value, Reason> {
    match words {
        [word]
            if id == id::MAXMEMORY
                && let Some(digits) = word.strip_suffix('%') =>
        {
            maxmemory::parse_percent(digits)
        }
        _ => value::parse(id.row(), words, current),
    }
}

#[cfg(test)]
mod tests;
