//! BF.*: Bloom filters, as RedisBloom answers.
//!
//! Directives and free memory differ between nodes and over time. So replicas are sent a new filter as its header, and only
//! the items that a filter has taken; they check no limit themselves.

mod settings;

use crate::engine::error::{self, CmdError};
use crate::engine::parse::is;
use crate::engine::table::command::{Command, Cx, Group, Run, category, command, flag, flags};
use crate::engine::table::facts::{Edit, Fact};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec::{self, Usage};
use crate::state::keyspace::evict;
use crate::store::types::bloom::{Bloom, Header, Misfit, Refusal, SCAN_BYTES};
use crate::store::value::Stored;
use crate::text::number::{format_general, parse_i64};
use settings::Settings;
use shoal_protocol::resp::{Args, Proto};

/// As in Redis, no keyspace event tells of a change.
const NO_CLASS: i64 = 0;
/// What the size in BF.INFO counts besides the bits, as in Redis: for the filter, and for each link.
const FILTER_BYTES: u64 = 32;
const LINK_BYTES: u64 = 64;

pub(crate) const FULL: CmdError = CmdError::new("ERR non scaling filter is full");
pub(crate) const EXHAUSTED: CmdError = CmdError::new("ERR problem inserting into filter");
const NOT_FOUND: CmdError = CmdError::new("ERR not found");
const BAD_DATA: CmdError = CmdError::new("ERR received bad data");
const TOO_LARGE: CmdError = CmdError::new("ERR the filter would exceed the limit of 3gb");
const NO_ROOM: CmdError = CmdError::new(
    "OOM the filter would not fit into 'maxmemory', the quota of its cache, or the machine's memory",
);

// COMMAND shows Redis's key specifications, which lack the words by which ACL rules tell reading from writing.
const READS: Inspect = Inspect { usage: Some(|_| &[Usage::RO, Usage::Access]), ..Inspect::NONE };
/// The reply of a write tells what was there, so no tombstone may stop it.
const WRITES: Inspect = Inspect { usage: Some(|_| &[Usage::RW, Usage::Update]), ..Inspect::CONDITIONAL };

const fn reading(name: &'static str, arity: i32, run: Run) -> Command {
    command(name, arity, Group::Bloom, run)
        .flags(flags([flag::READONLY, flag::FAST]))
        .keys(spec::READ_META)
        .inspect(&READS)
}

const fn writing(name: &'static str, arity: i32, run: Run) -> Command {
    command(name, arity, Group::Bloom, run)
        .flags(flags([flag::WRITE, flag::DENYOOM]))
        .keys(spec::CHANGE)
        .inspect(&WRITES)
        .edits(Edit::Members)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    writing("bf.add", 3, bf_add).in_resp3(&ReplyShape::Bool).doc(
        "1.0.0",
        "key item",
        "Adds an item to a Bloom filter, which is created if necessary.",
    ),
    reading("bf.card", 2, bf_card).categories(category::FAST).doc(
        "2.4.4",
        "key",
        "Returns the number of items that were added to a Bloom filter.",
    ),
    reading("bf.debug", 2, bf_debug).doc("1.0.0", "key", "Describes the sub-filters of a Bloom filter."),
    reading("bf.exists", 3, bf_exists).in_resp3(&ReplyShape::Bool).doc(
        "1.0.0",
        "key item",
        "Tells whether an item may have been added to a Bloom filter.",
    ),
    reading("bf.info", -2, bf_info)
        .categories(category::FAST)
        .in_resp3(&ReplyShape::If(|args| args.len() == 2, &ReplyShape::MAP, &ReplyShape::Same))
        .doc("1.0.0", "key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]", "Describes a Bloom filter."),
    writing("bf.insert", -4, bf_insert).in_resp3(&ReplyShape::BOOLS).complexity("O(N)").doc(
        "1.0.0",
        "key [CAPACITY capacity] [ERROR error] [EXPANSION expansion] [NOCREATE] [NONSCALING] \
         ITEMS item [item ...]",
        "Adds items to a Bloom filter, which is created with these settings if necessary.",
    ),
    writing("bf.loadchunk", 4, bf_loadchunk).edits(Edit::Bytes).complexity("O(N)").doc(
        "1.0.0",
        "key iterator data",
        "Restores a part of a Bloom filter that BF.SCANDUMP has returned.",
    ),
    writing("bf.madd", -3, bf_madd).in_resp3(&ReplyShape::BOOLS).complexity("O(N)").doc(
        "1.0.0",
        "key item [item ...]",
        "Adds items to a Bloom filter, which is created if necessary.",
    ),
    reading("bf.mexists", -3, bf_mexists).in_resp3(&ReplyShape::BOOLS).complexity("O(N)").doc(
        "1.0.0",
        "key item [item ...]",
        "Tells whether items may have been added to a Bloom filter.",
    ),
    writing("bf.reserve", -4, bf_reserve).categories(category::FAST).doc(
        "1.0.0",
        "key error_rate capacity [EXPANSION expansion] [NONSCALING]",
        "Creates an empty Bloom filter.",
    ),
    reading("bf.scandump", 3, bf_scandump).fact(Fact::ScansKey).complexity("O(N)").doc(
        "1.0.0",
        "key iterator",
        "Returns the next part of a Bloom filter, for BF.LOADCHUNK.",
    ),
];

