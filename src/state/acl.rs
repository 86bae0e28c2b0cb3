//! Access control: the users of a node and their rules.
//!
//! A connection holds its user while it is logged in; the user's rules can be replaced at any time, and apply
//! from the next request on. Almost all users may do everything, which is a single flag; the permissions of
//! others are looked up in [`Rules`]. Requests arrive as numbers and names: this module does not know what a
//! command does, or which of its arguments are keys.
//!
//! Invariant: a removed user has no permissions, so a connection that still holds it can do nothing more.

pub mod catalogue;
pub(crate) mod edit;
pub mod log;
pub(crate) mod rules;
pub(crate) mod selector;

use super::sync::worker::PerWorker;
use catalogue::Catalogue;
use parking_lot::RwLock;
use rules::{RuleError, Rules, merge_selectors};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::ordered::CollectTree;

/// The name of the user for connections that have not logged in.
pub const DEFAULT: &[u8] = b"default";

/// What rules refer to.
#[derive(Clone, Copy)]
pub struct Terms<'a> {
    /// The commands and categories that rules can name.
    pub(crate) catalogue: &'a Catalogue,
    /// Whether new users and selectors may use all channels (`acl-pubsub-default`).
    pub(crate) all_channels: bool,
}

/// A user. Its alignment gives the count of its references a cache line to itself.
#[repr(align(64))]
pub struct User {
    /// Its name.
    pub(crate) name: Box<[u8]>,
    rules: RwLock<Arc<Rules>>,
    free: AtomicBool,
    open: AtomicBool,
    gone: AtomicBool,
}

impl User {
    fn new(name: &[u8], rules: Rules) -> User {
        User {
            name: name.into(),
            free: AtomicBool::new(rules.is_free()),
            open: AtomicBool::new(rules.is_open()),
            rules: RwLock::new(Arc::new(rules)),
            gone: AtomicBool::new(false),
        }
    }

    /// The user's current rules.
    pub(crate) fn rules(&self) -> Arc<Rules> {
        Arc::clone(&self.rules.read())
    }

    /// Whether the user may do everything.
    #[inline]
    pub(crate) fn is_free(&self) -> bool {
        self.free.load(Ordering::Relaxed)
    }

    /// Whether a connection can be this user without a password.
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Relaxed)
    }

    /// Whether the user was removed.
    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    fn set(&self, rules: Rules) {
        debug_assert!(!self.is_gone(), "a removed user would get permissions again");
        let mut held = self.rules.write();
        self.free.store(rules.is_free(), Ordering::Relaxed);
        self.open.store(rules.is_open(), Ordering::Relaxed);
        *held = Arc::new(rules);
    }

    fn remove(&self) {
        self.gone.store(true, Ordering::Relaxed);
        self.free.store(false, Ordering::Relaxed);
        self.open.store(false, Ordering::Relaxed);
    }
}

/// The users of a node.
pub struct Acl {
    /// The commands and categories that rules can name.
    pub(crate) catalogue: Catalogue,
    /// Denied requests and logins.
    pub(crate) log: log::Log,
    default: Arc<User>,
    /// Represents other nodes, which have already checked the requests they forward. Not one of the users.
    /// Each step of a transaction takes a reference, so each worker has its own.
    peer: PerWorker<Arc<User>>,
    /// For connections that must log in although the default user needs no password. Not one of the users,
    /// and has no permissions.
    unauthenticated: Arc<User>,
    users: RwLock<BTreeMap<Box<[u8]>, Arc<User>>>,
}

/// Why a user's rules could not be set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SetError {
    /// A selector that begins with this word is not closed.
    OpenSelector(Vec<u8>),
    /// This rule could not be applied.
    Rule(Vec<u8>, RuleError),
}

/// The effect of replacing all users.
#[derive(Default)]
pub struct Changed {
    /// Users that were removed.
    pub(crate) gone: Vec<Arc<User>>,
    /// Users that got new rules.
    pub(crate) changed: Vec<Arc<User>>,
}

fn peers(workers: usize, rules: &Rules) -> PerWorker<Arc<User>> {
    PerWorker::from_fn(workers, || Arc::new(User::new(b"", rules.clone())))
}

impl Acl {
    /// The initial users of a node: only the default user, which needs no password and may do everything.
    pub(crate) fn new(catalogue: Catalogue, all_channels: bool) -> Acl {
        let terms = Terms { catalogue: &catalogue, all_channels };
        let unauthenticated = Arc::new(User::new(DEFAULT, Rules::new(terms)));
        let rules = Rules::of_default(terms);
        let peer = peers(1, &rules);
        let default = Arc::new(User::new(DEFAULT, rules));
        let users = RwLock::new([(DEFAULT.into(), Arc::clone(&default))].into_iter().collect_tree());
        Acl { catalogue, log: log::Log::default(), default, peer, unauthenticated, users }
    }

    /// These users, on a node with so many `workers`.
    pub(crate) fn for_workers(self, workers: usize) -> Acl {
        Acl { peer: peers(workers, &self.peer().rules()), ..self }
    }

