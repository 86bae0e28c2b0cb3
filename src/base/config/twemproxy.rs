//! twemproxy's `nutcracker.yml`: each pool becomes a cache in proxy mode.
//!
//! twemproxy has an address and a password for each pool, and Shoal one for all. So the file is read after the directives: if
//! the pools differ, a directive has to decide.

mod yaml;

use super::cache::{MAX_CACHES, shown};
use super::encoding::{self, to_text};
use super::table::Id;
use super::upstream::{self, Overrides};
use super::{Config, file, id};
use crate::error::{Error, Place};
use crate::ordered::ColdSort;
use crate::text::address::Address;
use std::path::{Path, PathBuf};
use yaml::{Complaint, Entry, Settings, Value};

/// Settings for twemproxy's connections and retries, which Shoal arranges itself. The log names those that a file has.
const WITHOUT_EFFECT: [&str; 8] = [
    "backlog",
    "client_connections",
    "preconnect",
    "reuseport",
    "server_connections",
    "server_failure_limit",
    "server_retry_timeout",
    "tcpkeepalive",
];

enum Listen {
    Port { host: String, port: u16 },
    Socket { path: String, mode: Option<String> },
}

struct Pool {
    name: String,
    listen: Listen,
    is_redis: bool,
    /// What both its clients and its servers are asked for; empty for nothing.
    password: String,
    upstream: Overrides,
}

/// Whether a file is twemproxy's, by its lines. The name alone does not tell, as a redis.conf may have any. But
/// it decides for a file without lines, which a failed template leaves.
pub(super) fn is_its_file(path: &Path) -> bool {
    let is_yaml =
        path.extension().is_some_and(|it| it.eq_ignore_ascii_case("yml") || it.eq_ignore_ascii_case("yaml"));
    // A pipe can be read only once.
    let Some(Ok(text)) = path.is_file().then(|| read(path)) else { return false };
    let mut first_words =
        text.lines().filter_map(|line| line.split_whitespace().next()).filter(|word| !word.starts_with('#'));
    if first_words.clone().next().is_none() {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        return is_yaml || name.contains("nutcracker") || name.contains("twemproxy");
    }
    first_words.clone().any(|word| word.starts_with("servers:"))
        || is_yaml
            && first_words.next().is_some_and(|word| !file::is_directive(word.trim_matches(['"', '\''])))
}

/// Adds the pools in these files to a configuration.
pub(super) fn load(config: &mut Config, paths: &[PathBuf]) -> Result<(), Error> {
    let mut pools = Vec::new();
    for path in paths {
        let text = read(path)?;
        config.damage.note_pools(text.as_bytes());
        let parsed = parse(&text, &mut config.ignored);
        pools.extend(parsed.map_err(|(line, why)| {
            Error::Conflict(format!("{}: {why}", Place::File { path: path.clone(), line }))
        })?);
    }
    if pools.is_empty() { Ok(()) } else { apply(config, pools).map_err(Error::Conflict) }
}

fn read(path: &Path) -> Result<String, Error> {
    let bytes = encoding::read(path).map_err(|source| Error::Read { path: path.into(), source })?;
    Ok(to_text(&bytes))
}

fn parse(text: &str, ignored: &mut Vec<String>) -> Result<Vec<Pool>, Complaint> {
    let pools = yaml::parse(text)?;
    let is_used =
        |name: &&str| pools.iter().flat_map(|pool| &pool.value).any(|setting| setting.name == *name);
    ignored.extend(WITHOUT_EFFECT.into_iter().filter(is_used).map(String::from));
    let named = |pool: &Entry<Settings>| {
        Pool::of(pool).map_err(|(line, why)| (line, format!("pool {}: {why}", shown(&pool.name))))
    };
    pools.iter().map(named).collect()
}

