//! Commands on whole databases: list keys, count them, delete or swap databases.
//!
//! SCAN visits one partition after another. The upper 32 bits of its cursor are the
//! number of the partition, the lower 32 bits the cursor within it. Every key that is present during the
//! whole scan is therefore returned exactly once, even if tables grow meanwhile. If a pattern can match only
//! keys of one slot, only the partition of that slot is searched. Warm mode adds keys: see `upstream.rs`.

use super::upstream::{Listed, Step, query};
use crate::config::id;
use crate::engine::client::{Client, Waiting};
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is, operand};
use crate::engine::place::rounds::{Round, change_here};
use crate::engine::record::report::is_nested;
use crate::engine::scan::{self, Stage};
use crate::engine::table::command::{
    Command, Cx, Databases, Flags, Group, Merge, Spread, category, command, flag, flags,
};
use crate::engine::table::facts::Fact;
use crate::engine::table::facts::InProxy;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::needs::partitions;
use crate::state::State;
use crate::state::keyspace::events::silently;
use crate::state::keyspace::partition::PARTITIONS;
use crate::state::replication::exported::Whole;
use crate::state::warm::listing::{Extent, Query};
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::table::Keyed;
use crate::store::types::listpack::Element;
use crate::store::value::TYPE_NAMES;
use crate::text::glob::Glob;
use shoal_protocol::resp::Args;
use std::ops::{Range, RangeInclusive};

const ALL_AT_ONCE: Flags = flags([flag::WRITE, flag::WHOLE, flag::ATOMIC]);
/// So many tombstones and stale values count as one step of a scan: they take less time than keys, which are sent.
const REMAINS_PER_STEP: usize = 8;
const EVERYWHERE: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("dbsize", 1, Group::Server, dbsize)
        .inspect(&Inspect {
            lists: |state, client, _| query(state, client.db, Extent::All, None),
            ..Inspect::NONE
        })
        .in_proxy(InProxy::Passed)
        .fact(Fact::RunsOnEach)
        .fact(Fact::AskedOfEachNode)
        .spread(Spread::Partitions(Merge::Sum))
        .flags(flags([flag::READONLY, flag::FAST, flag::WHOLE, flag::ATOMIC]))
        .categories(category::KEYSPACE)
        .tips(&["request_policy:all_shards", "response_policy:agg_sum"])
        .doc("1.0.0", "", "Returns the number of keys in the database."),
    command("flushall", -1, Group::Server, flushall)
        .inspect(&Inspect {
            conclude: Some(|site, _, _| Ok(Round::Change(site.definitions.without(0..usize::MAX)))),
            ..Inspect::NONE
        })
        .in_proxy(InProxy::Passed)
        .fact(Fact::Flushes)
        .spread(Spread::Partitions(Merge::Same))
        .flags(ALL_AT_ONCE)
        .categories(category::KEYSPACE.or(category::DANGEROUS))
        .tips(EVERYWHERE)
        .databases(Databases::All)
        .complexity("O(N)")
        .history(&[
            ("4.0.0", "Added the `ASYNC` flushing mode modifier."),
            ("6.2.0", "Added the `SYNC` flushing mode modifier."),
        ])
        .doc("1.0.0", "[ASYNC | SYNC]", "Removes all keys from all databases."),
    command("flushdb", -1, Group::Server, flushdb)
        .inspect(&Inspect {
            conclude: Some(|site, _, _| Ok(Round::Change(site.definitions.without(site.db..site.db + 1)))),
            ..Inspect::NONE
        })
        .in_proxy(InProxy::Passed)
        .fact(Fact::Flushes)
        .spread(Spread::Partitions(Merge::Same))
        .flags(ALL_AT_ONCE)
        .categories(category::KEYSPACE.or(category::DANGEROUS))
        .tips(EVERYWHERE)
        .complexity("O(N)")
        .history(&[
            ("4.0.0", "Added the `ASYNC` flushing mode modifier."),
            ("6.2.0", "Added the `SYNC` flushing mode modifier."),
        ])
        .doc("1.0.0", "[ASYNC | SYNC]", "Removes all keys from the current database."),
    row("keys", 2, keys)
        .inspect(&Inspect {
            key_pattern: |args| args.get(1),
            lists: |state, client, args| query(state, client.db, Extent::All, Some(&args[1])),
            ..Inspect::NONE
        })
        .in_proxy(InProxy::Passed)
        .fact(Fact::AskedOfEachNode)
        .spread(Spread::Partitions(Merge::Concat))
        .flags(flags([flag::READONLY, flag::WHOLE, flag::ATOMIC]))
        .categories(category::KEYSPACE.or(category::DANGEROUS))
        .tips(&["request_policy:all_shards", "nondeterministic_output_order"])
        .complexity("O(N)")
        .doc("1.0.0", "pattern", "Returns all key names that match a pattern."),
    row("randomkey", 1, randomkey)
        .inspect(&Inspect {
            lists: |state, client, _| query(state, client.db, Extent::Sample, None),
            ..Inspect::NONE
        })
        .in_proxy(InProxy::Passed)
        .spread(Spread::Partitions(Merge::Random))
        .flags(flags([flag::READONLY, flag::WHOLE, flag::ATOMIC]))
        .tips(&["request_policy:all_shards", "response_policy:special", "nondeterministic_output"])
        .doc("1.0.0", "", "Returns a random key name from the database."),
    row("scan", -2, scan_)
        .inspect(&Inspect { key_pattern: scan_pattern, lists: scan_query, ..Inspect::NONE })
        .in_proxy(InProxy::Passed)
        .fact(Fact::AskedOfEachNode)
        .fact(Fact::RepeatsCount)
        .spread(Spread::Cursor)
        .tips(&["nondeterministic_output", "request_policy:special", "response_policy:special"])
        .complexity("O(1) for each call")
        .history(&[("6.0.0", "Added the `TYPE` subcommand.")])
        .doc(
            "2.8.0",
            "cursor [MATCH pattern] [COUNT count] [TYPE type] [KEEPSTALE] [LOCAL]",
            "Iterates over the key names in the database.",
        ),
    command("swapdb", 3, Group::Server, swapdb)
        .fact(Fact::Swaps)
        .spread(Spread::Partitions(Merge::Same))
        .flags(flags([ALL_AT_ONCE, flag::FAST]))
        .categories(category::KEYSPACE.or(category::DANGEROUS))
        .databases(Databases::At(&[1, 2]))
        .complexity("O(N)")
        .doc("4.0.0", "index1 index2", "Swaps two databases."),
];

