//! The servers that a database stands in front of: the `upstream` directives, and a named cache's settings of the same
//! names.
//!
//! A cache writes commas where a directive has blanks. It takes what it lacks from the directives, but a cache with
//! servers of its own never gets their password.

use super::cache::{Caches, MAX_CACHES, shown};
use super::passwords::{HIDDEN, LOGINS};
use super::table::Id;
use super::{Config, id, to_bytes, value};
use crate::ordered::ColdSort;
use crate::text::address::Address;
use std::collections::BTreeMap;
use std::time::Duration;

/// The directives that describe the servers together.
pub const DIRECTIVES: [Id; 13] = [
    id::UPSTREAM,
    id::UPSTREAM_MODE,
    id::UPSTREAM_WRITES,
    id::UPSTREAM_HASH,
    id::UPSTREAM_DISTRIBUTION,
    id::UPSTREAM_HASH_TAG,
    id::UPSTREAM_TIMEOUT,
    id::UPSTREAM_AUTH,
    id::UPSTREAM_SENTINEL_AUTH,
    id::UPSTREAM_TLS,
    id::UPSTREAM_KEY_PREFIX,
    id::UPSTREAM_EJECT,
    id::UPSTREAM_READ_REPLICAS,
];
/// The setting of a cache that names its database in a Redis.
pub(super) const DB_SETTING: &str = "upstream-db";
const MAX_SERVERS: usize = 1024;

/// What the servers are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Memcached,
    Redis,
    RedisCluster,
    /// Sentinels, which name the one server that has the keys.
    RedisSentinel,
}

impl Kind {
    /// Its word in the directive.
    #[doc(hidden)]
    pub fn name(self) -> &'static str {
        match self {
            Kind::Memcached => "memcached",
            Kind::Redis => "redis",
            Kind::RedisCluster => "redis-cluster",
            Kind::RedisSentinel => "redis-sentinel",
        }
    }

    /// Whether the configured servers only tell which servers have the keys.
    #[doc(hidden)]
    pub fn is_discovered(self) -> bool {
        matches!(self, Kind::RedisCluster | Kind::RedisSentinel)
    }

    fn has_databases(self) -> bool {
        matches!(self, Kind::Redis | Kind::RedisSentinel)
    }
}

/// Where the data is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Here; misses are fetched from the servers.
    Warm,
    /// At the servers.
    Proxy,
}

/// What a write does to its key at the servers, in warm mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    Remove,
    Copy,
}

/// A server as it is configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// For a Unix socket, its path and port 0.
    pub host: String,
    pub port: u16,
    pub weight: u32,
    /// What stands for it when keys are placed, if that is not its address.
    pub name: Option<String>,
}

impl Server {
    /// Parses `host:port[:weight][=name]` or `/path[:weight][=name]`, and tells whether it has a weight.
    fn parse(word: &str) -> Result<(Server, bool), &'static str> {
        const FORM: &str =
            "a server is host:port or the absolute path of a socket, then perhaps :weight and =name";
        let (word, name) = word.split_once('=').map_or((word, None), |(word, name)| (word, Some(name)));
        let (host, port, weight) = if word.starts_with('/') && is_name(word) {
            let (path, weight) = split_weight(word);
            (path, 0, weight)
        } else {
            let is_host = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:%".contains(&byte);
            let (host, rest) = match word.strip_prefix('[') {
                Some(word) => word.split_once("]:"),
                None => word.split_once(':'),
            }
            .filter(|(host, _)| !host.is_empty() && host.bytes().all(is_host))
            .ok_or(FORM)?;
            let (port, weight) = split_weight(rest);
            let port =
                port.parse().ok().filter(|port| *port > 0).ok_or("a port is a number from 1 to 65535")?;
            (host, port, weight)
        };
        if name.is_some_and(|name| !is_name(name)) {
            return Err(FORM);
        }
        let server = Server {
            host: host.into(),
            port,
            weight: (weight.unwrap_or("1").parse().ok().filter(|weight| (1..=1_000_000).contains(weight)))
                .ok_or("a weight is a number from 1 to 1000000")?,
            name: name.map(Into::into),
        };
        Ok((server, weight.is_some()))
    }

    pub fn is_socket(&self) -> bool {
        self.port == 0
    }

    /// `host:port`, or the path of a socket.
    pub fn address(&self) -> String {
        Address { host: self.host.clone(), port: self.port }.to_string()
    }
}

