//! memcached's options, on the command line or as the lines of Debian's `memcached.conf`.
//!
//! Each option sets the directive that means the same. A node that stands in for memcached ([`Origins`]) also
//! gets memcached's defaults: see [`finish`].

use std::net::{IpAddr, SocketAddr};

use super::complaint::{closest, name_in};
use super::file::is_directive;
use super::table::Id;
use super::{Config, Reason, id};
use crate::error::{BadDirective, Error, Place};

/// The options: the letter, the long name, and whether a value follows.
const OPTIONS: [(char, &str, bool); 34] = [
    ('p', "port", true),
    ('U', "udp-port", true),
    ('s', "unix-socket", true),
    ('a', "unix-mask", true),
    ('A', "enable-shutdown", false),
    ('l', "listen", true),
    ('d', "daemon", false),
    ('r', "enable-coredumps", false),
    ('u', "user", true),
    ('m', "memory-limit", true),
    ('M', "disable-evictions", false),
    ('c', "conn-limit", true),
    ('k', "lock-memory", false),
    ('v', "verbose", false),
    ('P', "pidfile", true),
    ('f', "slab-growth-factor", true),
    ('n', "slab-min-size", true),
    ('L', "enable-largepages", false),
    ('D', "", true),
    ('t', "threads", true),
    ('R', "max-reqs-per-event", true),
    ('C', "disable-cas", false),
    ('b', "listen-backlog", true),
    ('B', "protocol", true),
    ('I', "max-item-size", true),
    ('S', "enable-sasl", false),
    ('F', "disable-flush-all", false),
    ('X', "disable-dumping", false),
    ('W', "disable-watch", false),
    ('Y', "auth-file", true),
    ('Z', "enable-ssl", false),
    ('o', "extended", true),
    ('e', "memory-file", true),
    ('N', "napi-ids", true),
];

/// An option as given: its letter, and its value or "".
pub(super) type Given = (char, String);

/// The options whose meaning depends on others.
#[derive(Default)]
pub(super) struct Pending {
    /// The addresses of `-l`, some with a port.
    addresses: Vec<(String, Option<u16>)>,
    /// The value of `-p`.
    port: Option<i64>,
    has_tls: bool,
}

/// Where something was given. A file says more about what a node is than its command line does.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    #[default]
    Nowhere,
    CommandLine,
    File,
}

impl Origin {
    fn of(place: &Place) -> Origin {
        if matches!(place, Place::CommandLine) { Origin::CommandLine } else { Origin::File }
    }
}

/// Tells a node that stands in for memcached from one that only borrows an option, as in `shoal redis.conf -d`.
/// memcached's defaults evict keys and open the node to all, so the latter must not get them.
#[derive(Default)]
pub(super) struct Origins {
    directives: Origin,
    /// Of `-m`, `-p` and `-s`, which describe memcached's service, and not just a process.
    service: Origin,
}

impl Origins {
    /// Notes a directive, unless memcached's users have it too: in Debian's file, or in that of the image.
    pub(super) fn note_directive(&mut self, place: &Place, words: &[String]) {
        if words[0] != "logfile" && !["bind * -::*", "protected-mode no"].contains(&words.join(" ").as_str())
        {
            self.directives = self.directives.max(Origin::of(place));
        }
    }

    /// Notes the name of the server that the arguments were written for.
    pub(super) fn note_program(&mut self, name: &str) {
        match name {
            "shoal" => {}
            "memcached" => self.service = Origin::File,
            _ => self.directives = Origin::File,
        }
    }

    /// Whether options on the command line can no longer make the node stand in for memcached.
    pub(super) fn excludes_memcached(&self) -> bool {
        self.directives > self.service.max(Origin::CommandLine)
    }

    fn is_memcached(&self) -> bool {
        self.service >= self.directives
    }
}

/// Whether `name` is the long name of an option, and not that of a directive.
pub(super) fn is_long_option(name: &str) -> bool {
    !name.is_empty() && !is_directive(name) && OPTIONS.into_iter().any(|(_, long, _)| long == name)
}

/// Whether `arg` is an option even among the words of a directive, which may begin with a dash: `-m`, `-m64`,
/// `-vv`.
pub(super) fn is_plain_option(arg: &str) -> bool {
    let is = |(letter, ..): (char, &str, bool)| {
        let rest = arg.strip_prefix('-').and_then(|letters| letters.strip_prefix(letter));
        rest.is_some_and(|rest| {
            rest.chars().all(|char| char.is_ascii_digit() || char == 'v' && letter == 'v')
        })
    };
    OPTIONS.into_iter().any(is)
}

