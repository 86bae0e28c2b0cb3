//! XIDMPRECORD, with which the logs of Redis rebuild what a stream remembers of idempotent producers.

use super::stream_id;
use crate::engine::error::{self, CmdError};
use crate::engine::table::command::{Command, Cx, Group, command, flag, flags};
use crate::engine::table::facts::ForFollowers;
use crate::engine::table::spec;
use crate::store::extra::Extra;
use crate::store::types::stream::Stream;
use shoal_protocol::resp::Args;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("xidmprecord", 5, Group::Stream, xidmprecord)
    .exports(ForFollowers::Holding(Extra::StreamDetails))
    // Upstream servers get its result, as few of them know the command.
    .flags(flags([flag::WRITE, flag::DENYOOM, flag::FAST, flag::BY_RESULT]))
    .keys(spec::UPDATE)
    .doc(
        "8.6.2",
        "key pid iid stream-id",
        "An internal command that records an existing entry as the message of an idempotent producer.",
    )];

/// XIDMPRECORD key pid iid stream-id
fn xidmprecord(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, producer, name, is_importing) = (&args[1], &args[2], &args[3], cx.keys.is_importing());
    if producer.is_empty() {
        return Err(CmdError::new("ERR producer ID must be non-empty"));
    }
    if name.is_empty() {
        return Err(CmdError::new("ERR idempotent ID must be non-empty"));
    }
    let (id, now_ms) = (stream_id(&args[4], 0)?, cx.keys.now_ms as u64);
    let stream = cx.keys.update_as::<Stream>(key)?.ok_or(error::NO_SUCH_KEY)?;
    // A message is remembered for longer than its entry may live.
    if !stream.contains(id) && !is_importing {
        return Err(CmdError::new("ERR No such message in stream"));
    }
    match stream.producers.as_ref().and_then(|producers| producers.find(producer, name, now_ms)) {
        Some(known) if known == id => {}
        Some(_) if !is_importing => {
            return Err(CmdError::new("ERR IID already exists for this producer with a different stream ID"));
        }
        _ => {
            stream.remember_message(producer, name, id);
            cx.keys.noted(1, key);
            cx.keys.replicate_as(args.iter(), key);
        }
    }
    cx.out.ok();
    Ok(())
}