fn split_weight(text: &str) -> (&str, Option<&str>) {
    text.split_once(':').map_or((text, None), |(rest, weight)| (rest, Some(weight)))
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && !name.chars().any(|char| char.is_whitespace() || char.is_control() || char == ',')
}

/// A value of `upstream`.
struct Listed {
    kind: Kind,
    primary_name: Option<String>,
    servers: Vec<Server>,
    /// Whether one of them may be meant as the name of the one before.
    is_ambiguous: bool,
}

/// Parses the words of `upstream`; `None` if there are none.
fn parse_servers(words: &[&str]) -> Result<Option<Listed>, &'static str> {
    let mut words = words.iter().flat_map(|word| word.split_ascii_whitespace());
    let Some(first) = words.next() else { return Ok(None) };
    let mut kinds = [Kind::Memcached, Kind::Redis, Kind::RedisCluster, Kind::RedisSentinel].into_iter();
    let kind = kinds.find(|kind| kind.name().eq_ignore_ascii_case(first));
    let kind =
        kind.ok_or("the first word must be memcached, redis or redis-cluster, or redis-sentinel and a name")?;
    let primary_name = (kind == Kind::RedisSentinel).then(|| {
        let name = words.next().filter(|name| is_name(name) && Server::parse(name).is_err());
        name.map(String::from).ok_or("redis-sentinel needs the name of the primary before the Sentinels")
    });
    let primary_name = primary_name.transpose()?;
    let (mut servers, mut takes_name): (Vec<Server>, bool) = (Vec::new(), false);
    let mut is_ambiguous = false;
    for word in words {
        match servers.last_mut() {
            // As in twemproxy's files: `host:port:weight name`.
            Some(last) if takes_name && !word.contains(':') && !word.starts_with('/') && is_name(word) => {
                (last.name, takes_name) = (Some(word.into()), false);
            }
            last => {
                let (server, has_weight) = Server::parse(word)?;
                // After any other weight this is a server, as stored values leave out only a weight of 1.
                is_ambiguous |= takes_name
                    && last.is_some_and(|last| last.weight == 1)
                    && !has_weight
                    && server.name.is_none();
                takes_name = has_weight && server.name.is_none();
                servers.push(server);
            }
        }
    }
    if !(1..=MAX_SERVERS).contains(&servers.len()) {
        return Err("there must be 1 to 1024 servers");
    }
    let mut names: Vec<String> =
        servers.iter().map(|server| server.name.clone().unwrap_or_else(|| server.address())).collect();
    names.cold_sort();
    if names.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err("two servers have the same name or address");
    }
    Ok(Some(Listed { kind, primary_name, servers, is_ambiguous }))
}

/// Refuses a new value of `upstream` that twemproxy would read otherwise. At a start it passes, as existing files must work.
pub(super) fn check_change(id: Id, given: &[u8]) -> Result<(), &'static str> {
    if id == id::UPSTREAM
        && parse_servers(&[&super::encoding::to_text(given)]).ok().flatten().is_some_and(|it| it.is_ambiguous)
    {
        return Err(
            "an address after host:port:1 may be a name or a server: write host:port=name, or give both a weight",
        );
    }
    Ok(())
}

