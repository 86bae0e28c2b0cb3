//! The rules of one user: whether and with which passwords it may log in, and what it may do.
//!
//! A rule is a word of ACL SETUSER or of a `user` line. The words that [`Rules::describe`] returns recreate
//! the same rules.

use super::Terms;
use super::selector::{Access, Denied, RULE_BYTES, Request, Selector};
use crate::text::number::hex_digits;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use subtle::ConstantTimeEq;

/// A user's rules.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rules {
    /// Whether the user can log in.
    pub(crate) enabled: bool,
    /// Whether any password is accepted.
    pub(crate) no_password: bool,
    /// `sanitize-payload` or `skip-sanitize-payload`. This has no effect: every dump is fully checked when it
    /// is restored.
    sanitizing: &'static str,
    /// SHA-256 digests of its passwords, in hexadecimal.
    pub(crate) passwords: Vec<Box<str>>,
    /// The same digests, to look them up.
    known_passwords: BTreeSet<Box<str>>,
    /// The rules outside parentheses, followed by the selectors.
    pub(crate) selectors: Vec<Selector>,
}

/// Why a rule could not be applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RuleError {
    /// The rule names an unknown command or category.
    Unknown,
    /// The rule is malformed.
    Syntax,
    /// The rule adds keys although all keys are allowed.
    KeysAfterAll,
    /// The rule adds channels although all channels are allowed.
    ChannelsAfterAll,
    /// The rule removes a password that the user does not have.
    NoSuchPassword,
    /// The rule contains an invalid password digest.
    BadDigest,
    /// The rule allows a first argument of a subcommand.
    FirstArgOfSubcommand,
    /// The rule contains an impossible database number.
    DatabaseOutOfRange,
}

impl RuleError {
    /// The error message.
    pub(crate) fn text(self) -> &'static str {
        match self {
            RuleError::Unknown => "Unknown command or category name in ACL",
            RuleError::Syntax => "Syntax error",
            RuleError::KeysAfterAll => {
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. Try \
                 'resetkeys' to start with an empty list of patterns"
            }
            RuleError::ChannelsAfterAll => {
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. Try \
                 'resetchannels' to start with an empty list of channels"
            }
            RuleError::NoSuchPassword => "The password you are trying to remove from the user does not exist",
            RuleError::BadDigest => {
                "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
            }
            RuleError::FirstArgOfSubcommand => "Allowing first-arg of a subcommand is not supported",
            RuleError::DatabaseOutOfRange => "The provided database ID is out of range",
        }
    }
}

impl Rules {
    /// The rules of a new user: it cannot log in and may do nothing, except use all channels if that is the
    /// default.
    pub(crate) fn new(terms: Terms) -> Rules {
        Rules {
            enabled: false,
            no_password: false,
            sanitizing: "sanitize-payload",
            passwords: Vec::new(),
            known_passwords: BTreeSet::new(),
            selectors: vec![Selector::new(terms)],
        }
    }

    /// The initial rules of the default user: no password, and all permissions.
    pub(crate) fn of_default(terms: Terms) -> Rules {
        let mut rules = Rules::new(terms);
        for rule in ["+@all", "~*", "&*", "on", "nopass"] {
            rules.apply(terms, rule.as_bytes()).expect("these are rules");
        }
        rules
    }

