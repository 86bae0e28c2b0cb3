//! Named caches as they are configured: databases with a name and rules of their own.
//!
//! All caches together are the value of the directive `cache`: for each its name, then `setting=value` words. A line of a
//! file and CACHE SET add a cache or change some of its settings; CONFIG SET replaces them all.
//!
//! Invariant: no two caches of a [`Caches`] have the same name, database or port.

use super::key_patterns::KeyPatterns;
use super::optional::{HAS_COMPRESSION, NO_COMPRESSION};
use super::table::{Id, Kind};
use super::upstream::{Overrides, has_password};
use super::value::print_memory;
use super::{Config, id};
use crate::ordered::ColdSort;
use crate::text::number::{parse_memory, parse_yes_no};
use std::fmt;

/// Caches have databases below this number, as sets of databases are bits of a word whose last bit stands for all others.
pub const MAX_CACHES: usize = 63;
const MAX_NAME_BYTES: usize = 64;
/// The longest duration: ten years.
const MAX_MS: i64 = 3650 * 86_400_000;
const UNITS: [(&str, i64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];
/// The value that leaves a setting to the directive of the same meaning.
const DEFAULT: &str = "default";
/// The database of a cache that has not been given one yet.
const NO_DB: usize = usize::MAX;

/// The words of `maxmemory-policy`.
pub const POLICIES: &[&str] = match id::MAXMEMORY_POLICY.row().kind {
    Kind::Enum(words) => words,
    _ => panic!("the policy is one of several words"),
};

/// A named cache. Numbers are 0 where a setting is off; `None` leaves a setting to the directive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cache {
    pub name: String,
    pub db: usize,
    /// Its quota on each node.
    pub max_bytes: usize,
    /// One of [`POLICIES`].
    pub policy: Option<&'static str>,
    /// The lifetime of keys that are written without one.
    pub ttl_ms: i64,
    /// Whether each use renews a key's lifetime to `ttl_ms`.
    pub sliding: bool,
    /// Whether writes are acknowledged before replicas have them.
    pub acks_at_once: Option<bool>,
    /// Whether replicas answer reads.
    pub reads_locally: Option<bool>,
    /// Whether `pipeline-order` is `all`, which has no effect.
    pub orders_all_writes: Option<bool>,
    pub compresses: Option<bool>,
    pub sharded: Option<bool>,
    pub replicated: bool,
    /// For how long plain writes of a deleted key are dropped.
    pub tombstone_ms: i64,
    /// For how long an expired string is served to all readers but one.
    pub stale_ms: i64,
    /// The keys to which `ttl_ms`, `sliding`, `tombstone_ms` and `stale_ms` apply.
    pub keys: KeyPatterns,
    pub port: u16,
    pub memcached_port: u16,
    pub state_server_port: u16,
    /// The servers that it stands in front of.
    pub upstream: Overrides,
}

impl Cache {
    fn new(name: &str) -> Cache {
        Cache { name: name.into(), db: NO_DB, replicated: true, ..Cache::default() }
    }

