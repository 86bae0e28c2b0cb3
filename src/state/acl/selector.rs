//! A selector: a set of commands, keys and channels. A request is allowed if one of its user's selectors
//! allows all of it.
//!
//! The allowed commands are stored twice: as bits for checking, and as the rules that set them for display,
//! in their original order and without those that later rules override.

use super::Terms;
use super::catalogue::Catalogue;
use super::rules::RuleError;
use crate::text::glob::Glob;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What a rule takes beyond its text, in bytes.
pub(super) const RULE_BYTES: usize = 88;

/// How a request uses a key, or how keys that match a pattern may be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Access {
    /// The key's value is read.
    pub(crate) read: bool,
    /// The key is changed.
    pub(crate) write: bool,
}

impl Access {
    /// Both reading and writing.
    pub(crate) const ALL: Access = Access { read: true, write: true };
    pub(crate) const READ: Access = Access { read: true, write: false };
    pub(crate) const WRITE: Access = Access { read: false, write: true };

    fn covers(self, wanted: Access) -> bool {
        (self.read || !wanted.read) && (self.write || !wanted.write)
    }
}

/// A request, as selectors check it.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The command's number.
    pub(crate) command: usize,
    /// The first argument after the command's name.
    pub(crate) first_arg: Option<&'a [u8]>,
    /// The keys: each one's position among the arguments, the key itself, and how it is used.
    pub(crate) keys: &'a [(usize, &'a [u8], Access)],
    /// The channels: each one's position among the arguments, its name, and whether it is a pattern.
    pub(crate) channels: &'a [(usize, &'a [u8], bool)],
    /// The databases: each one's position among the arguments, or 0 if it is not an argument, and its number.
    pub(crate) databases: &'a [(usize, usize)],
}

/// The permission that a request lacks. Later variants take precedence, since the check got further.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Denied {
    /// Use of the database at this position among the arguments, or at 0 if it is not an argument.
    Database(usize),
    /// Running the command.
    Command,
    /// Access to the key at this position among the arguments.
    Key(usize),
    /// Use of the channel at this position among the arguments.
    Channel(usize),
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct KeyPattern {
    access: Access,
    glob: Glob<Arc<[u8]>>,
}

/// A set of commands, keys and channels.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Selector {
    /// Whether the command rules start from all commands or from none.
    from_all: bool,
    /// Whether all commands are allowed, so that none needs a check.
    all_commands: bool,
    allowed: Box<[u64]>,
    /// First arguments, in lower case, with which an otherwise denied command is allowed.
    first_args: BTreeMap<usize, BTreeSet<Box<[u8]>>>,
    /// The command rules: whether each allows or denies, and what it applies to.
    command_rules: Vec<(bool, String)>,
    /// What the `command_rules` apply to.
    ruled: BTreeSet<String>,
    all_keys: bool,
    keys: Vec<KeyPattern>,
    /// The position of each pattern in `keys`.
    key_positions: BTreeMap<Arc<[u8]>, usize>,
    all_channels: bool,
    channels: Vec<Glob<Arc<[u8]>>>,
    /// The same patterns, to look them up.
    known_channels: BTreeSet<Arc<[u8]>>,
    all_databases: bool,
    databases: BTreeSet<usize>,
}

impl Selector {
    /// A selector that allows nothing, except all databases, and all channels if that is the default.
    pub(crate) fn new(terms: Terms) -> Selector {
        Selector {
            from_all: false,
            all_commands: false,
            allowed: vec![0; terms.catalogue.len().div_ceil(64)].into(),
            first_args: BTreeMap::new(),
            command_rules: Vec::new(),
            ruled: BTreeSet::new(),
            all_keys: false,
            keys: Vec::new(),
            key_positions: BTreeMap::new(),
            all_channels: terms.all_channels,
            channels: Vec::new(),
            known_channels: BTreeSet::new(),
            all_databases: true,
            databases: BTreeSet::new(),
        }
    }

    /// Parses a selector from `rules`, which are separated by whitespace.
    pub(super) fn parse(terms: Terms, rules: &[u8]) -> Result<Selector, RuleError> {
        let mut selector = Selector::new(terms);
        for rule in rules.split(u8::is_ascii_whitespace).filter(|rule| !rule.is_empty()) {
            selector.apply(terms.catalogue, rule)?;
        }
        Ok(selector)
    }

