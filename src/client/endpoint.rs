//! Where a server is and how to log in, and the URLs that say so.

use crate::tls::TlsConnector;
use percent_encoding::percent_decode_str;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The port of a URL that names none.
const DEFAULT_PORT: u16 = 6379;

/// A host and a port.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Address {
    /// Parses `host:port`. The host may be empty, and an IPv6 address needs no brackets, as in the replies of a cluster.
    pub(crate) fn parse(text: &str) -> Option<Address> {
        let (host, port) = text.rsplit_once(':')?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let is_plain = host.bytes().all(|byte| byte.is_ascii_graphic() && !b"@/".contains(&byte));
        Some(Address { host: is_plain.then(|| host.into())?, port: port.parse().ok()? })
    }

    /// Whether the host is the path of a Unix socket.
    pub(crate) fn is_socket(&self) -> bool {
        self.port == 0 && self.host.starts_with('/')
    }

    /// This address as the server at `teller` means it: without a host, that is its own.
    pub(crate) fn told_by(self, teller: &Address) -> Address {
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

/// What it takes to connect to a server. It has no `Debug`, as it holds a password.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) address: Address,
    /// The value of `bind-source-addr`.
    pub(crate) source: Arc<str>,
    /// The arguments of AUTH; none if there is no password.
    pub(crate) login: Vec<Vec<u8>>,
    pub(crate) tls: Option<TlsConnector>,
    /// How long to wait for the server at a time.
    pub(crate) timeout: Duration,
}

/// `redis[s]://[[user]:password@]host[:port][/database]`, or the same without a scheme.
pub(crate) struct Url {
    pub(crate) address: Address,
    /// Empty for the default user.
    pub(crate) user: Vec<u8>,
    pub(crate) password: Option<Vec<u8>>,
    pub(crate) is_tls: bool,
    pub(crate) db: Option<usize>,
}

impl Url {
    /// Parses a URL. The error does not quote it, as it may contain a password.
    pub(crate) fn parse(text: &str) -> Result<Url, &'static str> {
        let (is_tls, rest) = match text.split_once("://") {
            None => (false, text),
            Some(("redis" | "valkey", rest)) => (false, rest),
            Some(("rediss" | "valkeys", rest)) => (true, rest),
            Some(_) => return Err("the scheme is neither redis:// nor rediss://"),
        };
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        // As for redis-cli, a single word is the password.
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        let (place, db) = rest.split_once('/').unwrap_or((rest, ""));
        let has_port = place.contains(':') && !place.ends_with(']');
        let address =
            Address::parse(&if has_port { place.into() } else { format!("{place}:{DEFAULT_PORT}") });
        let db = (!db.is_empty()).then(|| db.parse().map_err(|_| "the database is not a number"));
        Ok(Url {
            address: address.filter(|address| !address.host.is_empty()).ok_or("expected host:port")?,
            user: percent_decode_str(user).collect(),
            password: (!password.is_empty()).then(|| percent_decode_str(password).collect()),
            is_tls,
            db: db.transpose()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed() {
        let parsed = |text| {
            Url::parse(text).map(|Url { address, user, password, is_tls, db }| {
                let password = password.unwrap_or_default();
                format!("{address} {} {} {is_tls} {db:?}", user.escape_ascii(), password.escape_ascii())
            })
        };
        assert_eq!(parsed("h:1").unwrap(), "h:1   false None");
        assert_eq!(parsed("redis://[::1]/").unwrap(), "[::1]:6379   false None");
        assert_eq!(parsed("redis://pw@h").unwrap(), "h:6379  pw false None");
        assert_eq!(parsed("redis://:5%z%25@h").unwrap(), "h:6379  5%z% false None");
        assert_eq!(parsed("rediss://me:a%2f@:/b@h:7/3").unwrap(), "h:7 me a/@:/b true Some(3)");
        for wrong in ["", "http://h", "h:port", "h:70000", "h:1/x", ":1"] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }
}
