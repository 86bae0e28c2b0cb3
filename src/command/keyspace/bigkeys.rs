//! BIGKEYS: a scan that reports only the biggest of the keys that each step visits.
//!
//! A step visits a fixed number of keys and none of their elements, so it takes as long for any values.

use super::database::{Walk, walk_partitions};
use crate::command::tag::SINCE;
use crate::engine::admit::permission::KeyFilter;
use crate::engine::error::CmdError;
use crate::engine::scan;
use crate::engine::table::command::{Command, Cx, Group, Spread, category, command, flag, flags};
use crate::state::acl::selector::Access;
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::table::Keyed;
use shoal_protocol::resp::Args;

/// How many keys a step visits.
const VISITED: usize = 500;
/// How many of them it reports.
const REPORTED: usize = 10;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("bigkeys", 2, Group::Generic, bigkeys)
    .spread(Spread::Cursor)
    .flags(flags([flag::READONLY, flag::WHOLE]))
    .categories(category::KEYSPACE)
    .tips(&["nondeterministic_output"])
    .complexity("O(1) for each call")
    .doc(SINCE, "cursor", "Iterates over the database, and returns the biggest keys of each step.")];

/// BIGKEYS cursor. The elements are the name, type and bytes of each key in turn.
fn bigkeys(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let cursor = scan::cursor(&args[1])?;
    let filter = KeyFilter::new(cx.state, cx.client, cx.command, args, Access::READ)?;
    let range = cx.state.keyspace.sharding().partitions(cx.keys.db);
    let mut biggest: Vec<(usize, Vec<u8>, &str)> = Vec::new();
    let scan_one = |db: &Db, cursor: u64, left: &mut usize, found: &mut dyn FnMut(&Entry)| {
        db.scan(cursor, *left, |entry| {
            *left = left.saturating_sub(1);
            found(entry);
        })
    };
    let walk = Walk { range, count: VISITED, is_alone: false, lists_stale: None };
    let next = walk_partitions(cx, cursor, walk, scan_one, |entry| {
        let bytes = entry.weight();
        let place = biggest.partition_point(|(other, ..)| *other >= bytes);
        if place < REPORTED && filter.allows(entry.key()) {
            biggest.insert(place, (bytes, entry.key().to_vec(), entry.type_name()));
            biggest.truncate(REPORTED);
        }
    });
    let mut reply = scan::Reply::new(cx.out);
    for (bytes, key, kind) in &biggest {
        for element in [&key[..], kind.as_bytes(), bytes.to_string().as_bytes()] {
            reply.push_with(|out| out.bulk(element));
        }
    }
    reply.send(cx.out, next);
    Ok(())
}