    /// Whether the selector allows everything.
    pub(crate) fn is_free(&self) -> bool {
        self.all_commands && self.all_keys && self.all_channels && self.all_databases
    }

    /// About how many bytes it takes.
    pub(super) fn weight(&self) -> usize {
        let keys = self.keys.iter().map(|known| known.glob.pattern().len());
        let channels = self.channels.iter().map(|known| known.pattern().len());
        let lens = keys.chain(channels).chain(self.ruled.iter().map(String::len));
        size_of::<Selector>() + lens.map(|len| len + RULE_BYTES).sum::<usize>()
    }

    /// Applies one rule.
    pub(super) fn apply(&mut self, catalogue: &Catalogue, rule: &[u8]) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"allkeys" | b"~*" => {
                self.all_keys = true;
                self.keys.clear();
                self.key_positions.clear();
            }
            b"resetkeys" => {
                self.all_keys = false;
                self.keys.clear();
                self.key_positions.clear();
            }
            b"allchannels" | b"&*" => {
                self.all_channels = true;
                self.channels.clear();
                self.known_channels.clear();
            }
            b"resetchannels" => {
                self.all_channels = false;
                self.channels.clear();
                self.known_channels.clear();
            }
            b"alldbs" => {
                self.all_databases = true;
                self.databases.clear();
            }
            b"resetdbs" => {
                self.all_databases = false;
                self.databases.clear();
            }
            [b'd', b'b', b'=', numbers @ ..] => {
                self.databases = parse_databases(numbers)?;
                self.all_databases = false;
            }
            b"allcommands" | b"+@all" => self.set_all(true),
            b"nocommands" | b"-@all" => self.set_all(false),
            _ => match rule {
                [b'~', pattern @ ..] => self.add_keys(Access::ALL, pattern)?,
                [b'%', rest @ ..] => {
                    let (access, pattern) = parse_access(rest).ok_or(RuleError::Syntax)?;
                    self.add_keys(access, pattern)?;
                }
                [b'&', pattern @ ..] => self.add_channels(pattern)?,
                [sign @ (b'+' | b'-'), b'@', name @ ..] => {
                    self.set_category(catalogue, text(name)?, *sign == b'+')?;
                }
                [b'+', name @ ..] => self.allow(catalogue, text(name)?)?,
                [b'-', name @ ..] => {
                    let name = text(name)?;
                    let command = catalogue.find(name).ok_or(RuleError::Unknown)?;
                    self.set_family(catalogue, command, false);
                    self.note(name, false);
                }
                _ => return Err(RuleError::Syntax),
            },
        }
        Ok(())
    }

    fn set_all(&mut self, allow: bool) {
        self.from_all = allow;
        self.all_commands = allow;
        self.allowed.fill(if allow { u64::MAX } else { 0 });
        self.first_args.clear();
        self.command_rules.clear();
        self.ruled.clear();
    }

    fn add_keys(&mut self, access: Access, pattern: &[u8]) -> Result<(), RuleError> {
        if self.all_keys {
            return Err(RuleError::KeysAfterAll);
        }
        check_name(pattern)?;
        let pattern: Arc<[u8]> = pattern.into();
        let at = *self.key_positions.entry(Arc::clone(&pattern)).or_insert(self.keys.len());
        match self.keys.get_mut(at) {
            Some(known) => {
                known.access.read |= access.read;
                known.access.write |= access.write;
            }
            None => self.keys.push(KeyPattern { access, glob: Glob::new(pattern, false) }),
        }
        Ok(())
    }

    fn add_channels(&mut self, pattern: &[u8]) -> Result<(), RuleError> {
        if self.all_channels {
            return Err(RuleError::ChannelsAfterAll);
        }
        check_name(pattern)?;
        let pattern: Arc<[u8]> = pattern.into();
        if self.known_channels.insert(Arc::clone(&pattern)) {
            self.channels.push(Glob::new(pattern, false));
        }
        Ok(())
    }

    fn set_category(&mut self, catalogue: &Catalogue, name: &str, allow: bool) -> Result<(), RuleError> {
        let category = catalogue.category(name).ok_or(RuleError::Unknown)?;
        for command in catalogue.members(category) {
            self.set_family(catalogue, command, allow);
        }
        self.note(&format!("@{name}"), allow);
        Ok(())
    }

    /// `+command`, `+container|subcommand`, or `+command|first-argument`.
    fn allow(&mut self, catalogue: &Catalogue, name: &str) -> Result<(), RuleError> {
        let Some((command, sub)) = name.rsplit_once('|') else {
            let command = catalogue.find(name).ok_or(RuleError::Unknown)?;
            self.set_family(catalogue, command, true);
            self.note(name, true);
            return Ok(());
        };
        let number = catalogue.find(command).ok_or(RuleError::Unknown)?;
        if command.contains('|') {
            return Err(RuleError::FirstArgOfSubcommand);
        }
        if sub.is_empty() {
            return Err(RuleError::Syntax);
        }
        if catalogue.command(number).subcommands > 0 {
            let number = catalogue.find(name).ok_or(RuleError::Unknown)?;
            self.set_family(catalogue, number, true);
        } else {
            let sub: Box<[u8]> = sub.to_ascii_lowercase().into_bytes().into();
            self.first_args.entry(number).or_default().insert(sub);
        }
        self.note(name, true);
        Ok(())
    }

    /// Allows or denies a command and its subcommands.
    fn set_family(&mut self, catalogue: &Catalogue, command: usize, allow: bool) {
        for number in catalogue.family(command) {
            let bit = 1 << (number % 64);
            if allow {
                self.allowed[number / 64] |= bit;
            } else {
                self.allowed[number / 64] &= !bit;
                self.all_commands = false;
            }
            self.first_args.remove(&number);
        }
    }

    /// Records a rule, and removes those it overrides: rules for the same command or category, or for
    /// subcommands of it.
    fn note(&mut self, about: &str, allow: bool) {
        let about = about.to_ascii_lowercase();
        let is_void = |old: &str| {
            old.strip_prefix(&*about).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
        };
        let first_below = self.ruled.range(format!("{about}|")..).next();
        if self.ruled.contains(&about) || first_below.is_some_and(|old| is_void(old)) {
            self.command_rules.retain(|(_, old)| !is_void(old));
            self.ruled.retain(|old| !is_void(old));
        }
        self.ruled.insert(about.clone());
        self.command_rules.push((allow, about));
    }

    /// Whether the selector allows a request; if not, the error is the first missing permission.
    pub(super) fn check(&self, catalogue: &Catalogue, request: &Request) -> Result<(), Denied> {
        if !self.all_databases {
            for &(at, number) in request.databases {
                if !self.databases.contains(&number) {
                    return Err(Denied::Database(at));
                }
            }
        }
        if !self.all_commands && !self.may_run(catalogue, request) {
            return Err(Denied::Command);
        }
        if !self.all_keys {
            for &(at, key, access) in request.keys {
                if !self.may_touch(key, access) {
                    return Err(Denied::Key(at));
                }
            }
        }
        for &(at, channel, is_pattern) in request.channels {
            if !self.may_use_channel(channel, is_pattern) {
                return Err(Denied::Channel(at));
            }
        }
        Ok(())
    }

    fn may_run(&self, catalogue: &Catalogue, request: &Request) -> bool {
        let number = request.command;
        if catalogue.command(number).for_all || self.allowed[number / 64] >> (number % 64) & 1 != 0 {
            return true;
        }
        let (Some(allowed), Some(given)) = (self.first_args.get(&number), request.first_arg) else {
            return false;
        };
        allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(given))
    }

    fn may_touch(&self, key: &[u8], access: Access) -> bool {
        let allows = |known: &KeyPattern| known.access.covers(access) && known.glob.matches(key);
        self.keys.iter().any(allows)
    }

    /// Whether it allows this `access` to `key` in the database `db`, or in all if that is `None`.
    pub(super) fn may_use_key(&self, db: Option<usize>, key: &[u8], access: Access) -> bool {
        (self.all_databases || db.is_some_and(|db| self.databases.contains(&db)))
            && (self.all_keys || self.may_touch(key, access))
    }

    /// Whether the selector allows a channel. A pattern of channels must be literally one of the selector's
    /// own patterns.
    pub(crate) fn may_use_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let allows = |known: &Glob<Arc<[u8]>>| {
            if is_pattern { **known.pattern() == *channel } else { known.matches(channel) }
        };
        self.all_channels || self.channels.iter().any(allows)
    }

    /// Whether any key may be used with this `access`.
    pub(super) fn may_use_all(&self, access: Access) -> bool {
        self.all_keys
            || self.keys.iter().any(|known| **known.glob.pattern() == *b"*" && known.access.covers(access))
    }

    /// The rules for keys, separated by spaces.
    pub(crate) fn describe_keys(&self) -> Vec<u8> {
        if self.all_keys {
            return b"~*".to_vec();
        }
        let rules = self.keys.iter().map(|known| {
            let prefix: &[u8] = match known.access {
                Access { read: true, write: true } => b"~",
                Access { read: true, write: false } => b"%R~",
                _ => b"%W~",
            };
            [prefix, &known.glob.pattern()[..]].concat()
        });
        rules.collect::<Vec<_>>().join(&b' ')
    }

    /// The rules for channels, separated by spaces.
    pub(crate) fn describe_channels(&self) -> Vec<u8> {
        if self.all_channels {
            return b"&*".to_vec();
        }
        self.channels.iter().map(|known| [b"&", &**known.pattern()].concat()).collect::<Vec<_>>().join(&b' ')
    }

    /// The rule for databases; `None` if all are allowed, empty if none are.
    pub(crate) fn describe_databases(&self) -> Option<String> {
        if self.all_databases {
            return None;
        }
        let numbers: Vec<String> = self.databases.iter().map(usize::to_string).collect();
        Some(if numbers.is_empty() { String::new() } else { format!("db={}", numbers.join(",")) })
    }

    /// The rules for commands, separated by spaces.
    pub(crate) fn describe_commands(&self) -> Vec<u8> {
        let mut text = String::from(if self.from_all { "+@all" } else { "-@all" });
        for (allow, about) in &self.command_rules {
            text.push_str(if *allow { " +" } else { " -" });
            text.push_str(about);
        }
        text.into_bytes()
    }

    /// All rules, which recreate the selector.
    pub(super) fn describe(&self) -> Vec<u8> {
        let mut parts = Vec::new();
        if self.all_keys || !self.keys.is_empty() {
            parts.push(self.describe_keys());
        }
        if !self.all_channels {
            parts.push(b"resetchannels".to_vec());
        }
        if self.all_channels || !self.channels.is_empty() {
            parts.push(self.describe_channels());
        }
        // Access to all databases is not written: servers without this kind of rule can then read the others.
        if let Some(numbers) = self.describe_databases() {
            parts.push(if numbers.is_empty() { b"resetdbs".to_vec() } else { numbers.into_bytes() });
        }
        parts.push(self.describe_commands());
        parts.join(&b' ')
    }
}

