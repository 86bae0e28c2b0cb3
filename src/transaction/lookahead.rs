//! Finds the undeclared keys that a script reads in a loop, so that they need no round trip each.
//!
//! After a few such reads, the script *looks ahead*: its commands are not run, and each gets the latest reply to a command of
//! its name. A loop over a list of ids thus names all its keys. That attempt is given up, and the next one has the keys in
//! its mirror (`attempt/mirror.rs`).
//!
//! Invariant: an attempt that has looked ahead is never committed, and guessed commands are neither counted nor logged.

use super::attempt::{Abort, Attempt, Reply, Request, runs_on_copy};
use super::plan::certain_uses;
use crate::engine::table::command::{Databases, Group, flag};
use crate::engine::table::facts::Fact;
use crate::state::keyspace::partition::Sharding;
use crate::state::transaction::{Expect, Mode, Use};
use crate::store::partial::SMALL_BYTES;
use hashbrown::HashMap;
use std::collections::BTreeMap;

/// After so many reads with one command, the next one begins to look ahead. Fewer would not pay for another attempt.
const MIN_READS: usize = 4;
/// Maximum number of attempts that one request gives up, one for each of its loops.
const MAX_LOOKS: usize = 3;
/// A look ends after so many commands in a row that name no further key. On guessed replies, a loop may never end.
const MAX_IDLE: usize = 16;
/// A script that has computed from one pause to the next more often than this has too much to lose by a look, or is stuck in one.
const MAX_PAUSES: usize = 4;
/// Maximum estimated size of the keys and their values. It is half of what a mirror holds, as values differ in size.
const MAX_BYTES: usize = 1 << 20;
/// About the size of a copy, besides its key and value.
const COPY_BYTES: usize = 64;
/// The least size that is assumed of a collection, as a reply may show little of it.
const COLLECTION_BYTES: usize = 1 << 10;

/// The undeclared keys that the scripts of a request are expected to use.
#[derive(Default)]
pub(super) struct Lookahead {
    /// The database of the keys; `None` if the present attempt must not look ahead.
    db: Option<usize>,
    /// The keys that scripts have waited for or have named in a look, each with the mode of its lock. They name no partitions, as a
    /// region may move them between two attempts.
    keys: BTreeMap<Vec<u8>, Mode>,
    bytes: usize,
    /// By the row of the command. It stays empty until the present attempt has waited for an undeclared key.
    commands: HashMap<usize, Answered>,
    /// Set while the script looks ahead.
    look: Option<Look>,
    looks: usize,
    /// Set if the request must not look ahead again.
    is_over: bool,
    /// How often the script has paused without a command since the pause before, and whether there has been one since the last.
    pauses: usize,
    has_called: bool,
}

/// What a command has answered in the present attempt.
#[derive(Default)]
struct Answered {
    latest: Vec<u8>,
    /// How many undeclared keys it has read at other nodes.
    reads: usize,
}

#[derive(Default)]
struct Look {
    found: usize,
    idle: usize,
}

impl Lookahead {
    /// Prepares for another attempt, which may look ahead for keys of `db`.
    pub(super) fn begin(&mut self, db: Option<usize>) {
        if let Some(look) = self.look.take() {
            self.looks += 1;
            self.is_over |= look.found < MIN_READS || self.looks == MAX_LOOKS;
        }
        self.db = db.filter(|_| !self.is_over);
        self.commands.clear();
    }

    /// Forgets all keys, and looks ahead no more. Returns whether an attempt has locked any for its mirror.
    pub(super) fn give_up(&mut self) -> bool {
        std::mem::replace(self, Lookahead { is_over: true, ..Lookahead::default() }).looks > 0
    }

    /// The keys to mirror, each with the mode of its lock. There are none unless a script has looked ahead.
    fn expected(&self) -> impl Iterator<Item = (&[u8], Mode)> {
        let all = (self.looks > 0).then_some(&self.keys).into_iter().flatten();
        all.map(|(key, mode)| (key.as_slice(), *mode))
    }