/// Takes the first argument and its value from `args`, as `getopt_long` does.
pub(super) fn take(args: &mut &[String]) -> Result<Vec<Given>, String> {
    let Some(arg) = args.split_off_first() else { return Ok(Vec::new()) };
    let mut value = |letter: char, attached: Option<&str>| {
        let value = attached.map(String::from).or_else(|| args.split_off_first().cloned());
        value.map(|value| (letter, value)).ok_or_else(|| format!("-{letter} needs a value"))
    };
    let unknown = |option: &str| format!("what is \"{option}\"? Try shoal --help");
    if let Some(long) = arg.strip_prefix("--") {
        let (name, attached) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
        return match OPTIONS.into_iter().find(|(_, long, _)| !name.is_empty() && *long == name) {
            Some((letter, _, true)) => Ok(vec![value(letter, attached)?]),
            Some((letter, _, false)) if attached.is_none() => Ok(vec![(letter, String::new())]),
            Some(_) => Err(format!("--{name} takes no value")),
            None => Err(unknown(&format!("--{}", name_in(name)))),
        };
    }
    let letters = arg.strip_prefix('-').filter(|letters| !letters.is_empty());
    let letters = letters.ok_or("a value follows no option that takes one. Try shoal --help")?;
    // `-requirepass=word` must not pass for `-r -e quirepass=word`.
    let name = name_in(letters);
    if is_directive(name) || name.len() > 4 && closest(name).is_some() {
        return Err(format!("-{name}: a directive has two dashes on the command line, and none in a file"));
    }
    let mut given = Vec::new();
    for (at, letter) in letters.char_indices() {
        match OPTIONS.into_iter().find(|(known, ..)| *known == letter) {
            Some((.., false)) => given.push((letter, String::new())),
            Some((.., true)) => {
                given.push(value(letter, Some(&letters[at + 1..]).filter(|rest| !rest.is_empty()))?);
                break;
            }
            None => return Err(unknown(&format!("-{letter}"))),
        }
    }
    Ok(given)
}

/// Applies a line of a file, in which `#` begins a comment anywhere.
pub(super) fn apply_line(config: &mut Config, place: &Place, line: &str) -> Result<(), Error> {
    let words = super::file::words_of(place, &super::to_bytes(line.split('#').next().unwrap_or_default()))?;
    let mut words = words.as_slice();
    while !words.is_empty() {
        for given in take(&mut words).map_err(|reason| Error::CommandLine(format!("{place}: {reason}")))? {
            apply(config, place, &given)?;
        }
    }
    Ok(())
}

/// Applies one option.
pub(super) fn apply(config: &mut Config, place: &Place, (letter, value): &Given) -> Result<(), Error> {
    if "mps".contains(*letter) {
        config.origins.service = config.origins.service.max(Origin::of(place));
    }
    set(config, *letter, value).map_err(|reason| {
        let name = format!("-{letter}");
        // Users of redis-cli give a password with `-a`.
        let line = format!("{name} {}", if "aoul".contains(*letter) { "<hidden>" } else { value });
        let (place, reason) = (place.clone(), reason.into());
        Error::Directive(Box::new(BadDirective { place, name, reason, expected: String::new(), line }))
    })
}

