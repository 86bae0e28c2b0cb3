//! DUMP, RESTORE and MIGRATE: serialised values for transfer to another key or server.

use crate::config::notify;
use crate::config::upstream::has_password;
use crate::engine::client::Waiting;
use crate::engine::client::job::{self, BackgroundJob};
use crate::engine::encoding;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, Expiry, Time, is, operand};
use crate::engine::run;
use crate::engine::run::ahead::restoring;
use crate::engine::run::blocking::{self, Nothing, Timeout};
use crate::engine::table::command::{Command, Cx, Flags, Group, category, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::facts::InProxy;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::store::db::Dumping;
use crate::store::entry::{Entry, Extras, INLINE_MAX, Payload};
use crate::store::rdb::{self, RestoreError, Value};
use shoal_protocol::resp::Args;
use std::sync::Arc;
use std::time::Duration;

const WRITE: Flags = flags([flag::WRITE, flag::DENYOOM]);
const RESTORE_SYNTAX: &str =
    "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]";
const RESTORE_HISTORY: &[(&str, &str)] = &[
    ("3.0.0", "Added the `REPLACE` modifier."),
    ("5.0.0", "Added the `ABSTTL` modifier."),
    ("5.0.0", "Added the `IDLETIME` and `FREQ` options."),
];

/// A TTL of zero is none.
const OF_RESTORE: Inspect = Inspect {
    expiry: Some(|args| {
        let is_dated = args.iter().skip(4).any(|word| is(word, "absttl")) && &args[2] != b"0";
        Expiry::after_key(args, Time::UnixMillis).filter(|_| is_dated)
    }),
    ..Inspect::CONDITIONAL
};

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("dump", 2, Group::Generic, dump)
        .fact(Fact::Dumps)
        .flags(flag::READONLY)
        .keys(spec::READ)
        .categories(category::KEYSPACE)
        .tips(&["nondeterministic_output"])
        .doc("2.6.0", "key", "Returns a serialized representation of the value stored at a key."),
    command("migrate", -6, Group::Generic, migrate).inspect(&Inspect { is_secret: is_secret_of_migrate, ..Inspect::NONE }).in_proxy(InProxy::Refused("send it to the server")).fact(Fact::Transfers)
        .flags(flag::WRITE)
        .keys(spec::MIGRATE)
        .categories(category::KEYSPACE.or(category::DANGEROUS))
        .tips(&["nondeterministic_output"])
        .complexity("O(N)")
        .history(&[
            ("3.0.0", "Added the `COPY` and `REPLACE` options."),
            ("3.0.6", "Added the `KEYS` option."),
            ("4.0.7", "Added the `AUTH` option."),
            ("6.0.0", "Added the `AUTH2` option."),
        ])
        .doc(
            "2.6.0",
            "host port <key | \"\"> destination-db timeout [COPY] [REPLACE] [AUTH password | AUTH2 username password] \
             [KEYS key [key ...]]",
            "Transfers keys to another server.",
        ),
    command("restore", -4, Group::Generic, restore).fact(Fact::Restores).inspect(&OF_RESTORE)
        .flags(flags([WRITE, flag::BY_RESULT]))
        .keys(spec::OVERWRITE)
        .categories(category::KEYSPACE.or(category::DANGEROUS))
        .history(RESTORE_HISTORY)
        .doc("2.6.0", RESTORE_SYNTAX, "Creates a key from the serialized representation of a value."),
    command("restore-asking", -4, Group::Server, restore).fact(Fact::Restores).inspect(&OF_RESTORE)
        .flags(flags([WRITE, flag::ASKING, flag::BY_RESULT]))
        .keys(spec::OVERWRITE)
        .categories(category::KEYSPACE.or(category::DANGEROUS))
        .history(RESTORE_HISTORY)
        .doc("3.0.0", RESTORE_SYNTAX, "An internal command for migrating keys in a cluster."),
];

