//! ITEM.RESTORE: stores a key exactly as a snapshot has it. `shoal restore` sends it, and so does a site to its standby.

use crate::command::tag::SINCE;
use crate::engine::encoding;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::is;
use crate::engine::table::command::{Command, Cx, Group, category, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::store::rdb::file::{Contents, Parcel};
use crate::store::table::Keyed;
use shoal_protocol::resp::Args;
use std::borrow::Cow;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("item.restore", -4, Group::Generic, item_restore)
    .fact(Fact::UsesExtras)
    .flags(flags([flag::WRITE, flag::DENYOOM, flag::BY_RESULT, flag::NOSCRIPT]))
    .keys(spec::OVERWRITE)
    .categories(category::KEYSPACE.or(category::DANGEROUS))
    .doc(
        SINCE,
        "key <REPLACE | KEEP> part [part ...]",
        "An internal command that stores a key or a tombstone of a snapshot.",
    )];

/// ITEM.RESTORE key <REPLACE | KEEP> part [part ...]
///
/// The parts together are a [`Parcel`], which may be longer than an argument. The reply is 1 if it was stored, 0 if what
/// the key has was kept, -1 if it has expired or is empty, and -2 if a tombstone keeps the key deleted.
fn item_restore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, replaces, now_ms) = (&args[1], is(&args[2], "replace"), cx.keys.now_ms);
    if !replaces && !is(&args[2], "keep") {
        return Err(error::SYNTAX);
    }
    let parcel = match args.len() {
        4 => Cow::Borrowed(&args[3]),
        _ if !crate::memory::has_room(args.extent()) => return Err(error::TAKES_TOO_MUCH),
        _ => Cow::Owned(args.from(3).iter().collect::<Vec<_>>().concat()),
    };
    let room = cx.keys.room_for_payload();
    let contents = Parcel::open(&parcel, &encoding::limits(cx.state), &room);
    if room.is_exceeded() {
        return Err(error::TAKES_TOO_MUCH);
    }
    let outcome = match contents.map_err(|why| CmdError::with(format!("ERR {why}")))? {
        Contents::Key(entry, _) if entry.key() != key => {
            return Err(CmdError::new("ERR the parcel is that of another key"));
        }
        Contents::Key(mut entry, access)
            if cx.keys.is_importing() || !entry.is_expired(now_ms) || entry.is_locked(now_ms) =>
        {
            // A standby is not told when a lock ends.
            if cx.client.is_importer() {
                entry = entry.with_lock(None);
            }
            entry.set_clock(cx.keys.recorder().restored(access.idle_s, access.frequency, now_ms));
            let has_value = !entry.is_expired(now_ms);
            let is_stored = cx.keys.restore(key, entry, replaces);
            if !is_stored && has_value && !cx.keys.exists(key) { -2 } else { is_stored.into() }
        }
        Contents::Tombstone(until_ms) if until_ms > now_ms => cx.keys.restore_tombstone(key, until_ms).into(),
        _ => -1,
    };
    cx.out.int(outcome);
    Ok(())
}