    /// Applies one rule; on an error, nothing changes.
    pub(crate) fn apply(&mut self, terms: Terms, rule: &[u8]) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"" => {}
            b"skip-sanitize-payload" => self.sanitizing = "skip-sanitize-payload",
            b"sanitize-payload" => self.sanitizing = "sanitize-payload",
            b"on" => self.enabled = true,
            b"off" => self.enabled = false,
            b"nopass" => {
                self.no_password = true;
                self.passwords.clear();
                self.known_passwords.clear();
            }
            b"resetpass" => {
                self.no_password = false;
                self.passwords.clear();
                self.known_passwords.clear();
            }
            b"clearselectors" => self.selectors.truncate(1),
            b"reset" => *self = Rules::new(terms),
            _ => match rule {
                [b'>', password @ ..] => self.add_password(digest(password)),
                [b'#', digest @ ..] => self.add_password(checked(digest)?.into()),
                [b'<', password @ ..] => self.remove_password(&digest(password))?,
                [b'!', digest @ ..] => self.remove_password(checked(digest)?)?,
                [b'(', inner @ .., b')'] => {
                    self.selectors.push(Selector::parse(terms, inner)?);
                }
                _ => self.selectors[0].apply(terms.catalogue, rule)?,
            },
        }
        Ok(())
    }

    fn add_password(&mut self, digest: Box<str>) {
        if self.known_passwords.insert(digest.clone()) {
            self.passwords.push(digest);
        }
        self.no_password = false;
    }

    fn remove_password(&mut self, digest: &str) -> Result<(), RuleError> {
        let known = self.passwords.iter().position(|known| **known == *digest);
        self.passwords.remove(known.ok_or(RuleError::NoSuchPassword)?);
        self.known_passwords.remove(digest);
        Ok(())
    }

    /// Whether `password` allows logging in. The time this takes does not reveal where a wrong password
    /// differs.
    pub(crate) fn admits(&self, password: &[u8]) -> bool {
        if !self.enabled || self.no_password {
            return self.enabled;
        }
        let given = digest(password);
        let is_given = |known: &str| bool::from(known.as_bytes().ct_eq(given.as_bytes()));
        self.passwords.iter().fold(false, |admitted, known| admitted | is_given(known))
    }

    /// Whether connections that have not logged in can be this user, if it is the default user.
    pub(crate) fn is_open(&self) -> bool {
        self.enabled && self.no_password
    }

    /// Whether the user may do everything, so that nothing needs to be checked.
    pub(crate) fn is_free(&self) -> bool {
        self.selectors.iter().any(Selector::is_free)
    }

    /// Whether these rules surely allow every login and request that the `earlier` ones did.
    pub(crate) fn includes(&self, earlier: &Rules) -> bool {
        let has_passwords = self.no_password
            || !earlier.no_password && self.known_passwords.is_superset(&earlier.known_passwords);
        let has_rights = self.is_free() || self.selectors.starts_with(&earlier.selectors);
        (self.enabled || !earlier.enabled) && has_passwords && has_rights
    }

    /// Whether a request is allowed; if not, the error says what is missing.
    pub(crate) fn check(&self, terms: Terms, request: &Request) -> Result<(), Denied> {
        let mut lacks = Denied::Database(0);
        for selector in &self.selectors {
            match selector.check(terms.catalogue, request) {
                Ok(()) => return Ok(()),
                Err(denied) => lacks = lacks.max(denied),
            }
        }
        Err(lacks)
    }

    /// Whether the request is allowed, and would be whatever further keys it used with this `access`.
    pub(crate) fn may_use_all(&self, terms: Terms, request: &Request, access: Access) -> bool {
        let allows = |selector: &Selector| {
            selector.may_use_all(access) && selector.check(terms.catalogue, request).is_ok()
        };
        self.selectors.iter().any(allows)
    }

    /// Whether the user has this `access` to `key` in the database `db`, or in all if that is `None`.
    pub(crate) fn may_use_key(&self, db: Option<usize>, key: &[u8], access: Access) -> bool {
        self.selectors.iter().any(|selector| selector.may_use_key(db, key, access))
    }

    /// Whether the user may subscribe to a channel, or to a pattern of channels.
    pub(crate) fn may_use_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.selectors.iter().any(|selector| selector.may_use_channel(channel, is_pattern))
    }

    /// About how many bytes it takes to copy or describe the rules. The text is joined from parts, in several steps.
    pub(crate) fn working_bytes(&self) -> usize {
        let passwords: usize = self.passwords.iter().map(|digest| digest.len() + RULE_BYTES).sum();
        4 * (passwords + self.selectors.iter().map(Selector::weight).sum::<usize>())
    }

    /// The names of its flags.
    pub(crate) fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.enabled { "on" } else { "off" }];
        if self.no_password {
            flags.push("nopass");
        }
        flags.push(self.sanitizing);
        flags
    }

    /// Words, separated by spaces, that recreate these rules.
    pub(crate) fn describe(&self) -> Vec<u8> {
        let mut parts: Vec<Vec<u8>> = self.flags().into_iter().map(|flag| flag.as_bytes().to_vec()).collect();
        parts.extend(self.passwords.iter().map(|digest| format!("#{digest}").into_bytes()));
        let mut selectors = self.selectors.iter().map(Selector::describe);
        parts.extend(selectors.next());
        parts.extend(selectors.map(|rules| [b"(".as_slice(), &rules, b")"].concat()));
        parts.join(&b' ')
    }
}

/// Joins the words of selectors that were given as several; the error is the first word of a selector that is
/// not closed.
pub(crate) fn merge_selectors<'a>(
    words: impl IntoIterator<Item = &'a [u8]>,
) -> Result<Vec<Vec<u8>>, Vec<u8>> {
    let mut merged: Vec<Vec<u8>> = Vec::new();
    let mut open: Option<(&[u8], Vec<u8>)> = None;
    for word in words {
        match &mut open {
            None if word.starts_with(b"(") && !word.ends_with(b")") => open = Some((word, word.to_vec())),
            None => merged.push(word.to_vec()),
            Some((_, selector)) => {
                selector.push(b' ');
                selector.extend_from_slice(word);
                if word.ends_with(b")") {
                    merged.extend(open.take().map(|(_, selector)| selector));
                }
            }
        }
    }
    match open {
        None => Ok(merged),
        Some((start, _)) => Err(start.to_vec()),
    }
}

pub(super) fn digest(password: &[u8]) -> Box<str> {
    hex_digits(&Sha256::digest(password)).map(char::from).collect::<String>().into()
}

/// Checks that a digest has the stored format.
fn checked(digest: &[u8]) -> Result<&str, RuleError> {
    let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if digest.len() != 64 || !digest.iter().all(is_digit) {
        return Err(RuleError::BadDigest);
    }
    std::str::from_utf8(digest).map_err(|_| RuleError::BadDigest)
}

#[cfg(test)]
mod tests;
