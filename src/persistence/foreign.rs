//! The commands that Redis and Valkey write to their logs and send to their replicas, where they differ from those of clients.

use crate::command::bloom;
use crate::engine::parse::is;
use crate::engine::table;
use crate::state::State;
use crate::state::keyspace::partition::SLOTS;
use crate::store::rdb::file::{Unknown, unknown_type};
use shoal_protocol::resp::{Args, OwnedArgs, parse_u64};
use std::ops::RangeInclusive;

/// The longest name of a command that is shown.
const MAX_NAME_BYTES: usize = 32;
/// The type of Valkey's Bloom filters.
const VALKEY_FILTER: &str = "bloomfltr";

/// The key that a command in database `db` gives a value which Shoal cannot hold, if it does.
///
/// Any command that Shoal lacks is taken for that of a module or an array, whose first argument is nearly always the key.
/// The name of the command stands for the type then. If the server `may_be_valkey`, so may its filters.
pub(crate) fn unknown_value(state: &State, may_be_valkey: bool, db: usize, args: Args) -> Option<Unknown> {
    let kind = if is_restore(args) {
        unknown_type(args.get(3)?)?
    } else if may_be_valkey && is_for_valkey_filter(state, args) {
        VALKEY_FILTER.into()
    } else if table::by_name(&args[0]).is_none() {
        let shown =
            |byte: &u8| if byte.is_ascii_alphanumeric() || *byte == b'.' { *byte as char } else { '_' };
        args[0].to_ascii_uppercase().iter().take(MAX_NAME_BYTES).map(shown).collect()
    } else {
        return None;
    };
    Some(Unknown { db, key: args.get(1).unwrap_or_default().to_vec(), kind })
}

/// Whether the command makes or changes a Bloom filter of Valkey. Here, BF.ADD would make another that lacks the earlier items.
fn is_for_valkey_filter(state: &State, args: Args) -> bool {
    let has_seed = || args.iter().skip(2).take_while(|word| !is(word, "items")).any(|word| is(word, "seed"));
    args[0].get(..3).is_some_and(|start| is(start, "bf."))
        && (is(&args[0], "bf.load")
            || is(&args[0], "bf.insert") && has_seed()
            || state.skipped.lock().has(VALKEY_FILTER))
}

/// Whether this `error` says that a Bloom filter takes no more items. Redis passes the command on all the same.
pub(crate) fn is_refused_item(error: &[u8]) -> bool {
    [bloom::FULL, bloom::EXHAUSTED].iter().any(|refusal| refusal.text() == error)
}

/// Whether the command is FLUSHDB or FLUSHALL.
pub(crate) fn is_flush(args: Args) -> bool {
    is(&args[0], "flushdb") || is(&args[0], "flushall")
}

/// Whether the command is a kind of RESTORE.
pub(crate) fn is_restore(args: Args) -> bool {
    is(&args[0], "restore") || is(&args[0], "restore-asking")
}

/// The key that a command in database `db` has replaced by a value which may have been left out here, with its database.
/// It must be removed first, or it would keep its old value.
pub(crate) fn replaced_key(db: usize, args: Args<'_>) -> Option<(usize, &[u8])> {
    if is_restore(args) {
        return unknown_type(args.get(3)?).map(|_| (db, args.get(1).unwrap_or_default()));
    }
    // Only a command that has had an effect is passed on.
    let target = args.get(2).filter(|_| is(&args[0], "rename") || is(&args[0], "copy"))?;
    let option = (3..args.len() - 1).rfind(|at| is(&args[*at], "db"));
    let target_db = option.map_or(Some(db), |at| parse_u64(&args[at + 1]).map(|db| db as usize))?;
    (target_db != db || target != &args[1]).then_some((target_db, target))
}

/// The slots whose keys a node of a cluster removes with this command, as another node has got them.
pub(crate) fn dropped_slots(args: Args) -> Option<Vec<RangeInclusive<u16>>> {
    // The slots among the arguments; options are no numbers.
    let slots = |from| args.from(from).iter().filter_map(parse_u64).map(|slot| slot.min(SLOTS.into()) as u16);
    let ranges =
        |from| slots(from).step_by(2).zip(slots(from).skip(1).step_by(2)).map(|(first, last)| first..=last);
    match &args[0] {
        name if is(name, "trimslots") && args.len() > 3 => Some(ranges(3).collect()),
        name if is(name, "sflush") => Some(ranges(1).collect()),
        name if is(name, "cluster") && is(args.get(1)?, "flushslot") => {
            Some(slots(2).map(|slot| slot..=slot).collect())
        }
        _ => None,
    }
}

/// XADD or XTRIM without the option LIMIT, if it has that. A primary makes trimming exact and leaves the option, which
/// clients may not do.
pub(crate) fn without_limit(args: Args) -> Option<OwnedArgs> {
    if !is(&args[0], "xadd") && !is(&args[0], "xtrim") {
        return None;
    }
    let mut at = 2;
    loop {
        at += match &*args.get(at)?.to_ascii_lowercase() {
            b"limit" if at + 1 < args.len() => {
                return Some(args.first(at).iter().chain(args.from(at + 2)).collect());
            }
            b"maxlen" | b"minid" => 2 + usize::from(matches!(args.get(at + 1)?, b"=" | b"~")),
            b"nomkstream" | b"keepref" | b"delref" | b"acked" => 1,
            b"idmpauto" => 2,
            b"idmp" => 3,
            _ => return None,
        };
    }
}