/// DUMP key
fn dump(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let sliced = run::ahead::dumping::begun(cx.client);
    let parts = match (&sliced, cx.keys.read(&args[1])) {
        (Some(dumping), _) => dumping.lock().take_parts(),
        (None, Some(entry)) => Dumping::at_once(entry.value()).take_parts(),
        (None, None) => {
            cx.out.null();
            return Ok(());
        }
    };
    let parts = parts.ok_or(error::TAKES_TOO_MUCH)?;
    cx.out.raw(format!("${}\r\n", parts.iter().map(Vec::len).sum::<usize>()).as_bytes());
    for part in parts {
        // Only what is copied counts towards the limit for all replies of a transaction.
        if sliced.is_some() { cx.out.raw_shared(&Arc::new(part)) } else { cx.out.raw(&part) }
    }
    cx.out.raw(b"\r\n");
    Ok(())
}

impl job::Migration {
    fn parse(args: Args) -> Result<job::Migration, CmdError> {
        let mut migration = job::Migration::default();
        let mut keys = args.from(3).first(1);
        let mut at = 6;
        while at < args.len() {
            let more = args.len() - at - 1;
            let login = match &*args[at].to_ascii_lowercase() {
                b"copy" => {
                    migration.copy = true;
                    0
                }
                b"replace" => {
                    migration.replace = true;
                    0
                }
                b"auth" if more >= 1 => 1,
                b"auth2" if more >= 2 => 2,
                b"keys" if !args[3].is_empty() => {
                    return Err(CmdError::new(
                        "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
                    ));
                }
                b"keys" => {
                    keys = args.from(at + 1);
                    break;
                }
                _ => return Err(error::SYNTAX),
            };
            if login > 0 {
                migration.login = args.from(at + 1).first(login).iter().map(<[u8]>::to_vec).collect();
            }
            at += 1 + login;
        }
        let timeout_ms = parse::int(&args[5])?;
        migration.timeout = Duration::from_millis(match timeout_ms {
            ..=0 => 1000,
            ms => ms.unsigned_abs(),
        });
        migration.db = parse::int(&args[4])?;
        migration.host = String::from_utf8_lossy(&args[1]).into_owned();
        migration.port = String::from_utf8_lossy(&args[2]).into_owned();
        migration.keys = keys.iter().map(<[u8]>::to_vec).collect();
        Ok(migration)
    }
}

fn is_secret_of_migrate(args: Args, at: usize) -> bool {
    let is_option = ["copy", "replace", "keys"].iter().any(|option| parse::is(&args[at], option));
    // AUTH may have been given a user too, like the command of that name.
    parse::follows(args, at, "auth", if is_option { 1 } else { 2 })
        || parse::follows(args, at, "auth2", 2)
        || (at == 1 && has_password(&args[at]))
}

/// MIGRATE host port <key | ""> destination-db timeout [COPY] [REPLACE] [AUTH password | AUTH2 username
/// password] [KEYS key ...]
///
/// The connection waits while `connection/migrate.rs` communicates with the other server. The partitions are not
/// held meanwhile, because that would block all other clients.
fn migrate(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let migration = job::Migration::parse(args)?;
    if cx.client.request.waiting != Waiting::Allowed {
        return Err(CmdError::new(
            "ERR MIGRATE is not allowed in transactions and scripts, which wait for nobody",
        ));
    }
    blocking::wait(cx, args, std::iter::empty(), Timeout::NEVER, Nothing::Null);
    cx.client.request.errand = Some(BackgroundJob::Migrate(migration));
    Ok(())
}

/// The options of RESTORE.
#[derive(Default)]
struct Options {
    replace: bool,
    /// Whether the expiry is an absolute time instead of a TTL.
    absolute: bool,
    idle_seconds: Option<u64>,
    frequency: Option<u8>,
}