    /// The keys to mirror.
    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.expected().map(|(key, _)| key)
    }

    /// The locks on these keys, which are in database `db`.
    pub(super) fn locks(&self, sharding: &Sharding, db: usize) -> impl Iterator<Item = Use> {
        self.expected().map(move |(key, mode)| Use::of(sharding.partition_of(db, key), db, key, mode))
    }

    /// Whether the script runs on guessed replies.
    pub(super) fn is_looking(&self) -> bool {
        self.look.is_some()
    }

    /// The lock on the only key of `request`, if a mirror could have that key and `attempt` does not know of it yet. A key of this
    /// node takes no round trip, so it begins no look. But it shows that one makes progress.
    pub(super) fn new_lock(&self, attempt: &Attempt, request: &Request) -> Option<Use> {
        let command = request.row.command;
        let is_wanted = self.db == Some(request.db)
            && request.row.only_key > 0
            && (request.expect == Expect::Reply || self.is_looking())
            && command.databases == Databases::None
            && runs_on_copy(command);
        if !is_wanted {
            return None;
        }
        let locks =
            certain_uses(attempt.state(), &attempt.sharding, request.db, (command, request.args), false);
        let [lock] = *locks else { return None };
        let counts = self.is_looking() || !attempt.state().cluster.leads(lock.partition);
        (counts && attempt.locks.mode_of(lock).is_none()).then_some(lock)
    }

    /// Whether `request`, which needs this [`new_lock`](Lookahead::new_lock), gets a [guess](Lookahead::guess) for its reply.
    pub(super) fn takes_over(&mut self, request: &Request, new_lock: Option<Use>) -> bool {
        self.has_called = true;
        // Another attempt would see the accesses of this one.
        if request.row.is(Fact::Introspects) {
            self.forbid();
        }
        let is_in_loop = || self.commands.get(&request.row.id).is_some_and(|it| it.reads >= MIN_READS);
        if new_lock.is_some() && self.bytes < MAX_BYTES && is_in_loop() {
            self.look.get_or_insert_default();
        }
        self.is_looking()
    }

    /// Notes the key of `request`, and returns a reply if the script uses one. An error ends the look.
    pub(super) fn guess(&mut self, request: &Request, new_lock: Option<Use>) -> Result<Option<Reply>, Abort> {
        let latest = self.commands.get(&request.row.id).map(|it| it.latest.clone());
        let is_new =
            new_lock.is_some_and(|lock| self.add(request, lock, latest.as_ref().map_or(0, Vec::len)));
        match &mut self.look {
            Some(look) if is_new => *look = Look { found: look.found + 1, idle: 0 },
            _ => self.note_idle()?,
        }
        match latest {
            _ if request.expect != Expect::Reply => Ok(None),
            Some(bytes) => Ok(Some(Reply { bytes, nanos: 0 })),
            None => Err(Abort::LookedAhead),
        }
    }

    /// Keeps the present attempt from beginning a look.
    pub(super) fn forbid(&mut self) {
        self.db = None;
    }

    /// Notes that the script has paused. An error ends the look.
    pub(super) fn note_pause(&mut self) -> Result<(), Abort> {
        self.pauses += usize::from(!std::mem::take(&mut self.has_called));
        if self.pauses <= MAX_PAUSES {
            return Ok(());
        }
        self.forbid();
        if self.is_looking() { Err(Abort::LookedAhead) } else { Ok(()) }
    }

    /// Notes a command that names no further key. An error ends the look.
    fn note_idle(&mut self) -> Result<(), Abort> {
        let Some(look) = &mut self.look else { return Ok(()) };
        look.idle += 1;
        if look.idle < MAX_IDLE { Ok(()) } else { Err(Abort::LookedAhead) }
    }

    /// Notes the real `reply` to `request`. `new_lock` is set if it has taken a round trip for that.
    pub(super) fn note(&mut self, request: &Request, new_lock: Option<Use>, reply: &[u8]) {
        // A large reply stands for a value that would not be mirrored.
        if (new_lock.is_none() && self.commands.is_empty()) || reply.len() > SMALL_BYTES {
            return;
        }
        if let Some(lock) = new_lock {
            self.add(request, lock, reply.len());
        }
        let answered = self.commands.entry(request.row.id).or_default();
        reply.clone_into(&mut answered.latest);
        answered.reads += usize::from(new_lock.is_some() && request.row.command.flags.has(flag::READONLY));
    }

    /// Adds the key of `request`, whose value has about `value_bytes`; false if it is known, or there is no room.
    fn add(&mut self, request: &Request, lock: Use, value_bytes: usize) -> bool {
        if self.bytes >= MAX_BYTES {
            return false;
        }
        let key = &request.args[request.row.only_key];
        if let Some(mode) = self.keys.get_mut(key) {
            *mode = mode.and(lock.mode);
            return false;
        }
        let least_bytes = if request.row.command.group == Group::String { 0 } else { COLLECTION_BYTES };
        self.keys.insert(key.to_vec(), lock.mode);
        self.bytes += key.len() + value_bytes.max(least_bytes) + COPY_BYTES;
        true
    }
}
