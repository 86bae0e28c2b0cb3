//! `host:port`, as people and other servers write it.
//!
//! An IPv6 address is read with or without brackets, and printed with them. Formats that have none, such as MOVED and the
//! addresses of members, print the two fields themselves.

use std::fmt;
use std::net::Ipv6Addr;

/// The port of a server whose address names none.
pub const DEFAULT_PORT: u16 = 6379;

/// A host and a port, or the path of a Unix socket and port 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// Without brackets.
    pub host: String,
    pub port: u16,
}

impl Address {
    /// Splits `host:port` at its last colon. The host is not checked, so it may be a path.
    pub fn split(text: &str) -> Option<(&str, u16)> {
        let (host, port) = text.rsplit_once(':')?;
        Some((without_brackets(host), port.parse().ok()?))
    }

    /// The host of `host:port`, or all of a `text` that has no port.
    pub fn host_of(text: &str) -> &str {
        Address::split(text).map_or(text, |(host, _)| host)
    }

    /// Parses `host:port`. The host may be empty, as in the replies of a cluster.
    pub fn parse(text: &str) -> Option<Address> {
        let (host, port) = Address::split(text)?;
        Address::new(host, port)
    }

    /// Parses `host[:port]`. Here an IPv6 address needs brackets before a port, as that could be its last group.
    pub fn parse_or(text: &str, default_port: u16) -> Option<Address> {
        let has_port = text.contains(':') && !text.ends_with(']') && text.parse::<Ipv6Addr>().is_err();
        if has_port { Address::parse(text) } else { Address::new(text, default_port) }
    }

    /// `None` if `host` has blanks or control characters, or is part of a URL.
    pub fn new(host: &str, port: u16) -> Option<Address> {
        let is_plain = host.bytes().all(|byte| byte.is_ascii_graphic() && !b"@/".contains(&byte));
        is_plain.then(|| Address { host: without_brackets(host).into(), port })
    }

    /// Whether the host is the path of a Unix socket.
    pub fn is_socket(&self) -> bool {
        self.port == 0 && self.host.starts_with('/')
    }

    /// This address as the server at `teller` means it: without a host, that is its own.
    pub fn told_by(self, teller: &Address) -> Address {
        if self.host.is_empty() { Address { host: teller.host.clone(), ..self } } else { self }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if self.is_socket() {
            f.write_str(host)
        } else if host.contains(':') {
            write!(f, "[{host}]:{port}")
        } else {
            write!(f, "{host}:{port}")
        }
    }
}

fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_and_printed() {
        let printed = |address: Option<Address>| address.map_or("-".into(), |address| address.to_string());
        for (text, with_port, with_default) in [
            ("db:7", "db:7", "db:7"),
            (":7", ":7", ":7"),
            ("db", "-", "db:9"),
            ("[::1]:7", "[::1]:7", "[::1]:7"),
            ("[::1]", "-", "[::1]:9"),
            ("::1:7", "[::1]:7", "[::1:7]:9"),
            ("[fe80::1%eth0]:7", "[fe80::1%eth0]:7", "[fe80::1%eth0]:7"),
        ] {
            assert_eq!(printed(Address::parse(text)), with_port, "{text}");
            assert_eq!(printed(Address::parse_or(text, 9)), with_default, "{text}");
        }
        for wrong in ["db:", "db:x", "db:65536", "a b:7", "word@db:7", "redis://db:7"] {
            assert_eq!((Address::parse(wrong), Address::parse_or(wrong, 9)), (None, None), "{wrong}");
        }
        assert_eq!(Address { host: "/run/a.sock".into(), port: 0 }.to_string(), "/run/a.sock");
    }

    #[test]
    fn the_host_of_any_client_is_found() {
        let hosts = ["10.0.0.1:7", "[::1]:7", "/run/a b.sock:0", "local"].map(Address::host_of);
        assert_eq!(hosts, ["10.0.0.1", "::1", "/run/a b.sock", "local"]);
    }
}