    /// All settings but those of `upstream`, with their values as they are written.
    pub fn settings(&self) -> [(&'static str, String); 17] {
        let switch = |on: bool| if on { "yes" } else { "no" };
        let ack = |at_once: bool| if at_once { "primary" } else { "copy" };
        let reader = |is_local: bool| if is_local { "local" } else { "primary" };
        let order = |all: bool| if all { "all" } else { "keys" };
        [
            ("db", self.db.to_string()),
            ("maxmemory", print_memory(self.max_bytes as u64)),
            ("policy", self.policy.unwrap_or(DEFAULT).into()),
            ("ttl", print_duration(self.ttl_ms)),
            ("sliding", switch(self.sliding).into()),
            ("ack", self.acks_at_once.map_or(DEFAULT, ack).into()),
            ("sharded", self.sharded.map_or(DEFAULT, switch).into()),
            ("replicated", switch(self.replicated).into()),
            ("tombstone", print_duration(self.tombstone_ms)),
            ("stale", print_duration(self.stale_ms)),
            ("port", self.port.to_string()),
            ("memcached-port", self.memcached_port.to_string()),
            ("keys", self.keys.to_string()),
            ("state-server-port", self.state_server_port.to_string()),
            ("read-from", self.reads_locally.map_or(DEFAULT, reader).into()),
            ("pipeline-order", self.orders_all_writes.map_or(DEFAULT, order).into()),
            ("compression", self.compresses.map_or(DEFAULT, switch).into()),
        ]
    }

    /// The settings that are not at their defaults, with their values as they are written.
    pub fn written(&self) -> impl Iterator<Item = (&'static str, String)> {
        let settings = self.settings().into_iter().zip(Cache::new("").settings());
        let changed = settings.filter(|(own, default)| own != default).map(|(own, _)| own);
        changed.chain(self.upstream.written())
    }

    /// Applies a word of the form `setting=value`, which is one of these `words`.
    fn set(&mut self, word: &str, words: &[&str]) -> Result<(), String> {
        let Some((setting, value)) = word.split_once('=') else { return Err(no_setting(word, words)) };
        let setting = setting.to_ascii_lowercase();
        if setting.starts_with("upstream") {
            return self.upstream.set(&setting, value);
        }
        if setting == "keys" {
            return KeyPatterns::parse(value).map(|keys| self.keys = keys);
        }
        let value = value.to_ascii_lowercase();
        let must_be = |what: &str| format!("{setting} must be {what}, not {}", shown(&value));
        let switch = || parse_yes_no(value.as_bytes()).ok_or_else(|| must_be("yes or no"));
        let duration = || {
            let what = "a duration such as 500ms, 30s, 20m, 12h or 7d, of at most ten years";
            parse_duration(&value).ok_or_else(|| must_be(what))
        };
        let port = || digits(&value).ok_or_else(|| must_be("a number from 0 to 65535"));
        match (&*setting, &*value) {
            ("db", _) => {
                let db = digits(&value).filter(|db| *db < MAX_CACHES);
                let db = db.ok_or_else(|| must_be(&format!("a number from 0 to {}", MAX_CACHES - 1)))?;
                if ![NO_DB, db].contains(&self.db) {
                    return Err(format!("it has database {}, and cannot move to another", self.db));
                }
                self.db = db;
            }
            ("maxmemory", _) => {
                let bytes = parse_memory(value.as_bytes()).filter(|_| !value.is_empty());
                let bytes = bytes.and_then(|bytes| isize::try_from(bytes).ok());
                self.max_bytes = bytes.ok_or_else(|| must_be("a number of bytes such as 64mb"))? as usize;
            }
            ("policy", DEFAULT) => self.policy = None,
            ("policy", _) => {
                let policy = POLICIES.iter().find(|policy| **policy == value);
                self.policy =
                    Some(policy.ok_or_else(|| must_be(&format!("one of {}", POLICIES.join(", "))))?);
            }
            ("ttl", _) => self.ttl_ms = duration()?,
            ("sliding", _) => self.sliding = switch()?,
            ("ack", DEFAULT) => self.acks_at_once = None,
            ("ack", "copy" | "primary") => self.acks_at_once = Some(value == "primary"),
            ("ack", _) => return Err(must_be("copy or primary")),
            ("read-from", DEFAULT) => self.reads_locally = None,
            ("read-from", "primary" | "local") => self.reads_locally = Some(value == "local"),
            ("read-from", _) => return Err(must_be("primary or local")),
            ("pipeline-order", DEFAULT) => self.orders_all_writes = None,
            ("pipeline-order", "keys" | "all") => self.orders_all_writes = Some(value == "all"),
            ("pipeline-order", _) => return Err(must_be("keys or all")),
            ("compression", DEFAULT) => self.compresses = None,
            ("compression", _) => self.compresses = Some(switch()?),
            ("sharded", DEFAULT) => self.sharded = None,
            ("sharded", _) => self.sharded = Some(switch()?),
            ("replicated", _) => self.replicated = switch()?,
            ("tombstone", _) => self.tombstone_ms = duration()?,
            ("stale", _) => self.stale_ms = duration()?,
            ("port", _) => self.port = port()?,
            ("memcached-port", _) => self.memcached_port = port()?,
            ("state-server-port", _) => self.state_server_port = port()?,
            _ => {
                let known = self.settings().map(|(name, _)| name).join(", ");
                return Err(format!("unknown setting {}; the settings are {known}", shown(&setting)));
            }
        }
        Ok(())
    }

    /// Checks that the settings fit each other and those of the `others`.
    fn check<'c>(&self, others: impl Iterator<Item = &'c Cache>) -> Result<(), String> {
        if self.db == NO_DB {
            return Err("a new cache needs a database, such as db=1".into());
        }
        if self.sliding && self.ttl_ms == 0 {
            return Err("sliding=yes needs a ttl".into());
        }
        if !self.replicated && self.acks_at_once == Some(false) {
            return Err("ack=copy needs a copy, and replicated=no keeps none".into());
        }
        if self.reads_locally == Some(true) && (!self.replicated || self.acks_at_once == Some(true)) {
            return Err("read-from=local needs replicated=yes and ack=copy, or reads could be stale".into());
        }
        if self.port != 0 && self.port == self.memcached_port {
            return Err(format!("port and memcached-port are both {}", self.port));
        }
        if self.ports().filter(|port| *port == self.state_server_port).count() > 1 {
            return Err(format!("state-server-port {} is another of its ports", self.state_server_port));
        }
        for other in others {
            if other.db == self.db {
                return Err(format!("database {} belongs to cache '{}'", self.db, other.name));
            }
            if let Some(port) = self.ports().find(|port| other.ports().any(|theirs| theirs == *port)) {
                return Err(format!("port {port} belongs to cache '{}'", other.name));
            }
        }
        Ok(())
    }

