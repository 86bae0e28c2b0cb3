//! Finds the first request that would behave differently if it ran in one transaction with those before it. That
//! happens only if they share a key, and for one of these reasons:
//!
//! - A transaction does not see the TTLs that its cache has given meanwhile, and may write a key that it has deleted or found missing in
//!   spite of a tombstone (`engine/keys/cached/runs.rs`).
//! - Its changes end the tracking of their keys at the commit, even if it has read them afterwards.

use crate::engine::client::Requester;
use crate::engine::keys::Purpose;
use crate::engine::memcache;
use crate::engine::place::distributed::{Distributed, runs_script};
use crate::engine::place::forwarded::Part;
use crate::engine::table::command::{Command, Group, flag};
use crate::engine::table::{self, spec};
use crate::state::caches::bit;
use crate::state::transaction::fingerprint;
use crate::state::{State, unix_ms};
use hashbrown::HashMap;
use shoal_protocol::resp::Args;

/// The keys of the requests so far.
pub(super) struct Overlaps<'s> {
    state: &'s State,
    db: usize,
    is_tracking: bool,
    has_rules: bool,
    /// By fingerprint.
    earlier: HashMap<u64, Used>,
}

/// What requests may have done to a key.
#[derive(Clone, Copy, Default)]
struct Used {
    is_changed: bool,
    /// True if any of them has done more than store a value, and so may have deleted the key or found it missing.
    may_be_known_missing: bool,
}

impl<'s> Overlaps<'s> {
    pub(super) fn new(state: &'s State, caller: &Requester) -> Overlaps<'s> {
        let rules = state.caches.rules(caller.db);
        let has_rules =
            state.caches_with_rules() & bit(caller.db) != 0 && (rules.ttl_ms > 0 || rules.tombstone_ms > 0);
        Overlaps { state, db: caller.db, is_tracking: caller.caches, has_rules, earlier: HashMap::new() }
    }

    /// Whether requests may differ at all. If so, scripts have to keep to the keys that they declare.
    pub(super) fn matter(&self) -> bool {
        self.is_tracking || self.has_rules
    }

    /// [`Overlaps::add`] for a request of memcached with these `parts`.
    pub(super) fn add_items(&mut self, parts: &[Part]) -> bool {
        let mut is_new = true;
        for part in parts.iter().filter(|_| self.has_rules) {
            memcache::each_key(self.state, &part.requests[0].as_args()[0], |key| {
                is_new &= self.earlier.insert(fingerprint(self.db, key), Used::default()).is_none();
            });
        }
        is_new
    }

    /// Adds the next request, which has these `commands`. Returns false if it must not be combined with the earlier
    /// ones.
    pub(super) fn add<'a>(&mut self, commands: impl Iterator<Item = Args<'a>>) -> bool {
        if !self.matter() {
            return true;
        }
        let mut uses = Vec::new();
        for args in commands {
            let Ok(row) = table::find(args) else { return false };
            let command = row.command;
            // A tracking client's scripts get no mirror, and would take too many round trips.
            if Distributed::called(row, args)
                .is_some_and(|it| self.is_tracking || self.state.scripts.has_strayed(it))
            {
                return false;
            }
            // A value whose expiry has passed deletes its key.
            let is_dated =
                command.inspect.expiry_of(args).is_some_and(|it| it.is_absolute() || it.has_passed(unix_ms));
            let only_stores = !is_dated && Purpose::of(command, args) == Purpose::PlainWrite;
            spec::visit(command, args, &mut |at, _| uses.push((command, args, at, only_stores)));
        }
        uses.retain(|(_, args, at, _)| *at < args.len());
        if uses.iter().any(|(command, args, at, _)| self.would_notice(command, *args, &args[*at])) {
            return false;
        }
        for (command, args, at, only_stores) in uses {
            let used = self.earlier.entry(fingerprint(self.db, &args[at])).or_default();
            if self.is_tracking && used.is_changed && command.flags.has(flag::READONLY) {
                return false;
            }
            used.is_changed |= command.may_change();
            used.may_be_known_missing |= !only_stores;
        }
        true
    }

    /// Whether the cache's rules for `key` would treat a command differently in the combined transaction.
    fn would_notice(&self, command: &Command, args: Args, key: &[u8]) -> bool {
        let Some(used) = self.earlier.get(&fingerprint(self.db, key)) else { return false };
        let (rules, is_script) = (self.state.caches.rules_for(self.db, key), runs_script(command));
        let reads = command.flags.has(flag::READONLY);
        // Such as TTL, and EXPIRE with a condition.
        let sees_ttl = is_script || (command.group == Group::Generic && (reads || args.len() > 3));
        let stores = is_script || Purpose::of(command, args) == Purpose::PlainWrite;
        (rules.ttl_ms > 0 && sees_ttl) || (rules.tombstone_ms > 0 && used.may_be_known_missing && stores)
    }
}
