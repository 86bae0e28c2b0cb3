//! HIMPORT, which stores many hashes whose fields are sent only once.
//!
//! Only the connection knows these fieldsets. So it completes each HIMPORT SET to `HIMPORT SET key <mark> field value ...`, which any node
//! can run.

use crate::config::notify;
use crate::engine::client::Client;
use crate::engine::client::fieldsets::{Fieldset, Planned};
use crate::engine::encoding::hash_limits;
use crate::engine::error::{self, CmdError};
use crate::engine::table::command::{Command, Cx, Group, Run, command, flag, flags, reply_help};
use crate::engine::table::facts::{Fact, InProxy};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::memory;
use crate::state::State;
use crate::store::types::hash::Hash;
use crate::store::value::Stored;
use shoal_protocol::resp::{Args, OwnedArgs};

/// Stands in place of the fieldset's name in a completed request.
const MARK: &[u8] = b"\0fields";

const NOT_PROXIED: InProxy =
    InProxy::Refused("a fieldset belongs to one connection, and those to the servers are shared. Use HSET");

const PREPARES: Inspect = Inspect {
    complete: |_, client, args| {
        let Some((multi, Ok(fieldset))) = client.multi.as_mut().map(|multi| (multi, prepared(args))) else {
            return Ok(None);
        };
        multi.bytes += fieldset.bytes();
        plan(client, |planned| _ = planned.changed.insert(args[2].into(), Some(fieldset)))
    },
    ..Inspect::NONE
};
const DISCARDS: Inspect = Inspect {
    complete: |_, client, args| plan(client, |planned| _ = planned.changed.insert(args[2].into(), None)),
    ..Inspect::NONE
};
const DISCARDS_ALL: Inspect = Inspect {
    complete: |_, client, _| {
        plan(client, |planned| *planned = Planned { discards_all: true, ..Planned::default() })
    },
    ..Inspect::NONE
};

const fn on_fieldsets(name: &'static str, arity: i32, run: Run, inspect: &'static Inspect) -> Command {
    command(name, arity, Group::Hash, run)
        .inspect(inspect)
        .fact(Fact::Completed)
        .fact(Fact::OfConnection)
        .in_proxy(NOT_PROXIED)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] =
    &[command("himport", -2, Group::Hash, crate::command::server::container)
        .doc("8.10.0", "", "A container for commands that store many hashes with the same fields.")
        .subcommands(&[
            on_fieldsets("himport|discard", 3, discard, &DISCARDS).doc(
                "8.10.0",
                "fieldset",
                "Forgets a list of fields.",
            ),
            on_fieldsets("himport|discardall", 2, discardall, &DISCARDS_ALL).complexity("O(N)").doc(
                "8.10.0",
                "",
                "Forgets all lists of fields of the connection.",
            ),
            command("himport|help", 2, Group::Hash, help).flags(flags([flag::LOADING, flag::STALE])).doc(
                "8.10.0",
                "",
                "Returns helpful text about the different subcommands.",
            ),
            on_fieldsets("himport|prepare", -4, prepare, &PREPARES)
                .fact(Fact::KeepsMemory)
                .complexity("O(N*log(N))")
                .doc(
                    "8.10.0",
                    "fieldset field [field ...]",
                    "Gives a name to a list of fields, for this connection.",
                ),
            command("himport|set", -5, Group::Hash, set)
                .inspect(&Inspect { complete: with_fields, ..Inspect::NONE })
                .fact(Fact::Completed)
                .in_proxy(NOT_PROXIED)
                .flags(flags([flag::WRITE, flag::DENYOOM, flag::BY_RESULT]))
                .keys(spec::SUB_OVERWRITE)
                .complexity("O(N)")
                .doc(
                    "8.10.0",
                    "key fieldset value [value ...]",
                    "Replaces a hash by one with the fields of a list.",
                ),
        ])];

/// Notes the `change` that a request will make at EXEC, if it is being queued.
fn plan(client: &mut Client, change: impl FnOnce(&mut Planned)) -> Result<Option<OwnedArgs>, CmdError> {
    if let Some(multi) = &mut client.multi {
        change(multi.fieldsets.get_or_insert_default());
    }
    Ok(None)
}

fn prepared(args: Args) -> Result<Fieldset, CmdError> {
    if &args[2] == MARK {
        return Err(CmdError::new("ERR this name of a fieldset is reserved"));
    }
    Fieldset::of(args.from(3)).ok_or(CmdError::new("ERR duplicate field name in fieldset"))
}

/// HIMPORT PREPARE fieldset field [field ...]
fn prepare(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.client.fieldsets.get_or_insert_default().insert(&args[2], prepared(args)?);
    cx.out.ok();
    Ok(())
}

/// HIMPORT DISCARD fieldset
fn discard(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.out.int(cx.client.fieldsets.as_mut().is_some_and(|all| all.remove(&args[2])).into());
    Ok(())
}

/// HIMPORT DISCARDALL
fn discardall(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.int(cx.client.fieldsets.take().map_or(0, |all| all.len() as i64));
    Ok(())
}

/// Completes HIMPORT SET. Errors are left to the command, as that of the key's type comes first.
fn with_fields(_: &State, client: &mut Client, args: Args) -> Result<Option<OwnedArgs>, CmdError> {
    let Some(fieldset) = client.fieldset(&args[3]) else { return Ok(None) };
    if !memory::may_copy(args.extent() + fieldset.bytes()) {
        return Err(error::PROCESS_IS_FULL);
    }
    let mut completed: OwnedArgs = args.first(3).iter().chain([MARK]).collect();
    match fieldset.with(args.from(4)) {
        Some(pairs) => completed.extend(pairs),
        // A field without a value stands for any wrong count.
        None => completed.push(b""),
    }
    Ok(Some(completed))
}

/// HIMPORT SET key fieldset value [value ...]
fn set(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[2];
    cx.keys.update_as::<Hash>(key)?;
    if &args[3] != MARK {
        return Err(CmdError::new("ERR no such fieldset"));
    }
    if !args.len().is_multiple_of(2) {
        return Err(CmdError::new("ERR value count does not match fieldset field count"));
    }
    let (places, mut hash) = ((4..args.len()).step_by(2), Hash::new());
    hash.set_all(places.clone().map(|at| (&args[at], &args[at + 1])), hash_limits(cx.state));
    cx.keys.put_object(key, hash.into_object(), None);
    cx.keys.modified(notify::HASH, "hset", key);
    cx.keys.event_of_fields("hset", key, places.map(|at| &args[at]));
    cx.keys.note_replaced(key);
    cx.out.ok();
    Ok(())
}

/// HIMPORT HELP
fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let lines = [
        "PREPARE <fieldset> <field> [<field> ...]",
        "    Give a name to a list of fields, for this connection.",
        "SET <key> <fieldset> <value> [<value> ...]",
        "    Replace the hash at <key> by one that has these values for those fields.",
        "DISCARD <fieldset>",
        "    Forget a list of fields.",
        "DISCARDALL",
        "    Forget all of them.",
    ];
    reply_help(cx.out, "HIMPORT", &lines);
    Ok(())
}