    pub fn ports(&self) -> impl Iterator<Item = u16> {
        [self.port, self.memcached_port, self.state_server_port].into_iter().filter(|port| *port != 0)
    }
}

impl fmt::Display for Cache {
    /// Writes the name and the settings that are not at their defaults.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        self.written().try_for_each(|(setting, value)| write!(f, " {setting}={value}"))
    }
}

/// All caches, in the order of their databases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caches(Vec<Cache>);

impl Caches {
    /// Parses a value of the directive.
    pub fn parse(value: &str) -> Result<Caches, String> {
        let mut caches = Caches::default();
        caches.extend(&value.split_ascii_whitespace().collect::<Vec<_>>())?;
        Ok(caches)
    }

    /// Applies `words`: names of caches, each followed by settings.
    pub(super) fn extend(&mut self, words: &[&str]) -> Result<(), String> {
        for (place, group) in words.chunk_by(|_, next| next.contains('=')).enumerate() {
            let (name, settings) = (group[0], &group[1..]);
            let has_db = |word: &&str| word.to_ascii_lowercase().starts_with("db=");
            if place > 0 && !settings.iter().any(has_db) {
                return Err(no_setting(name, words));
            }
            self.set(name, settings)?;
        }
        Ok(())
    }

    /// Adds a cache, or changes some of its `settings`. After an error nothing has changed.
    pub fn set(&mut self, name: &str, settings: &[&str]) -> Result<(), String> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
        if !(1..=MAX_NAME_BYTES).contains(&name.len())
            || !name.bytes().all(is_allowed)
            || name.starts_with('-')
        {
            return Err(format!(
                "{} is not a name for a cache: use 1 to {MAX_NAME_BYTES} letters, digits, '_', '.' and '-', and do not begin with '-'",
                shown(name)
            ));
        }
        let mut cache =
            self.iter().find(|cache| cache.name == name).map_or_else(|| Cache::new(name), Cache::clone);
        let applied = settings.iter().try_for_each(|word| cache.set(word, settings));
        let checked = applied.and_then(|()| cache.check(self.iter().filter(|other| other.name != name)));
        checked.map_err(|why| format!("cache '{name}': {why}"))?;
        self.remove(name);
        self.0.insert(self.0.partition_point(|other| other.db < cache.db), cache);
        Ok(())
    }

    /// Removes the cache with this `name`, if there is one.
    pub fn remove(&mut self, name: &str) {
        self.0.retain(|cache| cache.name != name);
    }

    /// The caches.
    pub fn iter(&self) -> impl Iterator<Item = &Cache> {
        self.0.iter()
    }

    /// A set of `databases`, one bit each, with those added or removed whose caches make a `choice`.
    pub fn overriding(&self, databases: u64, choice: impl Fn(&Cache) -> Option<bool>) -> u64 {
        self.iter().fold(databases, |databases, cache| match choice(cache) {
            Some(true) => databases | 1 << cache.db,
            Some(false) => databases & !(1 << cache.db),
            None => databases,
        })
    }

    /// The databases whose keys have no replicas, one bit each.
    pub fn unreplicated(&self) -> u64 {
        self.overriding(0, |cache| Some(!cache.replicated))
    }

    /// These caches as another site has them, whose `own` caches of the same names give the ports and upstream servers.
    pub fn at_site_with(&self, own: &Caches) -> Caches {
        let moved = self.iter().map(|cache| {
            let Cache { port, memcached_port, state_server_port, upstream, .. } =
                own.iter().find(|own| own.name == cache.name).cloned().unwrap_or_default();
            Cache { port, memcached_port, state_server_port, upstream, ..cache.clone() }
        });
        Caches(moved.collect())
    }

    /// Whether `other` has neither the name nor the database nor a port of one of these.
    pub fn has_room_for(&self, other: &Cache) -> bool {
        self.iter().all(|own| own.name != other.name) && other.check(self.iter()).is_ok()
    }

    /// These caches, and those of the `others` that they have room for.
    pub fn beside(&self, others: &Caches) -> Caches {
        let mut all = Vec::from_iter(
            self.iter().chain(others.iter().filter(|other| self.has_room_for(other))).cloned(),
        );
        all.cold_sort_by_key(|cache| cache.db);
        Caches(all)
    }

    /// The sum of the quotas, in bytes.
    pub fn quota_bytes(&self) -> usize {
        self.iter().fold(0, |sum, cache| sum.saturating_add(cache.max_bytes))
    }

    /// Checks that the quotas fit into a `maxmemory` of `limit` bytes, which is `whose`.
    pub fn check_quotas(&self, limit: usize, whose: &str) -> Result<(), String> {
        if limit == 0 || self.quota_bytes() <= limit {
            return Ok(());
        }
        let [quotas, limit] = [self.quota_bytes(), limit].map(|bytes| print_memory(bytes as u64));
        Err(format!("the quotas of the caches add up to {quotas}, and {whose} maxmemory is {limit}"))
    }
}

