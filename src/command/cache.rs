//! CACHE: defines named caches, and reports on them.
//!
//! In a cluster, a change runs while all partitions are locked (`routing/distribute.rs`). So changes that are asked of
//! several nodes at once build on each other, and no request runs while nodes differ.

use super::server::{config, container, shared_settings};
use super::tag::SINCE;
use crate::config::cache::is_setting;
use crate::config::cache::{Cache, Caches, POLICIES, shown};
use crate::config::table::Id;
use crate::config::upstream::has_password;
use crate::config::{SetError, id};
use crate::engine::error::CmdError;
use crate::engine::table::command::{
    Command, Cx, Databases, Flags, Group, Merge, Run, Spread, category, command, flag, flags, reply_help,
};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Concerned;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::inspect::Redefinition;
use crate::state::State;
use crate::state::keyspace::partition::{Partition, Unsharded};
use crate::state::stats::CacheStats;
use crate::store::db::Db;
use shoal_protocol::resp::{Args, Output};
use std::io::Write;
use std::sync::Arc;

const ANY_TIME: Flags = flags([flag::LOADING, flag::STALE]);
const CHANGES: Flags = flags([flag::ADMIN, flag::NOSCRIPT, flag::NO_MULTI]);

const fn sub(name: &'static str, arity: i32, run: Run) -> Command {
    command(name, arity, Group::Server, run)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("cache", -2, Group::Server, container)
    .doc(SINCE, "", "A container for commands on named caches.")
    .subcommands(&[
        sub("cache|drop", 3, drop_)
            .inspect(&OF_DROP)
            .fact(Fact::DropsCache)
            .flags(flags([CHANGES, flag::MAY_REPLICATE, flag::WHOLE]))
            .databases(Databases::All)
            .complexity("O(N)")
            .doc(SINCE, "name", "Removes a named cache with its keys."),
        sub("cache|flush", -3, flush)
            .fact(Fact::NamesCache)
            .spread(Spread::Partitions(Merge::Same))
            .flags(flags([flag::WRITE, flag::WHOLE, flag::ATOMIC]))
            .categories(category::KEYSPACE.or(category::DANGEROUS))
            .databases(Databases::All)
            .complexity("O(N)")
            .doc(SINCE, "name [LOCAL]", "Removes all keys of a named cache."),
        sub("cache|help", 2, help).flags(ANY_TIME).doc(
            SINCE,
            "",
            "Returns helpful text about the different subcommands.",
        ),
        sub("cache|info", 3, info)
            .fact(Fact::RunsOnEach)
            .fact(Fact::NamesCache)
            .spread(Spread::Nodes(Merge::Figures))
            .flags(flags([ANY_TIME, flag::NOSCRIPT, flag::NO_MULTI]))
            .databases(Databases::All)
            .tips(&["nondeterministic_output"])
            .doc(SINCE, "name", "Returns the settings and statistics of a named cache."),
        sub("cache|list", 2, list).fact(Fact::RunsOnEach).flags(ANY_TIME).complexity("O(N)").doc(
            SINCE,
            "",
            "Returns the names of the named caches.",
        ),
        sub("cache|set", -3, set)
            .inspect(&OF_SET)
            .flags(CHANGES)
            .databases(Databases::All)
            .complexity("O(N)")
            .doc(SINCE, "name [setting [setting ...]]", "Creates a named cache, or changes its settings."),
    ])];

/// CACHE SET name [setting=value ...]
fn set(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    shared_settings::must_be_changeable(cx)?;
    let _changing = cx.state.caches.changing.lock();
    store(cx, &after_set(cx.state, args).map_err(refusal)?)
}

/// CACHE DROP name
fn drop_(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    shared_settings::must_be_changeable(cx)?;
    let cache = find(cx.state, &args[2])?;
    // In a cluster, all nodes have removed its keys by now.
    if !cx.state.cluster.is_on() {
        cx.keys.flush_here(cache.db)?;
    }
    super::keyspace::database::drop_indexes(cx, cache.db..cache.db + 1);
    let _changing = cx.state.caches.changing.lock();
    store(cx, &after_drop(cx.state, args))
}

/// CACHE FLUSH name [LOCAL]
fn flush(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let db = find(cx.state, &args[2])?.db;
    match args.len() {
        3 => super::keyspace::database::flush(cx, args.first(1), db..db + 1)?,
        // The upstream servers keep their keys.
        4 if crate::engine::parse::is(&args[3], "local") => cx.keys.flush_here(db)?,
        _ => return Err(crate::engine::error::SYNTAX),
    }
    cx.out.ok();
    Ok(())
}