/// Parses `R`, `W` or both in any order, then `~` and the pattern.
fn parse_access(text: &[u8]) -> Option<(Access, &[u8])> {
    let mut access = Access::default();
    for (at, byte) in text.iter().enumerate() {
        match byte.to_ascii_uppercase() {
            b'R' if !access.read => access.read = true,
            b'W' if !access.write => access.write = true,
            b'~' if access != Access::default() => return Some((access, &text[at + 1..])),
            _ => return None,
        }
    }
    // Redis treats permissions without a pattern as permissions for the key with the empty name.
    (access != Access::default()).then_some((access, &[]))
}

/// Parses the numbers of `db=`, separated by commas. Numbers beyond the node's databases are accepted: the
/// node may have more another time.
fn parse_databases(numbers: &[u8]) -> Result<BTreeSet<usize>, RuleError> {
    let mut databases = BTreeSet::new();
    for number in numbers.split(|byte| *byte == b',') {
        let number = number.trim_ascii_start();
        let (negative, digits) = match number {
            [sign @ (b'+' | b'-'), digits @ ..] => (*sign == b'-', digits),
            digits => (false, digits),
        };
        if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
            return Err(RuleError::Syntax);
        }
        let value = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i32>().ok());
        let value = value.filter(|value| !negative || *value == 0).ok_or(RuleError::DatabaseOutOfRange)?;
        databases.insert(usize::try_from(value).map_err(|_| RuleError::DatabaseOutOfRange)?);
    }
    Ok(databases)
}

/// The name of a command or category; names that are not UTF-8 are unknown.
fn text(name: &[u8]) -> Result<&str, RuleError> {
    std::str::from_utf8(name).map_err(|_| RuleError::Unknown)
}

/// Checks that a pattern can be written in a line of rules and read back.
fn check_name(pattern: &[u8]) -> Result<(), RuleError> {
    if super::has_blanks(pattern) { Err(RuleError::Syntax) } else { Ok(()) }
}
