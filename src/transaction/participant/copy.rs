//! Copies the keys of a partition for a transaction that another node runs.

use crate::command::stream::read::{entries_read, part_read};
use crate::engine::table;
use crate::memory::{self, For, Permit, Verdict};
use crate::state::State;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::effect;
use crate::state::transaction::{Answer, CopiedKeys, Mode, Output, Step, Use, Values, Wanted, Work};
use crate::store::entry::{Entry, Payload, ValueRef};
use crate::store::hasher::hash;
use crate::store::partial::{Outline, Part, Selection, excerpt};
use crate::store::table::{Keyed, Place};
use crate::store::types::Limits;
use crate::store::types::stream::Stream;
use crate::store::value::{Object, Stored};
use crate::text::glob::Glob;
use crate::transaction::Net;
use shoal_protocol::resp::OwnedArgs;
use std::borrow::Cow;

/// Estimates the bytes of the values that `step` would copy now.
pub(super) async fn weigh(net: &Net, step: &Step) -> usize {
    let mut bytes = 0;
    for work in &step.work {
        // For small values the coordinator has chosen a limit under which they all add up to little.
        if let Work::Copy { wanted, values, dbs } = work
            && !matches!(values, Values::Small(_))
        {
            let partition = net.worker().enter(wanted.partition).await;
            bytes += weight(&partition, wanted, values, dbs);
        }
    }
    bytes
}

/// Whether the values that `step` copies have grown well beyond the `read_bytes` that were known to fit.
pub(super) async fn has_outgrown(net: &Net, step: &Step, read_bytes: usize) -> bool {
    weigh(net, step).await > read_bytes + read_bytes / 4 + memory::SMALL_BYTES
}

/// Books memory for what `step` stores. Fails if this node or the coordinator may lack that for the `read_bytes` that it copies.
///
/// Each reader gets its own copy, and a coordinator cannot refuse what arrives. So if there is no memory for many
/// readers at once, the step's locks on those keys become write locks.
pub(super) fn grant_for(state: &State, step: &mut Step, read_bytes: usize) -> Result<Permit, Answer> {
    let mut written_bytes = 0;
    for work in &step.work {
        match work {
            Work::Apply(_, change) => written_bytes += change.effects.len(),
            // At the coordinator, the request has a permit of its own.
            Work::Call(call) | Work::Defer(_, call) if step.id.node != state.cluster.me() => {
                written_bytes += call.args.as_args().extent()
            }
            _ => {}
        }
    }
    if read_bytes + written_bytes <= memory::SMALL_BYTES {
        return Ok(Permit::default());
    }
    let for_many = memory::Copies::Crowd.of(read_bytes);
    let fits_many = || state.fits_at_other_nodes(for_many) && for_many <= memory::room(For::Work);
    // A delegated transaction has its keys to itself during its turn.
    let is_delegated = step.age == crate::transaction::delegate::AGE;
    if read_bytes > memory::SMALL_BYTES && !is_delegated && !fits_many() {
        for work in &step.work {
            if let Work::Copy { wanted, .. } = work {
                for key in &wanted.keys {
                    step.wanted.add(Use::of(wanted.partition, wanted.reads.db, key, Mode::Write));
                }
            }
        }
    }
    let stored = memory::Copies::Message.of(written_bytes) + written_bytes * state.copies_of_a_change();
    // The coordinator needs a margin, as it gets the values of other nodes too.
    let fits = memory::fits(For::Work, stored + memory::Copies::Message.of(read_bytes))
        && state.fits_at_other_nodes(memory::Copies::Reply.of(read_bytes));
    if fits { book(stored) } else { Err(Answer::NoMemory) }
}

/// Books `bytes`, or returns the answer that refuses the step.
pub(super) fn book(bytes: usize) -> Result<Permit, Answer> {
    Permit::or_later(bytes)
        .map_err(|verdict| if verdict == Verdict::Wait { Answer::Paused } else { Answer::NoMemory })
}

/// Estimates the bytes that `values` asks for, of the keys that are `wanted` by name.
fn weight(partition: &Partition, wanted: &Wanted, values: &Values, dbs: &[usize]) -> usize {
    let request = request_of(values);
    let weight_of_part = |entry: &Entry| {
        if let Some(part) = outlined_part(wanted, entry) {
            // Finding the paths in a document takes time, and none of it is copied.
            let is_document = matches!(entry.value(), ValueRef::Object(Object::Json(_)));
            return Some(if is_document {
                part.weight()
            } else {
                Outline::of(entry, part, select).weight_of_excerpt(entry, part)
            });
        }
        let ValueRef::Object(object) = entry.value() else { return None };
        let elements = match values {
            Values::Read(_) => entries_read(Stream::of(object)?, entry.key(), request.as_args())?,
            Values::Excerpts if matches!(object, Object::List(_) | Object::Set(_) | Object::ZSet(_)) => {
                wanted.parts.get(entry.key()).filter(|part| part.is_for_moving())?.ends
            }
            _ => return None,
        };
        let bytes = Stream::of(object).map_or_else(|| entry.weight(), Stream::node_bytes);
        Some(bytes / object.len().max(1) * elements.min(object.len()))
    };
    let tables = dbs.iter().filter_map(|db| partition.dbs.get(*db));
    tables
        .flat_map(|table| wanted.keys.iter().filter_map(|key| table.find(hash(key), key)))
        .map(|entry| weight_of_part(entry).unwrap_or_else(|| entry.plain_weight()))
        .sum()
}