/// The text to store for `upstream`.
pub(super) fn servers(words: &[&str]) -> Result<String, &'static str> {
    let Some(Listed { kind, primary_name, servers, .. }) = parse_servers(words)? else {
        return Ok(String::new());
    };
    let mut text = kind.name().to_string();
    text.extend(primary_name.map(|name| format!(" {name}")));
    for server in servers {
        let weight = if server.weight == 1 { String::new() } else { format!(":{}", server.weight) };
        let name = server.name.as_ref().map_or_else(String::new, |name| format!("={name}"));
        text += &format!(" {}{weight}{name}", server.address());
    }
    Ok(text)
}

/// The text to store for `upstream-auth`: a password, or a user and a password that may have blanks.
pub(super) fn login(words: &[&str]) -> Result<String, &'static str> {
    match words {
        [user, _, ..] if user.is_empty() || user.contains(' ') => Err("the user must be one word"),
        [password] if password.contains(' ') => Ok(format!("default {password}")),
        _ => Ok(words.join(" ")),
    }
}

/// The text to store for `upstream-key-prefix`.
pub(super) fn key_prefixes(words: &[&str]) -> Result<String, &'static str> {
    let prefixes: Vec<&str> = words.iter().flat_map(|word| word.split_ascii_whitespace()).collect();
    let are_plain = prefixes.iter().all(|prefix| is_name(prefix));
    are_plain.then(|| prefixes.join(" ")).ok_or("a prefix cannot have commas or control characters")
}

/// Checks a value of `upstream-hash-tag`.
pub(super) fn hash_tag(text: &str) -> Result<(), &'static str> {
    let is_pair = text.len() == 2 && text.bytes().all(|byte| byte.is_ascii_graphic());
    if text.is_empty() || is_pair { Ok(()) } else { Err("a hash tag is two characters, such as {}") }
}

/// Everything about the servers of a database. It has no `Debug`, as it holds a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    pub kind: Kind,
    pub mode: Mode,
    pub writes: Writes,
    /// At least one. Those of a Redis Cluster are only the first to be asked for its nodes.
    pub servers: Vec<Server>,
    /// What the Sentinels call the primary, if the servers are Sentinels.
    pub primary_name: Option<String>,
    /// The words of `upstream-hash` and `upstream-distribution`.
    pub hash: String,
    pub distribution: String,
    pub hash_tag: Option<[u8; 2]>,
    pub key_prefixes: Vec<Vec<u8>>,
    /// Neither is set in warm mode, where a miss or an old value from the wrong server would be kept.
    pub ejects: bool,
    pub reads_replicas: bool,
    pub timeout: Duration,
    /// Nothing, a password, or a user and a password.
    pub login: Vec<Vec<u8>>,
    /// The login for Sentinels, if it differs.
    pub sentinel_login: Vec<Vec<u8>>,
    pub is_tls: bool,
    /// The database at the servers, unless it has the same number as here.
    pub db: Option<usize>,
}

impl Settings {
    /// The settings for which `text` gives the valid values; `None` without servers.
    fn of(text: impl Fn(Id) -> String, db: Option<usize>) -> Result<Option<Settings>, String> {
        let Some(Listed { kind, primary_name, servers, .. }) = parse_servers(&[&text(id::UPSTREAM)])? else {
            return Ok(None);
        };
        let [login, sentinel_login] = LOGINS
            .map(&text)
            .map(|login| login.splitn(2, ' ').filter(|_| !login.is_empty()).map(to_bytes).collect());
        let is_proxy = text(id::UPSTREAM_MODE) == "proxy";
        let settings = Settings {
            kind,
            mode: if is_proxy { Mode::Proxy } else { Mode::Warm },
            writes: if text(id::UPSTREAM_WRITES) == "copy" { Writes::Copy } else { Writes::Remove },
            servers,
            hash: text(id::UPSTREAM_HASH),
            distribution: text(id::UPSTREAM_DISTRIBUTION),
            hash_tag: text(id::UPSTREAM_HASH_TAG).as_bytes().try_into().ok(),
            primary_name,
            key_prefixes: text(id::UPSTREAM_KEY_PREFIX).split_ascii_whitespace().map(to_bytes).collect(),
            ejects: is_proxy && !kind.is_discovered() && text(id::UPSTREAM_EJECT) == "yes",
            reads_replicas: is_proxy && kind != Kind::Memcached && text(id::UPSTREAM_READ_REPLICAS) == "yes",
            timeout: Duration::from_millis(text(id::UPSTREAM_TIMEOUT).parse().expect("it is a number")),
            login,
            sentinel_login,
            is_tls: text(id::UPSTREAM_TLS) == "yes",
            db,
        };
        if settings.mode == Mode::Proxy && settings.distribution == "all" {
            return Err("upstream-distribution all names no server for a key, which proxy mode needs".into());
        }
        if settings.is_tls && settings.servers.iter().any(Server::is_socket) {
            return Err("upstream-tls does not work over a Unix socket".into());
        }
        if !kind.has_databases() && db.is_some_and(|db| db != 0) {
            return Err(format!("{DB_SETTING} must be 0 for {}", kind.name()));
        }
        Ok(Some(settings))
    }
}

