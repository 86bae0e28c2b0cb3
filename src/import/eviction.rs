//! Keeps an import or a restore from making keys evictable that their source would have kept, such as jobs.
//!
//! A source that does not tell its policy counts as one that evicts nothing. Limits are ignored, as each node has its own, and may
//! get one later.

use crate::client::Info;
use crate::config::cache::POLICIES;
use crate::config::id;
use crate::engine::parse::is;
use crate::engine::table::command::Command;
use crate::state::State;
use shoal_protocol::resp::{Args, parse_u64};

/// The keys that a policy may evict.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evictable {
    #[default]
    None,
    WithTtl,
    All,
}

impl Evictable {
    pub(super) fn under(policy: &str) -> Evictable {
        match policy.split_once('-') {
            Some(("allkeys", _)) => Evictable::All,
            Some(("volatile", _)) => Evictable::WithTtl,
            _ => Evictable::None,
        }
    }
}

/// Why keys do not go into database `db`, which has this `policy`, perhaps as a named `cache`.
pub(super) fn refusal(db: usize, cache: Option<&str>, policy: &str) -> String {
    let (what, remedy) = match cache {
        Some(name) => {
            (format!("database {db} is the cache '{name}', which"), format!("CACHE SET {name} policy="))
        }
        None => (format!("database {db}"), "CONFIG SET maxmemory-policy ".into()),
    };
    format!(
        "{what} would evict keys ({policy}) that the source is not known to evict. Keep them with {remedy}noeviction, or accept \
         that with CONFIG SET import-allow-eviction yes"
    )
}

/// What the source of an import evicts.
#[derive(Clone, Copy, Default)]
pub(super) struct Source {
    evictable: Evictable,
    /// A standby gets the caches of its source, so only `maxmemory-policy` can differ.
    is_shoal: bool,
}

impl Source {
    pub(super) fn of(info: &Info) -> Source {
        Source {
            evictable: Evictable::under(info.field("maxmemory_policy").unwrap_or_default()),
            is_shoal: info.is_shoal(),
        }
    }

    /// Fails if one of these `databases` evicts more here than the source does.
    pub(super) fn check(
        self,
        state: &State,
        databases: impl IntoIterator<Item = usize>,
    ) -> Result<(), String> {
        let config = &state.config;
        for db in databases.into_iter().filter(|_| !config.flag(id::IMPORT_ALLOW_EVICTION)) {
            let policy = if self.is_shoal {
                config.choice(id::MAXMEMORY_POLICY)
            } else {
                POLICIES[state.caches.policy(config, db)]
            };
            if Evictable::under(policy) > self.evictable {
                let caches = state.caches.all();
                let cache = caches.iter().find(|cache| cache.db == db && !self.is_shoal);
                return Err(refusal(db, cache.map(|cache| cache.name.as_str()), policy));
            }
        }
        Ok(())
    }
}

/// The databases to which a `command` that runs in `db` may add keys.
pub(super) fn filled_by(command: &Command, db: usize, args: Args) -> impl Iterator<Item = usize> {
    let number = |at: usize| usize::try_from(parse_u64(args.get(at)?)?).ok();
    let filled = match command.name {
        "swapdb" => [number(1), number(2)],
        "move" => [number(2), None],
        "copy" => {
            [(3..args.len()).rfind(|at| is(&args[*at], "db")).map_or(Some(db), |at| number(at + 1)), None]
        }
        _ => [(!command.keys.is_empty()).then_some(db), None],
    };
    filled.into_iter().flatten()
}