impl fmt::Display for Caches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(Cache::to_string).collect::<Vec<_>>().join(" "))
    }
}

impl Config {
    /// The named caches.
    #[doc(hidden)]
    pub fn named_caches(&self) -> Caches {
        Caches::parse(&self.text(id::CACHE)).expect("stored values are valid")
    }

    /// Whether a lone node takes the cache with this `name` from its snapshot or log, rather than from its directives.
    #[doc(hidden)]
    pub fn restores_cache(&self, name: &str) -> bool {
        match &self.declared_caches {
            Some(declared) => declared.iter().all(|cache| cache.name != name),
            None => !self.is_named(id::CACHE),
        }
    }

    /// The port on which this node listens for a cache that is configured with `port`; `None` if there is no such port.
    #[doc(hidden)]
    pub fn cache_port(&self, port: u16) -> Option<u16> {
        u16::try_from(i64::from(port) + self.int(id::CACHE_PORT_OFFSET)).ok().filter(|_| port != 0)
    }

    /// Checks that the caches fit the other directives.
    #[doc(hidden)]
    pub fn check_caches(&self) -> Result<(), String> {
        self.check_places_of_caches()?;
        if let Some(cache) =
            self.named_caches().iter().find(|cache| cache.compresses == Some(true) && !HAS_COMPRESSION)
        {
            return Err(format!("cache '{}': {NO_COMPRESSION}", cache.name));
        }
        self.named_caches().check_quotas(self.size(id::MAXMEMORY), "this node's")
    }