impl Pool {
    fn of(entry: &Entry<Settings>) -> Result<Pool, Complaint> {
        let (mut listen, mut servers, mut is_redis, mut password) = (None, None, false, String::new());
        let mut upstream = Overrides::default();
        for Entry { line, name, value } in &entry.value {
            let applied = match (&**name, value) {
                ("servers", Value::List(list)) => {
                    let words =
                        list.iter().map(|(line, text)| server(text).map_err(|why| (*line, why.to_string())));
                    servers = Some(words.collect::<Result<Vec<_>, _>>()?.join(","));
                    Ok(())
                }
                ("servers", _) => Err("it must be a list".into()),
                ("listen", Value::Text(text)) => Listen::parse(text).map(|parsed| listen = Some(parsed)),
                ("redis", Value::Text(text)) => switch(text).map(|is_on| is_redis = is_on),
                ("redis_auth", Value::Text(text)) => {
                    password.clone_from(text);
                    // A cache reads a comma as the end of a user's name, and `default` as no value.
                    let user = if text.contains(',') || text == "default" { "default," } else { "" };
                    upstream.set("upstream-auth", &format!("{user}{text}"))
                }
                ("auto_eject_hosts", Value::Text(text)) => switch(text)
                    .and_then(|is_on| upstream.set("upstream-eject", if is_on { "yes" } else { "no" })),
                ("hash" | "hash_tag" | "distribution" | "timeout" | "redis_db", Value::Text(text)) => {
                    upstream.set(
                        &format!("upstream-{}", name.trim_start_matches("redis_").replace('_', "-")),
                        text,
                    )
                }
                (name, Value::Text(_)) if WITHOUT_EFFECT.contains(&name) => Ok(()),
                (_, Value::Text(_)) => Err("this setting is not supported".into()),
                (_, Value::List(_)) => Err("this setting is not supported, or takes no list".into()),
            };
            applied.map_err(|why| (*line, format!("{}: {why}", shown(name))))?;
        }
        let wrong = |why: &str| (entry.line, why.to_string());
        if !is_redis && !password.is_empty() {
            return Err(wrong("redis_auth needs redis: true"));
        }
        let kind = if is_redis { "redis" } else { "memcached" };
        let servers = servers.ok_or_else(|| wrong("servers is missing"))?;
        upstream.set("upstream", &format!("{kind},{servers}")).map_err(|why| wrong(&why))?;
        let name =
            entry.name.replace(|char: char| !char.is_ascii_alphanumeric() && !"-.".contains(char), "_");
        Ok(Pool {
            name,
            listen: listen.ok_or_else(|| wrong("listen is missing"))?,
            is_redis,
            password,
            upstream,
        })
    }
}

impl Listen {
    fn parse(text: &str) -> Result<Listen, String> {
        if text.starts_with('/') {
            let (path, mode) =
                text.rsplit_once(' ').map_or((text, None), |(path, mode)| (path, Some(mode.into())));
            return Ok(Listen::Socket { path: path.trim_end().into(), mode });
        }
        let (host, port) = Address::split(text)
            .filter(|(host, port)| !host.is_empty() && *port > 0)
            .ok_or("it must be host:port, or the absolute path of a socket")?;
        Ok(Listen::Port { host: if host == "localhost" { "127.0.0.1" } else { host }.into(), port })
    }

    fn host(&self) -> Option<&str> {
        if let Listen::Port { host, .. } = self { Some(host) } else { None }
    }
}

fn switch(text: &str) -> Result<bool, String> {
    match &*text.to_ascii_lowercase() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => Err("it must be true or false".into()),
    }
}

/// The word of `upstream` for `host:port:weight name`.
fn server(text: &str) -> Result<String, &'static str> {
    const FORM: &str = "a server is host:port:weight or /path:weight, and perhaps a name without blanks";
    let (address, name) = match text.split_whitespace().collect::<Vec<_>>()[..] {
        [address] => (address, String::new()),
        [address, name] => (address, format!("={name}")),
        _ => return Err(FORM),
    };
    let word = match address.rsplitn(3, ':').collect::<Vec<_>>()[..] {
        [weight, port, host] => format!("[{}]:{port}:{weight}{name}", host.trim_matches(['[', ']'])),
        [_, path] if path.starts_with('/') => format!("{address}{name}"),
        _ => return Err(FORM),
    };
    upstream::servers(&["redis", &word]).map(|_| word)
}