/// BF.RESERVE key error_rate capacity [EXPANSION expansion] [NONSCALING]
fn bf_reserve(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let settings = Settings::of_reserve(args)?;
    if cx.keys.update_as::<Bloom>(&args[1])?.is_some() {
        return Err(CmdError::new("ERR item exists"));
    }
    create_with(cx, &args[1], &settings)?;
    cx.out.ok();
    Ok(())
}

fn create_with(cx: &mut Cx, key: &[u8], settings: &Settings) -> Result<(), CmdError> {
    if settings.must_exist {
        return Err(NOT_FOUND);
    }
    create(cx, key, &settings.header(&cx.state.config), CmdError::new("ERR could not create filter"))
}

/// Makes a filter without set bits at `key`, which does not exist.
fn create(cx: &mut Cx, key: &[u8], header: &Header, if_invalid: CmdError) -> Result<(), CmdError> {
    if !header.is_valid() {
        return Err(if header.is_too_large() { TOO_LARGE } else { if_invalid });
    }
    if !room(cx)(0, header.weight()) {
        return Err(NO_ROOM);
    }
    cx.keys.put_object(key, Bloom::new(header).ok_or(if_invalid)?.into_object(), None);
    cx.keys.modified(NO_CLASS, "bf.reserve", key);
    cx.keys.replay_as([&b"BF.LOADCHUNK"[..], key, b"1", &header.encode()].into_iter(), key);
    Ok(())
}

/// Tells whether a filter of some weight may take so many more bytes.
#[inline]
fn room<'s>(cx: &Cx<'s, '_>) -> impl Fn(usize, usize) -> bool + Copy + use<'s> {
    let (state, db, has_run) = (cx.state, cx.keys.db, cx.keys.is_replaying() || cx.keys.is_importing());
    move |weight, more| has_run || evict::may_grow(state, db, weight, more)
}

/// BF.ADD key item
fn bf_add(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    add(cx, &args[1], args.from(2), &Settings::default(), false)
}

/// BF.MADD key item [item ...]
fn bf_madd(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    add(cx, &args[1], args.from(2), &Settings::default(), true)
}

/// BF.INSERT key [CAPACITY capacity] [ERROR error] [EXPANSION expansion] [NOCREATE] [NONSCALING] ITEMS item [item ...]
fn bf_insert(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (settings, items) = Settings::of_insert(args)?;
    add(cx, &args[1], items, &settings, true)
}

/// Adds `items`, and replies for each. If the reply `is_array`, a refusal is an element of it.
fn add(cx: &mut Cx, key: &[u8], items: Args, settings: &Settings, is_array: bool) -> Result<(), CmdError> {
    let has_room = room(cx);
    let filter = match cx.keys.update_as::<Bloom>(key)? {
        Some(filter) => filter,
        None => {
            create_with(cx, key, settings)?;
            cx.keys.update_as(key)?.expect("it has just been made")
        }
    };
    let array = is_array.then(|| cx.out.deferred_array());
    let (mut replies, mut has_changed, mut first_refused) = (0, false, None);
    for (nth, item) in items.iter().enumerate() {
        replies += 1;
        // After one refusal nothing more is added, even if memory has become free.
        match filter.add(item, |weight, more| first_refused.is_none() && has_room(weight, more)) {
            Ok(is_new) => {
                has_changed |= is_new;
                cx.out.bool(is_new);
            }
            Err(refusal) if !is_array => return Err(error_of(refusal)),
            Err(refusal) => {
                first_refused.get_or_insert(nth);
                cx.out.error(error_of(refusal).text());
                if refusal == Refusal::Full {
                    break;
                }
            }
        }
    }
    if let Some(array) = array {
        cx.out.set_deferred(array, replies);
    }
    if has_changed {
        cx.keys.modified(NO_CLASS, "bf.add", key);
        // Steps for upstream add up, so that of a new filter must be followed by one for its items.
        if first_refused.is_some() || cx.keys.has_written() {
            let taken = items.first(first_refused.unwrap_or(items.len()));
            let words: Vec<&[u8]> = [b"BF.MADD", key].into_iter().chain(taken).collect();
            cx.keys.replay_as(words.into_iter(), key);
        }
    }
    Ok(())
}