    /// The terms that rules are parsed with.
    pub(crate) fn terms(&self, all_channels: bool) -> Terms<'_> {
        Terms { catalogue: &self.catalogue, all_channels }
    }

    /// The user for requests from other nodes, which have already checked the permissions.
    pub(crate) fn peer(&self) -> &Arc<User> {
        self.peer.own()
    }

    /// The user for connections that must log in, whatever the default user's password.
    pub(crate) fn unauthenticated(&self) -> &Arc<User> {
        &self.unauthenticated
    }

    /// The default user.
    pub(crate) fn default_user(&self) -> &Arc<User> {
        &self.default
    }

    /// The user called `name`.
    pub(crate) fn user(&self, name: &[u8]) -> Option<Arc<User>> {
        self.users.read().get(name).cloned()
    }

    /// All users by name.
    pub(crate) fn users(&self) -> Vec<Arc<User>> {
        self.users.read().values().cloned().collect()
    }

    /// The user called `name`, if `password` allows logging in as that user.
    pub(crate) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        self.user(name).filter(|user| user.rules().admits(password))
    }

    /// The first user of these `names` that may log in.
    pub(crate) fn first_enabled(&self, names: &[String]) -> Option<Arc<User>> {
        names.iter().filter_map(|name| self.user(name.as_bytes())).find(|user| user.rules().enabled)
    }

    /// Applies either all of these rules to a user or none, creating the user if necessary. Returns the user.
    pub fn set_user<'a>(
        &self,
        name: &[u8],
        words: impl IntoIterator<Item = &'a [u8]>,
        all_channels: bool,
    ) -> Result<Arc<User>, SetError> {
        self.change(name, words, all_channels, |user| (*user.rules()).clone())
    }

    /// Replaces all rules of a user.
    pub(crate) fn define_user<'a>(
        &self,
        name: &[u8],
        words: impl IntoIterator<Item = &'a [u8]>,
        all_channels: bool,
    ) -> Result<Arc<User>, SetError> {
        self.change(name, words, all_channels, |_| Rules::new(self.terms(all_channels)))
    }

    /// Applies rules on top of those that `before` returns for an existing user.
    fn change<'a>(
        &self,
        name: &[u8],
        words: impl IntoIterator<Item = &'a [u8]>,
        all_channels: bool,
        before: impl FnOnce(&User) -> Rules,
    ) -> Result<Arc<User>, SetError> {
        let words = merge_selectors(words).map_err(SetError::OpenSelector)?;
        let terms = self.terms(all_channels);
        let mut users = self.users.write();
        let user = users.get(name);
        let mut rules = user.map_or_else(|| Rules::new(terms), |user| before(user));
        for word in words {
            rules.apply(terms, &word).map_err(|error| SetError::Rule(word, error))?;
        }
        Ok(match user {
            Some(user) => {
                user.set(rules);
                Arc::clone(user)
            }
            None => {
                let user = Arc::new(User::new(name, rules));
                users.insert(name.into(), Arc::clone(&user));
                user
            }
        })
    }

    /// Sets the only password of the default user; an empty one removes the need for a password.
    pub(crate) fn set_default_password(&self, password: &str) {
        let words = password_rules(password);
        let set = self.set_user(DEFAULT, words.iter().map(Vec::as_slice), false);
        debug_assert!(set.is_ok(), "passwords are rules");
    }

    /// Removes a user. The default user cannot be removed.
    pub(crate) fn remove(&self, name: &[u8]) -> Option<Arc<User>> {
        if name == DEFAULT {
            return None;
        }
        let user = self.users.write().remove(name)?;
        user.remove();
        Some(user)
    }

    /// Replaces all users with `wanted`. If that lacks the default user, it gets its initial rules.
    pub(crate) fn replace(&self, mut wanted: BTreeMap<Box<[u8]>, Rules>, all_channels: bool) -> Changed {
        wanted.entry(DEFAULT.into()).or_insert_with(|| Rules::of_default(self.terms(all_channels)));
        let mut users = self.users.write();
        let mut changes = Changed::default();
        users.retain(|name, user| {
            let stays = wanted.contains_key(name);
            if !stays {
                user.remove();
                changes.gone.push(Arc::clone(user));
            }
            stays
        });
        for (name, rules) in wanted {
            match users.get(&name) {
                Some(user) => {
                    user.set(rules);
                    changes.changed.push(Arc::clone(user));
                }
                None => {
                    let user = Arc::new(User::new(&name, rules));
                    users.insert(name, user);
                }
            }
        }
        changes
    }
}

/// The rules that make this the only `password`, or none if it is empty.
pub(crate) fn password_rules(password: &str) -> Vec<Vec<u8>> {
    match password {
        "" => vec![b"nopass".to_vec()],
        password => vec![b"resetpass".to_vec(), [&b">"[..], &crate::config::to_bytes(password)].concat()],
    }
}

/// Whether a name contains whitespace or zero bytes, which cannot be written in rules.
pub(crate) fn has_blanks(name: &[u8]) -> bool {
    name.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 0x0b))
}