const fn row(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::Generic, run)
        .flags(flags([flag::READONLY, flag::WHOLE]))
        .categories(category::KEYSPACE)
}

/// DBSIZE
fn dbsize(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let (db, mut len) = (cx.keys.db, 0);
    let upstream = Listed::of(cx, query(cx.state, db, Extent::All, None))?;
    cx.keys.each_partition(|number, partition| {
        len += partition.dbs[db].key_count() + upstream.missing_in(number, partition).len();
    });
    cx.out.int(len as i64);
    Ok(())
}

/// FLUSHALL [ASYNC | SYNC]
fn flushall(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let all = 0..cx.state.keyspace.databases();
    flush(cx, args, all.clone())?;
    drop_indexes(cx, all);
    crate::command::server::persistence::answer_flushall(cx, args)
}

/// FLUSHDB [ASYNC | SYNC]
fn flushdb(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let db = cx.keys.db;
    flush(cx, args, db..db + 1)?;
    drop_indexes(cx, db..db + 1);
    cx.out.ok();
    Ok(())
}

/// Drops the search indexes of `dbs`, as a flush does in Redis, unless that is left to the client's node.
pub(crate) fn drop_indexes(cx: &mut Cx, dbs: Range<usize>) {
    if !cx.keys.is_part() {
        change_here(cx.state, cx.client, cx.state.search.now().without(dbs));
    }
}

/// Removes all keys of `dbs`; `args` are a name and the options of FLUSHDB.
pub(crate) fn flush(cx: &mut Cx, args: Args, dbs: Range<usize>) -> Result<(), CmdError> {
    let in_thread = match args.len() {
        1 => cx.state.config.flag(id::LAZYFREE_LAZY_USER_FLUSH),
        2 if is(&args[1], "async") => true,
        2 if is(&args[1], "sync") => false,
        _ => return Err(error::SYNTAX),
    };
    cx.keys.flush_with_upstream(dbs, in_thread);
    // As in Redis 8, a client that has the reply has also been told to empty its own cache.
    let is_awaited = !args.get(1).is_some_and(|word| is(word, "async"));
    if is_awaited && cx.client.request.waiting == Waiting::Allowed && !cx.client.is_peer() {
        cx.client.hear_less();
    }
    Ok(())
}

