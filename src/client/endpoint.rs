//! Where a server is and how to log in, and the URLs that say so.

use crate::config::value::is_host;
use crate::text::address::{Address, DEFAULT_PORT};
use crate::tls::TlsConnector;
use percent_encoding::percent_decode_str;
use std::sync::Arc;
use std::time::Duration;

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
        let is_number = |port: &str| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
        if place.rsplit_once(':').is_some_and(|(_, port)| is_number(port) && port.parse::<u16>().is_err()) {
            return Err("the port is out of range: it is at most 65535");
        }
        let readings = [Address::parse(place), Address::parse_or(place, DEFAULT_PORT)];
        let address = readings.into_iter().flatten().find(|address| is_host(&address.host));
        let db = (!db.is_empty()).then(|| db.parse().map_err(|_| "the database is not a number"));
        Ok(Url {
            address: address.ok_or("it is no address of a machine: expected host:port")?,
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
        for wrong in ["", "http://h", "h:port", "h:70000", "h:1/x", ":1", "h::1", "127.0.0.1::1"] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }
}
