//! SAVE, BGSAVE, BGREWRITEAOF and LASTSAVE. The cache stores nothing on disk, so these commands always report
//! success.
//!
//! The related status is consistent with this: LASTSAVE advances, INFO counts the changes since, and no save
//! is ever in progress.

use crate::engine::command::{Command, Cx, Group, command, flag, flags};
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use shoal_protocol::resp::Args;

const SAVING: crate::engine::command::Flags = flags([flag::ADMIN, flag::NOSCRIPT, flag::NO_ASYNC_LOADING]);

/// The commands of this family.
pub const COMMANDS: &[Command] = &[
    command("bgrewriteaof", 1, Group::Server, bgrewriteaof).flags(SAVING).doc(
        "1.0.0",
        "",
        "Answers as if the append-only file were rewritten; there is none.",
    ),
    command("bgsave", -1, Group::Server, bgsave)
        .flags(SAVING)
        .history(&[("3.2.2", "Added the `SCHEDULE` option."), ("8.1.0", "Added the `CANCEL` option.")])
        .doc(
            "1.0.0",
            "[SCHEDULE | CANCEL]",
            "Answers as if the data were saved in the background; nothing is written.",
        ),
    command("lastsave", 1, Group::Server, lastsave)
        .flags(flags([flag::LOADING, flag::STALE, flag::FAST]))
        .categories(crate::engine::command::category::ADMIN.or(crate::engine::command::category::DANGEROUS))
        .tips(&["nondeterministic_output"])
        .doc("1.0.0", "", "Returns the Unix timestamp of the last SAVE or BGSAVE."),
    command("save", 1, Group::Server, save).flags(SAVING.or(flag::NO_MULTI)).complexity("O(N)").doc(
        "1.0.0",
        "",
        "Answers as if the data were saved; nothing is written.",
    ),
];

/// SAVE
fn save(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.state.note_save();
    cx.out.ok();
    Ok(())
}

/// BGSAVE [SCHEDULE | CANCEL]
fn bgsave(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    match args.get(1) {
        _ if args.len() > 2 => return Err(error::SYNTAX),
        Some(option) if parse::is(option, "cancel") => {
            return Err(CmdError::new("ERR Background saving is currently not in progress or scheduled"));
        }
        Some(option) if !parse::is(option, "schedule") => return Err(error::SYNTAX),
        _ => {}
    }
    cx.state.note_save();
    cx.out.simple("Background saving started");
    Ok(())
}

/// BGREWRITEAOF
fn bgrewriteaof(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.simple("Background append only file rewriting started");
    Ok(())
}

/// LASTSAVE
fn lastsave(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.int(cx.state.last_save());
    Ok(())
}