fn set(config: &mut Config, letter: char, value: &str) -> Result<(), Reason> {
    if letter == 'v' {
        return config.assign(id::LOGLEVEL, &["verbose"]);
    }
    let pending = config.memcached.get_or_insert_default();
    let (id, value): (Id, &str) = match letter {
        'p' => {
            pending.port = value.parse().ok();
            (id::MEMCACHED_PORT, value)
        }
        'l' => {
            pending.addresses.extend(value.split(',').map(address).collect::<Result<Vec<_>, _>>()?);
            let hosts: Vec<String> = pending.addresses.iter().map(|(host, _)| host.clone()).collect();
            return config.assign(id::BIND, &hosts.iter().map(String::as_str).collect::<Vec<_>>());
        }
        'Z' => {
            pending.has_tls = true;
            return Ok(());
        }
        's' => (id::MEMCACHED_UNIXSOCKET, value),
        'a' => (id::UNIXSOCKETPERM, value),
        'A' => (id::MEMCACHED_SHUTDOWN, "yes"),
        'd' => (id::DAEMONIZE, "yes"),
        'u' => (id::RUN_AS_USER, value),
        'm' => (id::MAXMEMORY, &size(value, "mb")),
        'M' => (id::MAXMEMORY_POLICY, "noeviction"),
        'c' => (id::MAXCLIENTS, value),
        'P' => (id::PIDFILE, value),
        'L' => (id::DISABLE_THP, "no"),
        't' => (id::WORKERS, value),
        'b' => (id::TCP_BACKLOG, value),
        'I' => (id::MEMCACHED_MAX_ITEM_SIZE, &size(value, "")),
        'F' => (id::MEMCACHED_FLUSH_ALL, "no"),
        'Y' => (id::MEMCACHED_AUTH_FILE, value),
        'X' | 'W' => {
            config.renamed.push((if letter == 'X' { "keys" } else { "monitor" }.into(), String::new()));
            return Ok(());
        }
        'o' => return value.split(',').try_for_each(|option| set_extended(config, option)),
        'S' => {
            return Err(
                "SASL's own files are not read: list user:password in a file, and name it with -Y".into()
            );
        }
        'U' if value == "0" => return Ok(()),
        'B' if value == "auto" => return Ok(()),
        'k' => {
            return Err(
                "memory is not locked: keep it from swap by the cgroup, as MemorySwapMax=0 does".into()
            );
        }
        'e' => return Err("there is no memory file: --save keeps the items through a restart".into()),
        _ => {
            check_ignored(letter, value)?;
            config.ignored.push(format!("-{letter}"));
            return Ok(());
        }
    };
    config.assign(id, &[value])
}

/// Checks the value of an option that has no effect. It may be a file that the user expects to be read, as in `-f FILE`.
fn check_ignored(letter: char, value: &str) -> Result<(), Reason> {
    let (is_valid, expected) = match letter {
        'f' => (value.parse().is_ok_and(|factor: f64| factor > 1.0), "a growth factor above 1"),
        'n' | 'N' | 'R' | 'U' => (value.parse::<u32>().is_ok(), "a number"),
        'B' => (["ascii", "binary"].contains(&value), "auto, ascii or binary"),
        'D' => (value.len() == 1, "one character"),
        _ => return Ok(()),
    };
    if is_valid { Ok(()) } else { Err(misplaced_file(expected)) }
}

fn misplaced_file(expected: &str) -> Reason {
    format!("this option of memcached takes {expected}. To read a file, name it first: shoal FILE").into()
}

/// Applies one of the options after `-o`.
fn set_extended(config: &mut Config, option: &str) -> Result<(), Reason> {
    let (id, value) = match option.split_once('=').unwrap_or((option, "")) {
        ("modern" | "maxconns_fast" | "lru_crawler", _) => return Ok(()),
        ("idle_timeout", seconds) => (id::TIMEOUT, seconds),
        ("ssl_chain_cert", path) => (id::TLS_CERT_FILE, path),
        ("ssl_key", path) => (id::TLS_KEY_FILE, path),
        ("ssl_ca_cert", path) => (id::TLS_CA_CERT_FILE, path),
        ("ssl_verify_mode", "0") => (id::TLS_AUTH_CLIENTS, "no"),
        ("ssl_verify_mode", "1") => (id::TLS_AUTH_CLIENTS, "optional"),
        ("ssl_verify_mode", "2" | "3") => (id::TLS_AUTH_CLIENTS, "yes"),
        ("ssl_verify_mode", _) => return Err("ssl_verify_mode must be 0, 1, 2 or 3".into()),
        ("ssl_min_version", "3" | "tlsv1.3") => (id::TLS_PROTOCOLS, "TLSv1.3"),
        // Nothing older than TLS 1.2 is ever spoken.
        ("ssl_min_version", "0" | "1" | "2" | "tlsv1.0" | "tlsv1.1" | "tlsv1.2") => return Ok(()),
        ("ssl_min_version", _) => return Err("ssl_min_version must be 0, 1, 2 or 3".into()),
        ("ssl_ciphers", list) => (id::TLS_CIPHERS, list),
        ("read_buf_mem_limit", megabytes) => (id::MAXMEMORY_CLIENTS, &*size(megabytes, "mb")),
        ("drop_privileges", _) => {
            return Err("drop_privileges: have systemd or the container filter system calls instead".into());
        }
        ("sock_cookie_id", cookie) => (Id::of("socket-mark-id"), cookie),
        // A comma ends an option, so this would be lost from the list before it.
        (name, _) if name.starts_with(['!', '-', '@']) => {
            return Err("ssl_ciphers needs colons between its parts".into());
        }
        (name, _) if name.contains(['.', '/', '\\']) => return Err(misplaced_file("names of settings")),
        (name, _) => {
            config.ignored.push(format!("-o {}", name_in(name)));
            return Ok(());
        }
    };
    config.assign(id, &[value])
}