/// SWAPDB index1 index2
fn swapdb(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let number = |arg, error| match parse::int(arg).map(i32::try_from) {
        Ok(Ok(number)) => Ok(number),
        _ => Err(error),
    };
    let first = number(&args[1], CmdError::new("ERR invalid first DB index"))?;
    let second = number(&args[2], CmdError::new("ERR invalid second DB index"))?;
    let databases = cx.state.keyspace.databases();
    let within = |number: i32| usize::try_from(number).ok().filter(|db| *db < databases);
    let (Some(first), Some(second)) = (within(first), within(second)) else { return Err(error::BAD_DB) };
    let is_replicated = |db| cx.state.caches.unreplicated() & crate::state::caches::bit(db) == 0;
    if is_replicated(first) != is_replicated(second) {
        return Err(CmdError::new(
            "ERR a cache with replicated=no can be swapped only with another such cache",
        ));
    }
    if first != second && [first, second].into_iter().any(|db| cx.state.is_warming(db)) {
        return Err(CmdError::new(
            "ERR a database in warm mode cannot be swapped: some of its keys are upstream",
        ));
    }
    if cx.state.keyspace.sharding().differs(first, second) {
        exchange_keys(cx, first, second);
    } else if first != second {
        reap_watched(cx, first, second);
        if cx.keys.is_uncovered() {
            // The request will be run again, which would undo a swap made now.
            return Ok(());
        }
        let mut is_awaited = false;
        let whole = Whole::Swap(first, second);
        let among = whole.partitions(cx.state);
        cx.keys.each_partition(|number, partition| {
            partition.export_whole(number, whole, among);
            partition.swap(first, second);
            is_awaited |= partition.awaited_len() > 0;
        });
        if is_awaited {
            cx.keys.appeared([first, second]);
        }
        cx.state.tracking.replaced();
    }
    if first != second {
        cx.state.compression.forget(first);
        cx.state.compression.forget(second);
    }
    cx.keys.dirty += 1;
    cx.out.ok();
    Ok(())
}

/// Swaps two databases whose keys lie in different partitions, key by key.
fn exchange_keys(cx: &mut Cx, first: usize, second: usize) {
    let (own, mut moving) = (cx.keys.db, Vec::new());
    for (from, to) in [(first, second), (second, first)] {
        let mut names: Vec<Box<[u8]>> = Vec::new();
        cx.keys
            .each_partition(|_, partition| names.extend(partition.dbs[from].iter().map(|e| e.key().into())));
        cx.keys.db = from;
        for name in names {
            moving.extend(cx.keys.take(&name).map(|entry| (to, entry)));
            cx.keys.modified(0, "", &name);
        }
    }
    for (to, entry) in moving {
        let name = entry.key().to_vec();
        cx.keys.db = to;
        silently(|| cx.keys.insert(to, entry));
        cx.keys.modified(0, "", &name);
    }
    cx.keys.db = own;
}

/// Removes expired keys that are watched in either database, so that a client that watches a key does not get
/// an expired one from the swap.
fn reap_watched(cx: &mut Cx, first: usize, second: usize) {
    let mut watched: Vec<(u8, Box<[u8]>)> = Vec::new();
    cx.keys.each_partition(|number, partition| {
        let keys = partition.watched(first).chain(partition.watched(second));
        watched.extend(keys.map(|key| (number, key.into())));
    });
    let own = cx.keys.db;
    for (number, key) in watched {
        for db in [first, second] {
            cx.keys.db = db;
            cx.keys.reap(number, &key);
        }
    }
    cx.keys.db = own;
}