/// CACHE INFO name
fn info(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (state, cache) = (cx.state, find(cx.state, &args[2])?);
    let mut held = Holdings::default();
    for number in state.keyspace.sharding().partitions(cache.db) {
        // A script may hold a partition for long.
        let entered = if state.scripts.is_running() {
            state.keyspace.enter_unless_scripted(number)
        } else {
            Some(state.keyspace.enter(number))
        };
        entered.into_iter().for_each(|mut partition| held.add(state, &mut partition, cache.db));
    }
    // Nodes add up their figures by position, also with those of other versions. So later settings come after them.
    let [early @ .., (_, patterns), state_server_port, read_from, pipeline_order, compression] =
        cache.settings();
    let early: Vec<_> =
        [("name", cache.name.clone())].into_iter().chain(early).chain(cache.upstream.shown()).collect();
    // `keys` is the name of a figure.
    let late = [("key-patterns", patterns), state_server_port, read_from, pipeline_order, compression];
    let (figures, savings) = (figures(state, cache.db, held), savings(state, cache.db, held));
    let write = |out: &mut Output, (name, value): &(&str, String)| {
        out.bulk(name.as_bytes());
        out.bulk(value.as_bytes());
    };
    cx.out.map(early.len() + figures.len() + 1 + late.len() + savings.len());
    early.iter().for_each(|setting| write(cx.out, setting));
    state.usage.collect();
    let write_figure = |out: &mut Output, (name, value): (&str, u64)| {
        out.bulk(name.as_bytes());
        out.int(value as i64);
    };
    let total = ("total-memory", state.usage.of(cache.db) as u64);
    figures.into_iter().chain([total]).for_each(|figure| write_figure(cx.out, figure));
    late.iter().for_each(|setting| write(cx.out, setting));
    savings.into_iter().for_each(|figure| write_figure(cx.out, figure));
    Ok(())
}

/// Appends a line for each cache to the reply to INFO, with the figures of this node.
pub(super) fn describe_all(cx: &mut Cx, text: &mut Vec<u8>) {
    let state = cx.state;
    for cache in state.caches.all() {
        let mut held = Holdings::default();
        cx.keys.look_at_each(|partition| held.add(state, partition, cache.db));
        let _ = write!(text, "cache_{}:db={},maxmemory={}", cache.name, cache.db, cache.max_bytes);
        for (name, value) in figures(state, cache.db, held) {
            let _ = write!(text, ",{}={value}", name.replace('-', "_"));
        }
        let refused = state.stats.sum(|worker| &worker.cache(cache.db).refused_writes);
        // No policy evicts the sessions of the State Server.
        let evicts = POLICIES[state.caches.policy(&state.config, cache.db)] != "noeviction"
            && cache.state_server_port == 0;
        let _ = write!(text, ",refused_writes={refused},evicts={}", u8::from(evicts));
        for (name, value) in savings(state, cache.db, held) {
            let _ = write!(text, ",{name}={value}");
        }
        text.extend_from_slice(b"\r\n");
    }
}

/// What a cache has in the partitions that this node serves.
#[derive(Clone, Copy, Default)]
struct Holdings {
    keys: usize,
    compressed_keys: usize,
    /// Tombstones and stale values.
    remains: usize,
}

impl Holdings {
    fn add(&mut self, state: &State, partition: &mut Partition, db: usize) {
        state.count_memory(partition);
        if let Some(own) = partition.dbs.get(db).filter(|_| partition.is_led()) {
            self.keys += own.key_count();
            self.compressed_keys += own.savings().keys;
            self.remains += own.remains().map_or(0, Db::len);
        }
    }
}

/// This node's statistics of the cache with database `db`.
fn figures(state: &State, db: usize, held: Holdings) -> Vec<(&'static str, u64)> {
    state.usage.collect();
    let sizes = [("keys", held.keys), ("remains", held.remains), ("memory", state.usage.of(db))];
    let mut counts = CacheStats::default().named().map(|(name, _)| (name, 0));
    for worker in state.stats.workers() {
        counts.iter_mut().zip(worker.cache(db).named()).for_each(|((_, sum), (_, own))| *sum += own.get());
    }
    sizes.into_iter().map(|(name, size)| (name, size as u64)).chain(counts).collect()
}