/// A size in the units of directives: for memcached `1k` is 1024, and a bare number has `unit`.
fn size(value: &str, unit: &str) -> String {
    match value.bytes().last() {
        Some(b'0'..=b'9') => format!("{value}{unit}"),
        Some(b'k' | b'K' | b'm' | b'M' | b'g' | b'G') => format!("{value}b"),
        _ => value.into(),
    }
}

/// Parses an address of `-l`: a host, with or without a port.
fn address(word: &str) -> Result<(String, Option<u16>), Reason> {
    if let Ok(ip) = word.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok((ip.to_string(), None));
    }
    if let Ok(address) = word.parse::<SocketAddr>() {
        return Ok((address.ip().to_string(), Some(address.port())));
    }
    match word.split_once(':').map(|(host, port)| (host, port.parse())) {
        None if !word.is_empty() => Ok((word.into(), None)),
        Some((host, Ok(port))) if !host.is_empty() => Ok((host.into(), Some(port))),
        _ => Err("an address must be a host or host:port, without a prefix".into()),
    }
}

/// Completes the configuration once everything is read, if it has options of memcached.
pub(super) fn finish(config: &mut Config) -> Result<(), Error> {
    let Some(pending) = config.memcached.take() else { return Ok(()) };
    let is_memcached = config.origins.is_memcached();
    let has_socket = !config.text(id::MEMCACHED_UNIXSOCKET).is_empty();
    // Otherwise the port stays unnamed, so that it is closed beside a node's TLS.
    if is_memcached
        || has_socket
        || pending.has_tls
        || pending.addresses.iter().any(|(_, port)| port.is_some())
    {
        listen(config, &pending).map_err(|reason| Error::Conflict(format!("-l: {reason}")))?;
    }
    if is_memcached {
        preset_defaults(config);
    }
    if pending.has_tls {
        config.preset(id::TLS_KEY_FILE, &config.text(id::TLS_CERT_FILE));
        if config.int(id::TLS_PORT) == 0 {
            config.preset(id::TLS_AUTH_CLIENTS, "no");
        }
    }
    if has_socket {
        config.preset(id::UNIXSOCKETPERM, "700");
    }
    Ok(())
}

/// Has the node hold 64 MB and evict, without a port for Redis clients, unless directives say otherwise. Without
/// such a port it is as open as memcached: to other machines, and on all addresses unless `-l` names some.
fn preset_defaults(config: &Config) {
    config.preset(id::MAXMEMORY, "64mb");
    config.preset(id::MAXMEMORY_POLICY, "allkeys-adaptive");
    config.preset(id::PORT, "0");
    config.preset(id::SAVE, "");
    if config.int(id::PORT) == 0 && config.int(id::TLS_PORT) == 0 {
        config.preset(id::BIND, "* -::*");
        config.preset(id::PROTECTED_MODE, "no");
    }
}

/// Sets the ports that `-l`, `-p`, `-s` and `-Z` give together.
fn listen(config: &mut Config, pending: &Pending) -> Result<(), Reason> {
    let named = config.is_named(id::MEMCACHED_PORT).then(|| config.int(id::MEMCACHED_PORT));
    let usual = named.unwrap_or(Config::default().int(id::MEMCACHED_PORT));
    let mut ports = pending.addresses.iter().map(|(_, port)| port.map_or(usual, i64::from));
    let mut port = ports.next().unwrap_or(usual);
    if ports.any(|other| other != port) {
        return Err("all addresses must have the same port".into());
    }
    // A Unix socket turns the network off, whatever `-p` says. The directive `memcached-port` holds.
    if !config.text(id::MEMCACHED_UNIXSOCKET).is_empty() && named.is_none_or(|_| named == pending.port) {
        port = 0;
    }
    if pending.has_tls && port != 0 {
        config.assign(id::MEMCACHED_TLS_PORT, &[&std::mem::take(&mut port).to_string()])?;
    }
    config.assign(id::MEMCACHED_PORT, &[&port.to_string()])
}

#[cfg(test)]
mod tests;