/// KEYS pattern
fn keys(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let pattern = Some(&args[1]).filter(|pattern| *pattern != b"*");
    let (db, due_ms) = (cx.keys.db, cx.keys.due_ms);
    let searched = partitions(&cx.state.keyspace.sharding(), db, pattern);
    let upstream = Listed::of(cx, query(cx.state, db, Extent::All, Some(&args[1])))?;
    let Cx { keys, out, .. } = cx;
    let array = out.deferred_array();
    let glob = pattern.map(|pattern| Glob::new(pattern, false));
    let is_listed = |entry: &Entry| glob.as_ref().is_none_or(|glob| glob.matches(entry.key()));
    let (ends_stale, mut expired, mut len) = (keys.may_end_stale(), Vec::<Box<[u8]>>::new(), 0);
    for number in searched {
        keys.visit(number, |partition| {
            for key in upstream.missing_in(number, partition) {
                out.bulk(key);
                len += 1;
            }
            for entry in partition.dbs[db].iter().filter(|entry| is_listed(entry)) {
                if !entry.is_expired(due_ms) {
                    out.bulk(entry.key());
                    len += 1;
                } else if ends_stale {
                    expired.push(entry.key().into());
                }
            }
        });
        if ends_stale {
            // These would become stale values afterwards.
            expired.drain(..).for_each(|key| keys.reap(number, &key));
            keys.end_stale(number, (0, 0), is_listed);
        }
    }
    out.set_deferred(array, len);
    Ok(())
}

/// Checks the name of a type, in any case.
fn type_name(name: &[u8]) -> Result<&[u8], CmdError> {
    if TYPE_NAMES.iter().any(|known| is(name, known)) {
        return Ok(name);
    }
    Err(CmdError::with(format!("ERR unknown type name '{}'", String::from_utf8_lossy(name))))
}

/// The arguments of SCAN.
struct Scan<'a> {
    cursor: u64,
    options: scan::Options<'a>,
    wanted_type: Option<&'a [u8]>,
    ends_stale: bool,
    /// Whether it leaves out the keys that only upstream servers have.
    is_local: bool,
}

impl<'a> Scan<'a> {
    fn parse(args: Args<'a>) -> Result<Scan<'a>, CmdError> {
        let cursor = scan::cursor(&args[1])?;
        let (mut wanted_type, mut ends_stale, mut is_local) = (None, true, false);
        let options = scan::Options::parse(args, 2, |args, at| {
            if is(&args[*at], "type") {
                wanted_type = Some(type_name(operand(args, at)?)?);
            } else if is(&args[*at], "keepstale") {
                ends_stale = false;
            } else if is(&args[*at], "local") {
                is_local = true;
            } else {
                return Ok(false);
            }
            Ok(true)
        })?;
        Ok(Scan { cursor, options, wanted_type, ends_stale, is_local })
    }

    /// Its step among the keys of upstream servers, if it has one, and what these have to list for that.
    fn upstream(&self, state: &State, client: &Client) -> Option<(Step, Option<Query>)> {
        let step = Step::at(state, client, self.cursor, self.options.pattern()).filter(|_| !self.is_local)?;
        let query = step.query(state, &self.options, self.wanted_type);
        Some((step, query))
    }
}

fn scan_query(state: &State, client: &Client, args: Args) -> Option<Query> {
    Scan::parse(args).ok()?.upstream(state, client)?.1
}

/// Whether a SCAN covers only this node's share of the keys: see `place/share.rs`.
pub(super) fn is_for_share(client: &Client) -> bool {
    client.request.is_for_share && !client.is_peer() && !is_nested(client)
}

/// SCAN cursor [MATCH pattern] [COUNT count] [TYPE type] [KEEPSTALE] [LOCAL]
fn scan_(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (mut request, mut reply) = (Scan::parse(args)?, scan::Reply::new(cx.out));
    let mut share_mark = (request.cursor != 0).then_some(request.cursor & !scan::POSITION);
    if let Some((step, query)) = request.upstream(cx.state, cx.client) {
        if let Some(next) = step.take(cx, query, |key| reply.push(Element::Str(key)))? {
            reply.send(cx.out, next);
            return Ok(());
        }
        (request.cursor, share_mark) = (step.own_keys(cx.state), None);
    }
    let Scan { mut cursor, options, wanted_type, ends_stale, .. } = request;
    let range = partitions(&cx.state.keyspace.sharding(), cx.keys.db, options.pattern());
    let (state, db, is_alone) = (cx.state, cx.keys.db, is_for_share(cx.client));
    let present_mark = || scan::stage_mark(state, db, Stage::Share);
    let share_mark = is_alone.then(|| share_mark.unwrap_or_else(present_mark));
    if is_alone {
        // With some upper bit set, a walk that cannot enter the first partition does not look finished.
        let mark = scan::mark(cx.state.keyspace.moves(cx.keys.db));
        cursor = (cursor & scan::POSITION) | if mark == 0 { scan::RESTARTED } else { mark };
    }
    let is_listed = |entry: &Entry| {
        wanted_type.is_none_or(|name| is(name, entry.type_name())) && options.accepts(entry.key())
    };
    let walk = Walk { range, count: options.count, is_alone, lists_stale: ends_stale.then_some(&is_listed) };
    let scan_one = |db: &Db, cursor: u64, left: &mut usize, found: &mut dyn FnMut(&Entry)| {
        db.scan(cursor, *left, |entry| {
            *left = left.saturating_sub(1);
            if is_listed(entry) {
                found(entry);
            }
        })
    };
    let next =
        walk_partitions(cx, cursor, walk, scan_one, |entry: &Entry| reply.push(Element::Str(entry.key())));
    // If a partition has left during the last call, the scan goes on, and then over all keys.
    let share_mark = share_mark.filter(|mark| next != 0 || *mark != present_mark());
    reply.send(cx.out, share_mark.map_or(next, |mark| mark | (next & scan::POSITION)));
    Ok(())
}

/// What one call of a scan goes through.
pub(crate) struct Walk<'a> {
    pub(crate) range: RangeInclusive<u8>,
    /// About how many steps it takes.
    pub(crate) count: usize,
    /// Whether it skips the partitions of other nodes. The caller must then see to it that no other node gets its cursors.
    pub(crate) is_alone: bool,
    /// Whether the scan would have listed a stale value, which then ends. Its cursors must be those of [`Db::scan`].
    pub(crate) lists_stale: Option<&'a dyn Fn(&Entry) -> bool>,
}