/// The settings of a cache that concern its servers: their stored values, by name.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Overrides(BTreeMap<&'static str, String>);

impl Overrides {
    /// Applies `setting=given`.
    pub(super) fn set(&mut self, setting: &str, given: &str) -> Result<(), String> {
        let directive = DIRECTIVES.into_iter().find(|id| id.name() == setting);
        let Some(name) = directive.map(Id::name).or((setting == DB_SETTING).then_some(DB_SETTING)) else {
            let known = DIRECTIVES.map(Id::name).join(", ");
            return Err(format!("unknown setting {}; there are {known} and {DB_SETTING}", shown(setting)));
        };
        let text = match directive {
            _ if given == "default" => {
                self.0.remove(name);
                return Ok(());
            }
            _ if given.contains(char::is_whitespace) => return Err(format!("{name} cannot have blanks")),
            None => given.parse::<u32>().map_err(|_| format!("{name} must be a number"))?.to_string(),
            Some(id::UPSTREAM) if given == "none" => String::new(),
            Some(id) => {
                let words: Vec<&str> = match id {
                    id::UPSTREAM | id::UPSTREAM_KEY_PREFIX => given.split(',').collect(),
                    _ if LOGINS.contains(&id) => given.splitn(2, ',').collect(),
                    _ => vec![given],
                };
                let value = value::parse(id.row(), &words, "").map_err(|why| format!("{name}: {why}"))?;
                value::print(id.row().kind, &value)
            }
        };
        self.0.insert(name, text);
        Ok(())
    }

    /// The settings with their values as they are written, the password among them.
    pub(super) fn written(&self) -> impl Iterator<Item = (&'static str, String)> {
        self.0.iter().map(|(name, text)| {
            let is_none = text.is_empty() && *name == id::UPSTREAM.name();
            (*name, if is_none { "none".into() } else { text.replace(' ', ",") })
        })
    }

    /// [`Overrides::written`] without the password.
    pub fn shown(&self) -> impl Iterator<Item = (&'static str, String)> {
        let is_secret = |name| LOGINS.map(Id::name).contains(&name);
        self.written().map(move |(name, text)| (name, if is_secret(name) { HIDDEN.into() } else { text }))
    }
}

impl std::fmt::Debug for Overrides {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.shown()).finish()
    }
}

/// Whether some words have the password of a cache's servers, or a URL, which may have one.
pub fn has_password(words: &[u8]) -> bool {
    words.windows(5).any(|part| part.eq_ignore_ascii_case(b"auth="))
        || words.contains(&b'@')
        || words.windows(3).any(|part| part == b"://")
}

/// The value of a directive for a log: without secrets.
pub fn without_secrets(id: Id, text: &str) -> String {
    if id.row().sensitive {
        return HIDDEN.into();
    }
    let hide = |word: &str| match word.split_once('=') {
        Some((name, _)) if has_password(format!("{name}=").as_bytes()) => format!("{name}={HIDDEN}"),
        _ => word.into(),
    };
    text.split(' ').map(hide).collect::<Vec<_>>().join(" ")
}