fn error_of(refusal: Refusal) -> CmdError {
    match refusal {
        Refusal::Full => FULL,
        Refusal::Exhausted => EXHAUSTED,
        Refusal::TooLarge => TOO_LARGE,
        Refusal::NoRoom => NO_ROOM,
    }
}

/// BF.EXISTS key item. As in Redis, a key of another type has no items.
fn bf_exists(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let filter = cx.keys.read_as::<Bloom>(&args[1]).unwrap_or_default();
    for item in args.from(2) {
        cx.out.bool(filter.is_some_and(|filter| filter.contains(item)));
    }
    Ok(())
}

/// BF.MEXISTS key item [item ...]
fn bf_mexists(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.out.array(args.len() - 2);
    bf_exists(cx, args)
}

/// BF.CARD key
fn bf_card(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.out.int(cx.keys.read_as(&args[1])?.map_or(0, Bloom::items) as i64);
    Ok(())
}

/// The figures of BF.INFO, each with the word that selects it and its name.
pub(super) fn figures(filter: &Bloom) -> [(&'static str, &'static str, Option<u64>); 5] {
    let links = filter.links().len() as u64;
    [
        ("capacity", "Capacity", Some(filter.capacity())),
        ("size", "Size", Some(FILTER_BYTES + links * LINK_BYTES + filter.bytes())),
        ("filters", "Number of filters", Some(links)),
        ("items", "Number of items inserted", Some(filter.items())),
        ("expansion", "Expansion rate", filter.expansion().map(u64::from)),
    ]
}

/// BF.INFO key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]
fn bf_info(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() > 3 {
        return Err(error::wrong_arity(cx.command.name));
    }
    let mut shown = figures(cx.keys.read_as(&args[1])?.ok_or(NOT_FOUND)?).to_vec();
    shown.retain(|(word, ..)| args.get(2).is_none_or(|wanted| is(wanted, word)));
    let has_names = args.len() == 2 || cx.out.proto == Proto::Resp3;
    match shown.len() {
        0 => return Err(CmdError::new("Invalid information value")),
        len if has_names => cx.out.map(len),
        len => cx.out.array(len),
    }
    for (_, name, figure) in shown {
        if has_names {
            cx.out.simple(name);
        }
        match figure {
            Some(figure) => cx.out.int(figure as i64),
            None => cx.out.null(),
        }
    }
    Ok(())
}

/// BF.DEBUG key
fn bf_debug(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let filter = cx.keys.read_as::<Bloom>(&args[1])?.ok_or(NOT_FOUND)?;
    let width = if filter.is_wide() { 64 } else { 32 };
    cx.out.array(1 + filter.links().len());
    cx.out.bulk(format!("size:{}", filter.items()).as_bytes());
    for shape in filter.links().iter().map(|link| link.shape) {
        let mut line = Vec::from(format!(
            "bytes:{} bits:{} hashes:{} hashwidth:{width} capacity:{} size:{} ratio:",
            shape.bytes, shape.bits, shape.hashes, shape.capacity, shape.items
        ));
        format_general(shape.error_rate, 6, &mut line);
        cx.out.bulk(&line);
    }
    Ok(())
}

/// BF.SCANDUMP key iterator
fn bf_scandump(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let filter = cx.keys.read_as::<Bloom>(&args[1])?.ok_or(NOT_FOUND)?;
    let cursor = parse_i64(&args[2]).ok_or(CmdError::new("Second argument must be numeric"))?;
    let (next, bytes) = filter.scan(cursor as u64, SCAN_BYTES).unwrap_or_default();
    cx.out.array(2);
    cx.out.int(next as i64);
    cx.out.bulk(&bytes);
    Ok(())
}

/// BF.LOADCHUNK key iterator data
fn bf_loadchunk(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, data) = (&args[1], &args[3]);
    let cursor = parse_i64(&args[2]).ok_or(CmdError::new("ERR Second argument must be numeric"))?;
    match cx.keys.update_as::<Bloom>(key)? {
        None if cursor == 1 => create(cx, key, &Header::decode(data).ok_or(BAD_DATA)?, BAD_DATA)?,
        None => return Err(NOT_FOUND),
        Some(_) if cursor < (data.len() as i64).max(1) => return Err(BAD_DATA),
        Some(filter) => {
            filter.write(Bloom::offset_of(cursor as u64, data), data).map_err(|misfit| match misfit {
                Misfit::BeyondFilter => CmdError::new("ERR invalid offset - no link found"),
                Misfit::BeyondLink => CmdError::new("ERR invalid chunk - Too big for current filter"),
            })?;
            cx.keys.modified(NO_CLASS, "bf.loadchunk", key);
        }
    }
    cx.out.ok();
    Ok(())
}