/// Continues a scan, and writes the reply.
///
/// `scan_one` gets a partition's database, the cursor there, the steps that are left, and where to report entries. It
/// returns the next cursor, or 0.
pub(crate) fn scan_partitions(
    cx: &mut Cx,
    cursor: u64,
    walk: Walk,
    scan_one: impl FnMut(&Db, u64, &mut usize, &mut dyn FnMut(&Entry)) -> u64,
) {
    let mut reply = scan::Reply::new(cx.out);
    let found = |entry: &Entry| reply.push(Element::Str(entry.key()));
    let next = walk_partitions(cx, cursor, walk, scan_one, found);
    reply.send(cx.out, next);
}

/// [`scan_partitions`] that passes the entries to `found`, and returns the next cursor.
pub(crate) fn walk_partitions(
    cx: &mut Cx,
    cursor: u64,
    Walk { range, count, is_alone, lists_stale }: Walk,
    mut scan_one: impl FnMut(&Db, u64, &mut usize, &mut dyn FnMut(&Entry)) -> u64,
    mut found: impl FnMut(&Entry),
) -> u64 {
    let mut mark = scan::mark(cx.state.keyspace.moves(cx.keys.db));
    let (state, db, due_ms) = (cx.state, cx.keys.db, cx.keys.due_ms);
    let private_mark = |partition| scan::private_mark(state, db, partition).filter(|_| !is_alone);
    let cursor = match scan::partition_at(cursor).and_then(private_mark) {
        Some(private) if cursor & scan::MARKS == private => (cursor & !scan::MARKS) | mark,
        // The position is one in the table of another node.
        Some(_) => cursor & !scan::IN_TABLE,
        None => cursor,
    };
    let is_outdated = scan::is_outdated(cursor, mark);
    if is_outdated || cursor & scan::RESTARTED != 0 {
        if mark != 0 {
            cx.state.regions.note_rescan(cx.keys.db, cx.state.cluster.now_ns());
        }
        mark |= scan::RESTARTED;
    }
    if is_outdated {
        // Keys may have moved into partitions that the scan has passed, so it begins again.
        return mark | u64::from(*range.start()) << 32;
    }
    let (mut partition, mut cursor) = (((cursor & !mark) >> 32) as usize, cursor & u64::from(u32::MAX));
    if partition < usize::from(*range.start()) {
        (partition, cursor) = (usize::from(*range.start()), 0);
    }
    let (mut left, mut went_on) = (count, false);
    let mut expired: Vec<Box<[u8]>> = Vec::new();
    while left > 0 && partition <= usize::from(*range.end()) {
        let number = partition as u8;
        if !cx.keys.may_read(number) {
            if is_alone && !cx.state.cluster.leads(number) {
                (partition, cursor) = (partition + 1, 0);
                continue;
            }
            // Another node serves this partition and continues from this cursor, or a transaction is changing it. If
            // nothing was visited, the node that forwarded the request must ask again.
            if !went_on {
                cx.client.refuse();
            }
            break;
        }
        went_on = true;
        let from = cursor;
        cursor = cx.keys.with_partition(number, |partition| {
            scan_one(&partition.dbs[db], cursor, &mut left, &mut |entry| {
                if entry.is_expired(due_ms) {
                    expired.push(entry.key().into());
                } else {
                    found(entry);
                }
            })
        });
        expired.drain(..).for_each(|key| cx.keys.reap(number, &key));
        if let Some(is_listed) = lists_stale.filter(|_| cx.keys.may_end_stale()) {
            left =
                left.saturating_sub(cx.keys.end_stale(number, (from, cursor), is_listed) / REMAINS_PER_STEP);
        }
        partition += usize::from(cursor == 0);
    }
    if partition > usize::from(*range.end()) {
        return 0;
    }
    let mark = match private_mark(partition as u8).filter(|_| cursor != 0) {
        // While no keys have moved, only this bit makes other nodes look at the marks.
        Some(private) if mark & scan::MARKS == 0 => private | scan::RESTARTED,
        Some(private) => private | (mark & scan::RESTARTED),
        None => mark,
    };
    mark | (partition as u64) << 32 | cursor
}