impl Config {
    /// The servers of each database; the last element stands for all further ones.
    #[doc(hidden)]
    pub fn upstreams(&self) -> Result<Vec<Option<Settings>>, String> {
        self.upstreams_with(&self.named_caches(), |_| None)
    }

    /// Whether a node with these [`Config::upstreams`] is a proxy. One with only some caches in proxy mode is none, unless new
    /// connections begin in one.
    #[doc(hidden)]
    pub fn is_proxy_of(&self, upstreams: &[Option<Settings>]) -> bool {
        let is_proxied = |db: &Option<Settings>| db.as_ref().is_some_and(|it| it.mode != Mode::Warm);
        upstreams.first().is_some_and(is_proxied)
            || self.choice(id::UPSTREAM_MODE) == "proxy" && upstreams.iter().any(is_proxied)
    }

    /// The set of databases whose caches say `upstream=none`.
    #[doc(hidden)]
    pub fn without_upstream(&self) -> u64 {
        let caches = self.named_caches();
        let own =
            caches.iter().filter(|it| it.upstream.0.get(id::UPSTREAM.name()).is_some_and(String::is_empty));
        own.fold(0, |set, cache| set | 1 << cache.db)
    }

    /// [`Config::upstreams`] as they would be with these `caches`, and with the valid values that are `given` for directives.
    #[doc(hidden)]
    pub fn upstreams_with<'a>(
        &self,
        caches: &Caches,
        given: impl Fn(Id) -> Option<&'a [u8]>,
    ) -> Result<Vec<Option<Settings>>, String> {
        let parsed = |id: Id| value::parse(id.row(), &[&String::from_utf8_lossy(given(id)?)], "").ok();
        let print =
            |id: Id| parsed(id).map_or_else(|| self.print(id), |new| value::print(id.row().kind, &new));
        let mut all = vec![Settings::of(print, None)?; MAX_CACHES + 1];
        for cache in caches.iter().filter(|cache| !cache.upstream.0.is_empty()) {
            let own = &cache.upstream.0;
            let has_servers = own.contains_key(id::UPSTREAM.name());
            let text = |id: Id| match own.get(id.name()) {
                Some(text) => text.clone(),
                None if has_servers && LOGINS.contains(&id) => String::new(),
                None => print(id),
            };
            let db = own.get(DB_SETTING).and_then(|db| db.parse().ok()).or(has_servers.then_some(0));
            all[cache.db] = Settings::of(text, db).map_err(|why| format!("cache '{}': {why}", cache.name))?;
        }
        // Only a Redis has more than one database.
        for settings in &mut all[1..] {
            settings.take_if(|settings| !settings.kind.has_databases() && settings.db.is_none());
        }
        match all
            .iter()
            .flatten()
            .flat_map(|settings| &settings.servers)
            .find(|server| self.listens_at(server))
        {
            Some(own) => Err(format!("the upstream server {} is this node itself", own.address())),
            None => Ok(all),
        }
    }

    /// Whether this node has the address of `server`, as far as `bind` tells.
    fn listens_at(&self, server: &Server) -> bool {
        if server.is_socket() {
            return *self.text(id::UNIXSOCKET) == *server.host;
        }
        let ports = [id::PORT, id::TLS_PORT, id::MEMCACHED_PORT, id::MEMCACHED_TLS_PORT];
        let host = if server.host == "localhost" { "127.0.0.1" } else { &server.host };
        let is_bound = |bound: &str| match bound.trim_start_matches('-') {
            "*" | "0.0.0.0" => host.parse::<std::net::Ipv4Addr>().is_ok_and(|host| host.is_loopback()),
            "::*" | "::" => host == "::1",
            bound => bound == host || bound == server.host,
        };
        ports.into_iter().any(|port| self.int(port) == i64::from(server.port))
            && self.text(id::BIND).split(' ').any(is_bound)
    }
}