    /// Checks that this node has the databases and the ports of the caches.
    #[doc(hidden)]
    pub fn check_places_of_caches(&self) -> Result<(), String> {
        let (caches, databases) = (self.named_caches(), self.size(id::DATABASES));
        for cache @ Cache { name, db, .. } in caches.iter() {
            if *db >= databases {
                return Err(format!(
                    "cache '{name}': there is no database {db}, as databases is {databases}"
                ));
            }
            for port in cache.ports() {
                let beyond = || format!("cache '{name}': port {port} plus cache-port-offset is above 65535");
                let port = self.cache_port(port).ok_or_else(beyond)?;
                let has_it = |own: &Id| match *own {
                    id::CLUSTER_PORT => self.cluster_port() == Some(port),
                    own => self.int(own) == i64::from(port),
                };
                if let Some(own) = super::PORTS.into_iter().find(has_it) {
                    return Err(format!("cache '{name}': {port} is this node's {}", own.name()));
                }
            }
        }
        Ok(())
    }
}

/// A user's text in quotes, shortened and without control characters, for a message.
pub fn shown(text: &str) -> String {
    let start: String = text.chars().take(MAX_NAME_BYTES + 1).flat_map(char::escape_debug).collect();
    format!("'{start}'")
}

/// Whether `word` is `setting=value` with a setting that caches have. Any other may be a mistyped password.
pub fn is_setting(word: &[u8]) -> bool {
    let own = Cache::new("").settings().map(|(name, _)| name);
    let of_upstream = super::upstream::DIRECTIVES.map(Id::name);
    let mut names = own.into_iter().chain(of_upstream).chain([super::upstream::DB_SETTING]);
    let Some(end) = memchr::memchr(b'=', word) else { return false };
    names.any(|name| word[..end].eq_ignore_ascii_case(name.as_bytes()))
}

/// The error for a `word` that is no setting. If one of the `words` has a password, it may be a part of that.
fn no_setting(word: &str, words: &[&str]) -> String {
    let is_secret = words.iter().any(|word| has_password(word.as_bytes()));
    format!("{} is not of the form setting=value", if is_secret { "a word".into() } else { shown(word) })
}

fn digits<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?
}

/// Parses a whole number and its unit into ms. Without a unit, it is seconds.
fn parse_duration(text: &str) -> Option<i64> {
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let (_, unit_ms) = UNITS.iter().find(|(name, _)| *name == if unit.is_empty() { "s" } else { unit })?;
    number.parse::<i64>().ok()?.checked_mul(*unit_ms).filter(|ms| *ms <= MAX_MS)
}

fn print_duration(ms: i64) -> String {
    let unit = UNITS.iter().find(|(_, unit_ms)| ms > 0 && ms % unit_ms == 0);
    unit.map_or_else(|| "0".into(), |(name, unit_ms)| format!("{}{name}", ms / unit_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_canonical_form_is_short_ordered_and_parses_to_the_same() {
        let given =
            "b DB=2 ttl=90 sliding=YES stale=1500ms policy=default a db=0 maxmemory=2048mb replicated=no";
        let caches = Caches::parse(given).unwrap();
        let printed = "a db=0 maxmemory=2gb replicated=no b db=2 ttl=90s sliding=yes stale=1500ms";
        assert_eq!(caches.to_string(), printed);
        assert_eq!(Caches::parse(printed), Ok(caches));
    }

    #[test]
    fn durations_are_whole_numbers_with_a_unit() {
        for (text, ms) in [("0", 0), ("7", 7000), ("5ms", 5), ("20m", 1_200_000), ("3650d", MAX_MS)] {
            assert_eq!(parse_duration(text), Some(ms), "{text}");
        }
        for text in ["", "s", "-1s", "+1s", "1.5h", "1 s", "1w", "3651d", "99999999999999999999", "1é"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }
}