fn apply(config: &mut Config, mut pools: Vec<Pool>) -> Result<(), String> {
    let hosts = pools.iter().filter_map(|pool| Some((pool, pool.listen.host()?)));
    share(config, id::BIND, "the host of listen", hosts)?;
    share(config, id::REQUIREPASS, "redis_auth", pools.iter().map(|pool| (pool, &*pool.password)))?;
    // The clients of a Unix socket begin in database 0.
    pools.cold_sort_by_key(|pool| pool.listen.host().is_some());
    let mut caches = config.named_caches();
    for Pool { name, listen, is_redis, upstream, .. } in &pools {
        if caches.iter().any(|cache| cache.name == *name) {
            return Err(format!("pool '{name}': another pool or cache has this name"));
        }
        let db = (0..MAX_CACHES).find(|db| caches.iter().all(|cache| cache.db != *db));
        let db =
            db.ok_or_else(|| format!("pool '{name}': there can be only {MAX_CACHES} pools and caches"))?;
        let mut words = vec![format!("db={db}"), "upstream-mode=proxy".into()];
        words.extend(upstream.written().map(|(setting, value)| format!("{setting}={value}")));
        match listen {
            Listen::Port { port, .. } => {
                words.push(format!("{}={port}", if *is_redis { "port" } else { "memcached-port" }))
            }
            Listen::Socket { path, mode } if db == 0 => {
                set_unless_named(
                    config,
                    if *is_redis { id::UNIXSOCKET } else { id::MEMCACHED_UNIXSOCKET },
                    path,
                )?;
                mode.iter().try_for_each(|mode| set_unless_named(config, id::UNIXSOCKETPERM, mode))?;
            }
            Listen::Socket { .. } => {
                return Err(format!(
                    "pool '{name}': listen: only one pool can have a Unix socket, and it needs database 0"
                ));
            }
        }
        caches.set(name, &words.iter().map(String::as_str).collect::<Vec<_>>())?;
    }
    config.assign(id::CACHE, &[&caches.to_string()])?;
    // Nothing is served that the file does not ask for.
    config.preset(id::DATABASES, &caches.iter().map(|cache| cache.db + 1).max().unwrap_or(1).to_string());
    config.preset(id::PORT, "0");
    config.preset(id::MEMCACHED_PORT, "0");
    config.preset(id::SAVE, "");
    // Clients of RESP can reconfigure the node, which those of twemproxy cannot.
    if caches.iter().all(|cache| cache.port == 0)
        && config.int(id::PORT) == 0
        && config.int(id::TLS_PORT) == 0
    {
        config.preset(id::PROTECTED_MODE, "no");
    }
    // CONFIG REWRITE would copy the pools into the other file, where the next start finds them twice.
    config.file = None;
    Ok(())
}

/// Gives a `directive` the value that all pools have for a `setting`.
fn share<'p>(
    config: &mut Config,
    directive: Id,
    setting: &str,
    mut values: impl Iterator<Item = (&'p Pool, &'p str)>,
) -> Result<(), String> {
    let Some((first, value)) = values.next() else { return Ok(()) };
    match values.find(|(_, other)| *other != value) {
        Some((other, _)) if !config.is_named(directive) => Err(format!(
            "pools '{}' and '{}' differ in {setting}, and a node has one for all its clients: choose it with --{}, or split the file",
            first.name,
            other.name,
            directive.name()
        )),
        _ => set_unless_named(config, directive, value),
    }
}

fn set_unless_named(config: &mut Config, directive: Id, value: &str) -> Result<(), String> {
    if config.is_named(directive) || value.is_empty() {
        return Ok(());
    }
    config
        .assign(directive, &[value])
        .map_err(|why| format!("{}, as a pool sets it: {why}", directive.name()))
}