/// RANDOMKEY
fn randomkey(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let (db, due_ms) = (cx.keys.db, cx.keys.due_ms);
    let mut rng = fastrand::Rng::new();
    let upstream = Listed::of(cx, query(cx.state, db, Extent::Sample, None))?;
    let (mut lens, mut missing) = ([0; PARTITIONS], Vec::new());
    cx.keys.each_partition(|number, partition| {
        lens[usize::from(number)] = partition.dbs[db].key_count();
        missing.extend(upstream.missing_in(number, partition));
    });
    loop {
        // A partition is chosen with a probability equal to its share of all keys, so all keys are equally
        // likely.
        let mut left = match lens.iter().sum() {
            // A sample does not tell how many keys are only upstream, so they get half of the turns.
            all if let Some(key) = rng.choice(&missing).filter(|_| all == 0 || rng.bool()) => {
                cx.out.bulk(key);
                return Ok(());
            }
            0 => {
                cx.out.null();
                return Ok(());
            }
            all => rng.usize(..all),
        };
        let mut number = 0;
        while left >= lens[usize::from(number)] {
            left -= lens[usize::from(number)];
            number += 1;
        }
        let mut chosen = None;
        cx.keys.visit(number, |partition| {
            let (table, is_key) = (&partition.dbs[db], |entry: &&Entry| !entry.is_placeholder());
            let entry = table.random(&mut rng).filter(is_key).or_else(|| table.iter().find(is_key));
            chosen = entry.map(|entry| (entry.key().to_vec(), entry.is_expired(due_ms)));
        });
        match chosen {
            Some((key, true)) if cx.keys.may_expire() => {
                cx.keys.reap(number, &key);
                lens[usize::from(number)] -= 1;
            }
            // An expired key that must not be removed yet is returned too; the alternative would be to retry
            // until it is removed.
            Some((key, _)) => {
                cx.out.bulk(&key);
                return Ok(());
            }
            None => lens[usize::from(number)] = 0,
        }
    }
}

/// The pattern of a SCAN request, if its options are valid.
fn scan_pattern(args: Args<'_>) -> Option<&[u8]> {
    let at = (2..args.len().saturating_sub(1)).rfind(|at| parse::is(&args[*at], "match"))?;
    args.get(at + 1)
}
