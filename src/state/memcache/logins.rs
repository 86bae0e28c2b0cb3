//! Logins for the memcached protocol, if a file lists them: lines of `user:password`, in memcached's format.
//!
//! Only digests of the passwords are kept. Every login becomes the default user: the file controls who may
//! connect, not what they may do.

use crate::config::{Config, acl_file, id};
use crate::error::Error;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// The logins in effect.
#[derive(Default)]
pub(crate) struct Logins {
    own: RwLock<Lines>,
    /// At a gateway, those of the members. They apply unless it has a file itself.
    inherited: RwLock<Lines>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Login {
    user: Box<[u8]>,
    password: [u8; 32],
}

impl Logins {
    /// Whether clients must log in.
    pub(crate) fn are_wanted(&self) -> bool {
        self.own.read().0.is_some() || self.inherited.read().0.is_some()
    }

    /// Whether `user` is listed with this password.
    pub(crate) fn know(&self, user: &[u8], password: &[u8]) -> bool {
        let digest = Sha256::digest(password);
        let is_given = |login: &Login| *login.user == *user && login.password.ct_eq(&digest).into();
        let (own, inherited) = (self.own.read(), self.inherited.read());
        own.0.as_ref().or(inherited.0.as_ref()).is_some_and(|known| known.iter().any(is_given))
    }

    /// Replaces the logins of this node's file.
    pub(crate) fn replace(&self, lines: Lines) {
        *self.own.write() = lines;
    }

    pub(crate) fn own(&self) -> Lines {
        self.own.read().clone()
    }

    /// Replaces the logins of the members.
    pub(crate) fn inherit(&self, lines: Lines) {
        *self.inherited.write() = lines;
    }
}

/// The logins read from a file; `None` if clients need not log in.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Lines(Option<Vec<Login>>);

impl Lines {
    /// Reads the file that the configuration names.
    pub(crate) fn read(config: &Config) -> Result<Lines, Error> {
        let Some(path) = config.path(id::MEMCACHED_AUTH_FILE) else { return Ok(Lines(None)) };
        match acl_file::read(&path) {
            Err(source) => Err(Error::Read { path, source }),
            Ok(text) => {
                Lines::parse(&text).map_err(|why| Error::Conflict(format!("{}: {why}", path.display())))
            }
        }
    }

    /// Adds the logins of another file.
    pub(crate) fn add(&mut self, other: Lines) {
        if let Some(logins) = other.0 {
            self.0.get_or_insert_default().extend(logins);
        }
    }

    /// Parses the file; the error names the malformed line.
    fn parse(text: &[u8]) -> Result<Lines, String> {
        let mut known = Vec::new();
        for (number, line) in text.split(|byte| *byte == b'\n').enumerate() {
            if line.is_empty() {
                continue;
            }
            let Some(colon) = memchr::memchr(b':', line) else {
                return Err(format!("line {} is not user:password", number + 1));
            };
            let password = Sha256::digest(&line[colon + 1..]).into();
            known.push(Login { user: line[..colon].into(), password });
        }
        Ok(Lines(Some(known)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_users_and_passwords() {
        let logins = Logins::default();
        assert!(!logins.are_wanted() && !logins.know(b"foo", b"bar"));
        let replace = |text: &[u8]| Lines::parse(text).map(|lines| logins.replace(lines));
        replace(b"foo:bar\n\nbaaaz:qu:ux\n:\nlast:").expect("correct");
        assert!(logins.are_wanted());
        for (user, password) in [("foo", "bar"), ("baaaz", "qu:ux"), ("", ""), ("last", "")] {
            assert!(logins.know(user.as_bytes(), password.as_bytes()), "{user}");
        }
        for (user, password) in [("foo", "ba"), ("fo", "bar"), ("baaaz", "qu"), ("foo", "")] {
            assert!(!logins.know(user.as_bytes(), password.as_bytes()), "{user} {password}");
        }
        assert_eq!(replace(b"a:b\nnonsense\n"), Err("line 2 is not user:password".to_string()));
        assert!(logins.know(b"foo", b"bar"), "what held holds on");
        replace(b"").expect("nobody");
        assert!(logins.are_wanted() && !logins.know(b"foo", b"bar"));
        logins.replace(Lines(None));
        assert!(!logins.are_wanted());
    }
}