/// Its compressed keys, which are counted as `keys` are, and the memory that is saved, which includes copies.
fn savings(state: &State, db: usize, held: Holdings) -> [(&'static str, u64); 2] {
    let saved = state.compression.savings(Some(db)).bytes;
    [("compressed_keys", held.compressed_keys as u64), ("compression_saved_bytes", saved as u64)]
}

/// CACHE LIST
fn list(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let all = cx.state.caches.all();
    cx.out.array(all.len());
    all.iter().for_each(|cache| cx.out.bulk(cache.name.as_bytes()));
    Ok(())
}

/// CACHE HELP
fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let lines = [
        "SET <name> [<setting>=<value> ...]",
        "    Create a cache, or change some of its settings: db, maxmemory, policy, ttl, sliding, ack,",
        "    sharded, replicated, tombstone, stale, keys, port, memcached-port, state-server-port,",
        "    read-from, compression, upstream and upstream-*.",
        "LIST",
        "    Return the names of all caches.",
        "INFO <name>",
        "    Return the settings and statistics of a cache.",
        "FLUSH <name>",
        "    Remove all keys of a cache.",
        "DROP <name>",
        "    Remove a cache with all its keys.",
    ];
    reply_help(cx.out, "CACHE", &lines);
    Ok(())
}

fn find(state: &State, name: &[u8]) -> Result<Arc<Cache>, CmdError> {
    let unknown = || refusal(format!("no such cache {}", shown(&String::from_utf8_lossy(name))));
    state.caches.find(name).ok_or_else(unknown)
}

fn refusal(why: String) -> CmdError {
    CmdError::with(format!("ERR {why}"))
}

/// The caches as a CACHE SET would leave them.
fn after_set(state: &State, args: Args) -> Result<Caches, String> {
    let words: Vec<_> = args.from(2).iter().map(String::from_utf8_lossy).collect();
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    let mut caches = state.config.named_caches();
    caches.set(words[0], &words[1..])?;
    Ok(caches)
}

/// The caches as a CACHE DROP would leave them.
fn after_drop(state: &State, args: Args) -> Caches {
    let mut caches = state.config.named_caches();
    caches.remove(&String::from_utf8_lossy(&args[2]));
    caches
}

/// Makes these the caches of all nodes, and replies.
fn store(cx: &mut Cx, caches: &Caches) -> Result<(), CmdError> {
    let value = caches.to_string();
    config::change(cx, &[(id::CACHE.name().as_bytes(), value.as_bytes())]).map_err(|error| match error {
        SetError::Refused { reason, .. } => refusal(reason.into()),
        other => refusal(other.to_string()),
    })?;
    cx.out.ok();
    Ok(())
}

/// What the engine can ask about CACHE SET.
const OF_SET: Inspect = Inspect {
    is_secret: |args, at| {
        at > 2 && !is_setting(&args[at]) || has_password(&args[at]) || at > 0 && has_password(&args[at - 1])
    },
    ..redefining(|state, args| concerned(state, &after_set(state, args).ok()?, |_| None))
};

/// What it can ask about CACHE DROP.
const OF_DROP: Inspect = redefining(|state, args| concerned(state, &after_drop(state, args), |_| None));

const fn redefining(concerned: fn(&State, Args) -> Option<Concerned>) -> Inspect {
    let redefinition = Redefinition {
        applies: |_| true,
        concerned,
        names_sharding: |args| {
            args.iter().skip(3).any(|word| word.to_ascii_lowercase().starts_with(b"sharded="))
        },
        is_same_everywhere: |_| true,
        refusal: |_, why| CmdError::with(format!("ERR {why}")),
    };
    Inspect { redefinition: Some(redefinition), ..Inspect::NONE }
}

/// The databases whose keys are concerned by the caches `after` a change, and the values that are `given` for directives.
/// `None` if that is invalid, or nothing changes.
pub(super) fn concerned<'a>(
    state: &State,
    after: &Caches,
    given: impl Fn(Id) -> Option<&'a [u8]>,
) -> Option<Concerned> {
    let before = state.config.named_caches();
    let (databases, switched) = (state.keyspace.databases(), before.unreplicated() ^ after.unreplicated());
    let wanted = Unsharded(state.config.unsharded_with(given(id::SHARDED), after)?);
    let resharded: Vec<usize> = wanted.differences(state.keyspace.unsharded(), databases).collect();
    let switched: Vec<usize> =
        (0..databases).filter(|db| switched & crate::state::caches::bit(*db) != 0).collect();
    let upstream = state.switch_to(&state.config.upstreams_with(after, given).ok()?);
    let changes = before != *after || !resharded.is_empty() || upstream != Default::default();
    changes.then_some(Concerned { resharded, switched, upstream })
}