impl Options {
    fn parse(args: Args) -> Result<Options, CmdError> {
        let mut options = Options::default();
        let mut at = 4;
        while at < args.len() {
            let word = &args[at];
            if is(word, "replace") {
                options.replace = true;
            } else if is(word, "absttl") {
                options.absolute = true;
            } else if is(word, "idletime") && options.frequency.is_none() {
                let idle = parse::int(operand(&args, &mut at)?)?;
                let idle = u64::try_from(idle)
                    .map_err(|_| CmdError::new("ERR Invalid IDLETIME value, must be >= 0"));
                options.idle_seconds = Some(idle?);
            } else if is(word, "freq") && options.idle_seconds.is_none() {
                let frequency = parse::int(operand(&args, &mut at)?)?;
                let frequency = u8::try_from(frequency)
                    .map_err(|_| CmdError::new("ERR Invalid FREQ value, must be >= 0 and <= 255"));
                options.frequency = Some(frequency?);
            } else {
                return Err(error::SYNTAX);
            }
            at += 1;
        }
        Ok(options)
    }
}

/// RESTORE key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency], RESTORE-ASKING
fn restore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let options = Options::parse(args)?;
    let (key, now_ms) = (&args[1], cx.keys.now_ms);
    if !options.replace && cx.keys.exists(key) {
        return Err(CmdError::new("BUSYKEY Target key name already exists."));
    }
    let expires_at = match parse::int(&args[2])? {
        ..0 => return Err(CmdError::new("ERR Invalid TTL value, must be >= 0")),
        0 => None,
        at_ms if options.absolute => Some(at_ms),
        ttl_ms => Some(ttl_ms.saturating_add(now_ms)),
    };
    let room = cx.keys.room_for_payload();
    let (value, encoded) = match restoring::take(cx.client, &args[3]) {
        Some(restored) => (restored.value, restored.encoded),
        None => {
            let (limits, leniency) = (encoding::limits(cx.state), restoring::leniency(cx.state));
            (rdb::restore_within(&args[3], &limits, leniency, &room), None)
        }
    };
    let value = value.map_err(|error| match error {
        _ if room.is_exceeded() => error::TAKES_TOO_MUCH,
        RestoreError::Footer => CmdError::new("ERR DUMP payload version or checksum are wrong"),
        RestoreError::Format if let Some(name) = rdb::file::unknown_type(&args[3]) => {
            CmdError::with(format!("ERR Bad data format: Shoal cannot hold this value of the type {name}"))
        }
        RestoreError::Format
            if let [kind, value @ ..] = &args[3]
                && let Some(why) = rdb::flaw_of_document(*kind, rdb::Reader::new(value)) =>
        {
            CmdError::with(format!("ERR Bad data format: invalid JSON: {why}"))
        }
        RestoreError::Format => CmdError::new("ERR Bad data format"),
    })?;
    cx.out.ok();
    if expires_at.is_some_and(|at_ms| cx.keys.is_past(at_ms)) {
        if cx.keys.remove(key) {
            cx.keys.modified(notify::GENERIC, "del", key);
        }
        return Ok(());
    }
    let text;
    let payload = match value {
        Value::String(long) if long.len() > INLINE_MAX => Payload::Shared(Arc::new(long.into())),
        Value::String(short) => {
            text = short;
            Payload::string(&text)
        }
        Value::Object(object) => Payload::Object(object),
    };
    let mut entry = Entry::new(key, payload, Extras { expires_at, ..Extras::default() });
    entry.set_clock(cx.keys.recorder().restored(options.idle_seconds, options.frequency, now_ms));
    let overwritten = cx.keys.type_to_overwrite(key);
    cx.keys.insert(cx.keys.db, entry);
    cx.keys.modified(notify::GENERIC, "restore", key);
    cx.keys.note_overwritten(key, overwritten);
    cx.keys.note_replaced(key);
    cx.keys.send_encoded(key, encoded);
    Ok(())
}