/// The `wanted` part of `entry`, if that travels with an outline.
fn outlined_part<'w>(wanted: &'w Wanted, entry: &Entry) -> Option<&'w Part> {
    wanted.parts.get(entry.key()).filter(|part| part.outlines(entry))
}

/// What `request` selects of `object`.
fn select(request: &[Vec<u8>], object: &Object) -> Option<Selection> {
    let request = OwnedArgs::from_iter(request);
    (table::find(request.as_args()).ok()?.command.inspect.select)(request.as_args(), object)
}

/// Whether each `wanted` key, and its stale value if it has one, takes at most `limit` bytes.
pub(super) fn are_small(partition: &Partition, wanted: &Wanted, limit: usize) -> bool {
    let Some(db) = partition.dbs.get(wanted.reads.db) else { return true };
    let mut tables = [db].into_iter().chain(db.remains());
    tables.all(|table| {
        wanted
            .keys
            .iter()
            .filter_map(|key| table.find(hash(key), key))
            .all(|entry| entry.plain_weight() <= limit)
    })
}

fn request_of(values: &Values) -> OwnedArgs {
    if let Values::Read(args) = values { args.iter().collect() } else { OwnedArgs::new() }
}

/// The keys needed from a partition: those that are named, and those of the wanted databases that match the patterns.
pub(super) fn wanted_of<'w>(
    partition: &Partition,
    wanted: &'w Wanted,
    is_wanted_db: impl Fn(usize) -> bool,
) -> Cow<'w, [Vec<u8>]> {
    let mut keys = Cow::from(&wanted.keys);
    if !wanted.patterns.is_empty() {
        let keys = keys.to_mut();
        let tables = partition.dbs.iter().enumerate().filter(|(db, _)| is_wanted_db(*db));
        let stored_keys = tables.flat_map(|(_, table)| table.iter()).map(Keyed::key);
        let globs = Vec::from_iter(wanted.patterns.iter().map(|pattern| Glob::new(&pattern[..], false)));
        // As in KEYS, a single star also matches the empty key.
        let is_wanted = |key: &&[u8]| globs.iter().any(|glob| *glob.pattern() == b"*" || glob.matches(key));
        keys.extend(stored_keys.filter(is_wanted).map(<[u8]>::to_vec));
        keys.sort_unstable();
        keys.dedup();
    }
    keys
}

/// Copies `keys` in the wanted databases, as far as `values` asks for them.
pub(super) fn copy_keys(
    partition: &Partition,
    wanted: &Wanted,
    keys: &[Vec<u8>],
    is_wanted_db: impl Fn(usize) -> bool,
    values: &Values,
    now_ms: i64,
    limits: &Limits,
) -> Output {
    let mut outlines = Vec::new();
    let mut has_outlined = false;
    let mut copies = CopiedKeys { partition: wanted.partition, ..CopiedKeys::default() };
    let request = request_of(values);
    let part_of = |entry: &Entry| {
        let ValueRef::Object(object) = entry.value() else { return None };
        match values {
            Values::Read(_) => {
                Some(part_read(Stream::of(object)?, entry.key(), request.as_args())?.into_object())
            }
            Values::Excerpts => excerpt(object, wanted.parts.get(entry.key())?, limits),
            Values::Whole | Values::Small(_) | Values::Unused0 => None,
        }
    };
    for key in keys {
        let key_hash = hash(key);
        for (db, table) in partition.dbs.iter().enumerate().filter(|(db, _)| is_wanted_db(*db)) {
            if let Some(remains) = table.remains().and_then(|remains| remains.find(key_hash, key)) {
                effect::write_remains(&mut copies.effects, db, remains);
            }
            let Some(entry) = table.find(key_hash, key) else { continue };
            if let Some(part) = outlined_part(wanted, entry) {
                let outline = Outline::of(entry, part, select);
                let excerpt = entry.with_value(outline.excerpt(entry, part, now_ms, limits));
                effect::write_put(&mut copies.effects, db, &excerpt);
                has_outlined = true;
                if db == wanted.reads.db {
                    outlines.push((key.clone(), outline));
                }
                continue;
            }
            match part_of(entry) {
                None => match table.take_encoded(key) {
                    Some(encoded) => effect::write_encoded_put(&mut copies.effects, db, entry, encoded),
                    None => effect::write_put(&mut copies.effects, db, entry),
                },
                Some(object) => {
                    let part = entry.with_value(Payload::Object(object));
                    effect::write_put(&mut copies.effects, db, &part);
                }
            }
        }
    }
    if has_outlined { Output::Outlined(copies, outlines) } else { Output::Copies(copies) }
}

/// Records an access to the `wanted` keys. Which of its copies a transaction reads is not known here, but keys
/// that only such transactions read must not be evicted first.
pub(super) fn touch_keys(state: &State, partition: &mut Partition, wanted: &Wanted, now_ms: i64) {
    let db = wanted.reads.db;
    let recorder = Recorder::of(state, wanted.reads.db);
    for key in &wanted.keys {
        // `find_mut` would count as a change, and make a running snapshot encode the whole value at once.
        if let Some(table) = partition.dbs.get_mut(db)
            && let Some(place) = table.locate_near(hash(key), key, Place::NOWHERE)
            && let Some(entry) = table.entry_to_stamp(place)
        {
            recorder.read(entry, now_ms);
        }
    }
}
