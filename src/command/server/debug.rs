//! DEBUG: commands for tests and troubleshooting. `enable-debug-command` restricts who may use them.
//!
//! Subcommands that crash, restart or corrupt a server are not supported. Those for the append-only file
//! do nothing.

use super::persistence;
use crate::config::id;
use crate::engine::client::Client;
use crate::engine::client::job::BackgroundJob;
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use crate::engine::table::command::{Command, Cx, Group, Spread, command, flag, flags, reply_help};
use crate::engine::table::inspect::{self, Inspect};
use crate::memory;
use crate::ordered::ColdSort;
use crate::state::State;
use crate::state::keyspace::access::Recorder;
use crate::state::replication::Role;
use crate::state::snapshots::{Job, Reload};
use crate::store::digest::Digest;
use crate::store::entry::{Entry, Extras, Payload, ValueRef};
use crate::store::hasher::hash;
use crate::store::rdb::{self, Dump, Leniency, Value};
use crate::store::table::Keyed;
use crate::store::value::Object;
use crate::text::number::{parse_f64, parse_memory};
use shoal_protocol::resp::{Args, Proto};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("debug", -2, Group::Server, debug)
    .spread(Spread::Subcommand)
    .inspect(&Inspect { reach, ..Inspect::NONE })
    .flags(flags([flag::ADMIN, flag::NOSCRIPT, flag::LOADING, flag::STALE, flag::WHOLE]))
    .doc("1.0.0", "subcommand [arg [arg ...]]", "A container for debugging commands.")];

const NOT_ALLOWED: CmdError = CmdError::new(
    "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it from \
     a local connection, otherwise you need to set this option in the configuration file, and then restart the \
     server.",
);

/// Which nodes run DEBUG with these arguments, if this node's settings let the client use it.
pub(crate) fn reach<'a>(state: &State, client: &Client, args: Args<'a>) -> inspect::Reach<'a> {
    let is = |word| parse::is(&args[1], word);
    if !is_allowed(state, client) {
        return inspect::Reach::Node;
    }
    match args.get(2) {
        Some(key) if is("object") || is("htstats-key") => inspect::Reach::Key(key),
        _ if is("populate") => inspect::Reach::Partitions,
        _ if is("reload") || is("set-active-expire") => inspect::Reach::Nodes,
        _ => inspect::Reach::Node,
    }
}

/// Whether a client may use the commands for testing servers.
pub(crate) fn is_allowed(state: &State, client: &Client) -> bool {
    match state.config.choice(id::ENABLE_DEBUG_COMMAND) {
        "local" => client.is_local(),
        choice => choice == "yes",
    }
}

/// DEBUG subcommand [arg ...]
fn debug(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if !is_allowed(cx.state, cx.client) {
        return Err(NOT_ALLOWED);
    }
    let name = String::from_utf8_lossy(&args[1]).to_ascii_lowercase();
    match (&*name, args.len()) {
        ("copies", 2) => return copies(cx),
        ("costs", 2) => return costs(cx),
        ("digest", 2) => return digest(cx),
        ("digest-value", _) => return digest_value(cx, args),
        ("error", 3) => return Err(CmdError::with(String::from_utf8_lossy(&args[2]).into_owned())),
        ("help", 2) => return help(cx),
        ("htstats", 3..=4) => return htstats(cx, args),
        ("htstats-key", 3..=4) => return htstats_key(cx, args),
        ("object", 3..=4) => return object(cx, args),
        ("protocol", 3) => return protocol(cx, args),
        ("client-eviction", 2) => return client_eviction(cx),
        ("advance", 3) => advance(cx, &args[2])?,
        ("config-rewrite-force-all", 2) => rewrite(cx)?,
        ("log", 3) => tracing::warn!("DEBUG LOG: {}", String::from_utf8_lossy(&args[2])),
        ("pause-cron", 3) => {
            let client = if number(&args[2]) != 0 { cx.client.shared.id } else { 0 };
            cx.state.housekeeping_paused_by.store(client, Ordering::Relaxed);
        }
        ("pause-writes", 3) => {
            cx.state.pause.hold_own_writes(crate::state::unix_ms().saturating_add(parse::int(&args[2])?));
        }
        ("populate", 3..=5) => populate(cx, args)?,
        ("quicklist-packed-threshold", 3) => packed_threshold(&args[2])?,
        ("reload", 2..) => return reload(cx, args),
        ("replybuffer", 4) => check_replybuffer(args)?,
        ("set-active-expire", 3) => {
            cx.state.active_expire.store(number(&args[2]) != 0, Ordering::Relaxed);
        }
        ("set-skip-checksum-validation", 3) => {
            cx.state.skip_checksums.store(number(&args[2]) != 0, Ordering::Relaxed);
        }
        ("set-disable-deny-scripts", 3) => cx.state.scripts.allow_all(number(&args[2]) != 0),
        ("sleep", 3) => sleep(&args[2]),
        ("loadaof", 2) if cx.state.wants_log() => return load_log(cx, args),
        ("change-repl-id" | "loadaof", 2)
        | ("aof-flush-sleep" | "client-enforce-reply-list" | "dict-resizing", 3)
        | ("drop-cluster-packet-filter" | "stringmatch-test", 3) => {}
        _ => return Err(error::bad_subcommand("DEBUG", &args[1])),
    }
    cx.out.ok();
    Ok(())
}

/// Ends what only lasts as long as the connection of `client`. A test that failed half-way would otherwise
/// leave a node on which no key expires.
pub fn leave(state: &State, client: &Client) {
    let id = client.shared.id;
    let _ = state.housekeeping_paused_by.compare_exchange(id, 0, Ordering::Relaxed, Ordering::Relaxed);
}

/// Parses an argument like C's `atoi`.
fn number(arg: &[u8]) -> i64 {
    parse::int(arg).unwrap_or(0)
}

/// DEBUG SLEEP seconds. Blocks the worker of this connection, like a slow command.
fn sleep(seconds: &[u8]) {
    if let Ok(duration) = Duration::try_from_secs_f64(parse_f64(seconds).unwrap_or(0.0)) {
        std::thread::sleep(duration);
    }
}

/// DEBUG ADVANCE milliseconds
fn advance(cx: &mut Cx, ms: &[u8]) -> Result<(), CmdError> {
    let ms = u64::try_from(parse::int(ms)?).map_err(|_| CmdError::new("ERR time cannot go back"))?;
    cx.state.advance_time(ms).map_err(|why| CmdError::with(format!("ERR {why}")))?;
    // The rest of the pipeline has to see it. A transaction keeps the time at which it began.
    cx.clock.sync();
    Ok(())
}

/// DEBUG COPIES
fn copies(cx: &mut Cx) -> Result<(), CmdError> {
    let mut lines = Vec::new();
    for number in 0..=u8::MAX {
        cx.keys.with_partition(number, |partition| {
            let Some(own) = &partition.replication else { return };
            if own.is_whole && own.restored.is_none() && own.role != Role::None {
                let last = own.last_entry();
                lines.push(format!(
                    "{number} {} {} {:016x}",
                    last.epoch,
                    last.sequence,
                    partition.checksum()
                ));
            }
        });
    }
    cx.out.array(lines.len());
    for line in lines {
        cx.out.bulk(line.as_bytes());
    }
    Ok(())
}

/// DEBUG COSTS
fn costs(cx: &mut Cx) -> Result<(), CmdError> {
    let traffic = cx.state.cluster.data_traffic.lock().sum();
    let counts = [
        ("messages", traffic.work_messages),
        ("bytes", traffic.work_bytes),
        ("round-trips", traffic.round_trips),
        ("allocated", memory::allocated()),
    ];
    cx.out.map(counts.len());
    for (name, count) in counts {
        cx.out.bulk(name.as_bytes());
        cx.out.int(count as i64);
    }
    Ok(())
}

/// DEBUG LOADAOF
fn load_log(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if cx.state.cluster.is_on() || cx.state.snapshots.is_loading() {
        return Err(CmdError::new(
            "ERR DEBUG LOADAOF works neither in a cluster nor while data is being loaded",
        ));
    }
    let options = Reload { saves: false, flushes: true, merges: false, from_log: true };
    persistence::leave_to_task(cx, args, BackgroundJob::Snapshot(Job::Reload(options)))
}

/// DEBUG RELOAD [MERGE | NOFLUSH | NOSAVE ...]
///
/// In a cluster or a transaction, whose other parts go on meanwhile, every value is encoded and decoded in place instead.
fn reload(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let has = |word: &str| args.from(2).iter().any(|arg| parse::is(arg, word));
    let known = |arg: &[u8]| ["merge", "noflush", "nosave"].iter().any(|word| parse::is(arg, word));
    if !args.from(2).iter().all(known) {
        return Err(CmdError::new("ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options."));
    }
    if cx.state.snapshots.is_loading() {
        return Err(error::LOADING);
    }
    if persistence::may_wait(cx) && !cx.state.cluster.is_on() {
        let options =
            Reload { saves: !has("nosave"), flushes: !has("noflush"), merges: has("merge"), from_log: false };
        return persistence::leave_to_task(cx, args, BackgroundJob::Snapshot(Job::Reload(options)));
    }
    if has("nosave") {
        return Err(CmdError::new("ERR DEBUG RELOAD NOSAVE works neither in a cluster nor in a transaction"));
    }
    if has("noflush") && !has("merge") {
        let mut keys = 0;
        cx.keys.each_partition(|_, partition| keys += partition.dbs.iter().map(|db| db.len()).sum::<usize>());
        if keys > 0 || cx.state.scripts.functions().as_ref().is_some_and(|all| !all.all().is_empty()) {
            return Err(CmdError::new("ERR Error trying to load the RDB dump, check server logs."));
        }
    }
    let (limits, now_ms) = (crate::engine::encoding::limits(cx.state), cx.keys.now_ms);
    cx.keys.each_partition(|_, partition| {
        for db in partition.dbs.iter_mut() {
            let objects = db.iter().filter(|entry| matches!(entry.value(), ValueRef::Object(_)));
            let keys: Vec<Box<[u8]>> = objects.map(|entry| entry.key().into()).collect();
            for key in keys {
                let h = hash(&key);
                let Some(entry) = db.find_mut(h, &key) else { continue };
                let (before, dump) = (entry.field_expiry(), rdb::dump(entry.value()));
                if let Ok(Value::Object(read)) = rdb::restore(&dump, &limits, Leniency::default())
                    && let Some(object) = entry.object_mut()
                    && !read.is_empty()
                {
                    *object = read;
                    let after = entry.field_expiry();
                    db.index_fields(h, before, after, now_ms);
                }
            }
        }
    });
    cx.out.ok();
    Ok(())
}

/// DEBUG REPLYBUFFER PEAK-RESET-TIME time | RESIZING 0 | 1. Has no effect, because reply buffers are not
/// resized periodically.
fn check_replybuffer(args: Args) -> Result<(), CmdError> {
    let arg = &args[3];
    if parse::is(&args[2], "peak-reset-time") {
        if !parse::is(arg, "never") && !parse::is(arg, "reset") {
            parse::int(arg)?;
        }
        return Ok(());
    }
    if parse::is(&args[2], "resizing") { Ok(()) } else { Err(error::bad_subcommand("DEBUG", &args[1])) }
}

/// DEBUG QUICKLIST-PACKED-THRESHOLD size. Has no effect, because lists have a fixed threshold of their own.
fn packed_threshold(size: &[u8]) -> Result<(), CmdError> {
    match parse_memory(size) {
        Some(bytes) if bytes <= 4 << 30 => Ok(()),
        _ => Err(CmdError::new("ERR argument must be a memory value bigger than 1 and smaller than 4gb")),
    }
}

fn rewrite(cx: &mut Cx) -> Result<(), CmdError> {
    let failed = |error| {
        let cause = crate::error::chain(&error);
        CmdError::with(format!("ERR CONFIG-REWRITE-FORCE-ALL failed: {cause}"))
    };
    cx.state.config.rewrite(None).map_err(failed)
}

/// Calls `look` with the entry of `key`, even if it has expired.
fn with_entry<R>(cx: &mut Cx, key: &[u8], look: impl FnOnce(&Entry) -> R) -> Option<R> {
    let db = cx.keys.db;
    cx.keys.with_partition(cx.keys.partition_of(key), |partition| {
        partition.dbs[db].find(hash(key), key).map(look)
    })
}

/// DEBUG OBJECT key [FAST]
fn object(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let fast = args.get(3).is_some_and(|word| parse::is(word, "fast"));
    let listpack_max = cx.state.config.int(id::LIST_MAX_LISTPACK_SIZE);
    let (depth, now_ms) = (cx.state.config.int(id::LIST_COMPRESS_DEPTH), cx.keys.now_ms);
    let access = cx.keys.recorder();
    let text = with_entry(cx, &args[2], |entry| {
        let (value, clock) = (entry.value(), entry.clock());
        let mut text = format!("Value at:{entry:p} refcount:1 encoding:{}", entry.encoding());
        if !fast {
            text.push_str(&format!(" serializedlength:{}", serialized_len(value)));
        }
        // The clock is written in both ways, of which the eviction policy makes one meaningful.
        text.push_str(&format!(
            " lru:{clock} lru_seconds_idle:{} lfu_freq:{} lfu_access_time_minutes:{}",
            access.idle_s(clock, now_ms),
            access.frequency(clock, now_ms),
            clock >> 8,
        ));
        if let ValueRef::Object(Object::List(list)) = value
            && list.encoding() == "quicklist"
        {
            let nodes = list.listpacks().count();
            let bytes: usize = list.listpacks().map(|pack| pack.byte_len()).sum();
            text.push_str(&format!(
                " ql_nodes:{nodes} ql_avg_node:{:.2} ql_listpack_max:{listpack_max} ql_compressed:{} \
                 ql_uncompressed_size:{bytes}",
                list.len() as f64 / nodes.max(1) as f64,
                i64::from(depth != 0),
            ));
        }
        text
    });
    cx.out.simple(text.ok_or(error::NO_SUCH_KEY)?);
    Ok(())
}

/// The length of `value` in a file. A large one is measured in parts, as there may be no memory for all of it.
fn serialized_len(value: ValueRef<'_>) -> usize {
    let mut part = Vec::new();
    if !Dump::is_long(value) {
        rdb::append_value(value, true, &mut part);
        return part.len() - 1;
    }
    let mut dump = Dump::of(value);
    let mut len = 0;
    while !dump.write(value, Dump::STEP_BYTES, &mut part) {
        len += part.len();
    }
    len + part.len() - Dump::FRAME_BYTES
}

/// DEBUG DIGEST
fn digest(cx: &mut Cx) -> Result<(), CmdError> {
    let databases = cx.state.keyspace.databases();
    let mut sums = vec![(Digest::default(), false); databases];
    cx.keys.each_partition(|_, partition| {
        for ((sum, any), db) in sums.iter_mut().zip(partition.dbs.iter()) {
            for entry in db.iter() {
                sum.join_entry(entry);
                *any = true;
            }
        }
    });
    let mut whole = Digest::default();
    for (db, (sum, any)) in sums.into_iter().enumerate() {
        if any {
            whole.mix_db(db);
            whole.add(sum);
        }
    }
    cx.out.simple(whole.to_string());
    Ok(())
}

/// DEBUG DIGEST-VALUE key [key ...]
fn digest_value(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.out.array(args.len() - 2);
    for key in args.from(2) {
        let now_ms = cx.keys.now_ms;
        let of = |entry: &Entry| (!entry.is_expired(now_ms)).then(|| Digest::of_value(entry));
        let digest = with_entry(cx, key, of).flatten().unwrap_or_default();
        cx.out.simple(digest.to_string());
    }
    Ok(())
}

/// DEBUG HTSTATS db [FULL]
fn htstats(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let db = parse::int(&args[2])?;
    let db = usize::try_from(db).ok().filter(|db| *db < cx.state.keyspace.databases());
    let db = db.ok_or(CmdError::new("ERR Out of range database"))?;
    let (mut keys, mut places, mut volatile, mut records) = (0, 0, 0, 0);
    cx.keys.each_partition(|_, partition| {
        keys += partition.dbs[db].len();
        places += partition.dbs[db].places();
        volatile += partition.dbs[db].volatile_len();
        records += partition.dbs[db].expiry_records();
    });
    let text = format!(
        "[Dictionary HT]\n{}[Expires HT]\n{}",
        table_stats(places, keys),
        table_stats(records, volatile)
    );
    cx.out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// Formats the statistics of a table as tests expect them. Tables grow in place and are never rehashed.
fn table_stats(places: usize, entries: usize) -> String {
    format!(
        "Hash table 0 stats (main hash table):\n table size: {places}\n number of entries: {entries}\n rehashing index: -1\n"
    )
}

/// DEBUG HTSTATS-KEY key [FULL]
fn htstats_key(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let len = with_entry(cx, &args[2], |entry| match entry.value() {
        ValueRef::Object(object) if matches!(object.encoding(), "hashtable" | "skiplist") => {
            Some(object.len())
        }
        _ => None,
    });
    let Some(len) = len.ok_or(error::NO_SUCH_KEY)? else {
        return Err(CmdError::new(
            "ERR The value stored at the specified key is not represented using an hash table",
        ));
    };
    cx.out.verbatim(*b"txt", table_stats(len.next_power_of_two(), len).as_bytes());
    Ok(())
}

/// DEBUG CLIENT-EVICTION
fn client_eviction(cx: &mut Cx) -> Result<(), CmdError> {
    if cx.state.config.int(id::MAXMEMORY_CLIENTS) == 0 {
        return Err(CmdError::new("ERR maxmemory-clients is disabled."));
    }
    let memory = |client: &crate::state::clients::ClientShared| {
        (client.figures.memory.load(Ordering::Relaxed) + client.inbox_bytes(), client.id)
    };
    let mut clients: Vec<(usize, u64)> = cx.state.clients.all().iter().map(|client| memory(client)).collect();
    clients.cold_sort_by(|a, b| b.cmp(a));
    let lines: String = clients.iter().map(|(bytes, id)| format!("client {id}: {bytes} bytes\n")).collect();
    cx.out.verbatim(*b"txt", lines.as_bytes());
    Ok(())
}

/// DEBUG POPULATE count [prefix] [size]
fn populate(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let count = parse::non_negative(&args[2])?;
    let prefix = args.get(3).unwrap_or(b"key");
    let size = args.get(4).map(parse::non_negative).transpose()?;
    if !memory::has_room(size.unwrap_or(0)) {
        return Err(error::NO_ROOM);
    }
    let (db, now_ms) = (cx.keys.db, cx.keys.now_ms);
    let clock = Recorder::of(cx.state, cx.keys.db).fresh(now_ms);
    for number in 0..count {
        let key = [prefix, b":", number.to_string().as_bytes()].concat();
        let mut value = format!("value:{number}").into_bytes();
        if let Some(size) = size {
            value.resize(size, 0);
        }
        let mut is_new = false;
        cx.keys.visit(cx.keys.partition_of(&key), |partition| {
            let h = hash(&key);
            is_new = partition.dbs[db].find(h, &key).is_none();
            if is_new {
                let (payload, extras) = (Payload::string(&value), Extras::default());
                partition.dbs[db].put(h, &key, payload, extras, |_| clock, now_ms);
                partition.note_change(db, &key);
                partition.note_states();
            }
        });
        cx.keys.dirty += u64::from(is_new);
    }
    Ok(())
}

/// DEBUG PROTOCOL type
fn protocol(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let out = &mut *cx.out;
    match &*args[2].to_ascii_lowercase() {
        b"string" => out.bulk(b"Hello World"),
        b"integer" => out.int(12345),
        b"double" => out.double(3141.0 / 1000.0),
        b"null" => out.null(),
        b"array" => {
            out.array(3);
            (0..3).for_each(|number| out.int(number));
        }
        b"set" => {
            out.set(3);
            (0..3).for_each(|number| out.int(number));
        }
        b"map" => {
            out.map(3);
            for number in 0..3 {
                out.int(number);
                out.bool(number == 1);
            }
        }
        b"attrib" => {
            if out.attribute(1) {
                out.bulk(b"key-popularity");
                out.array(2);
                out.bulk(b"key:123");
                out.int(90);
            }
            out.bulk(b"Some real reply following the attribute");
        }
        b"push" if out.proto == Proto::Resp2 => {
            return Err(CmdError::new("ERR RESP2 is not supported by this command"));
        }
        b"push" => {
            out.push(2);
            out.bulk(b"server-cpu-usage");
            out.int(42);
            out.bulk(b"Some real reply following the push reply");
        }
        b"verbatim" => out.verbatim(*b"txt", b"This is a verbatim\nstring"),
        b"true" => out.bool(true),
        b"false" => out.bool(false),
        b"bignum" => out.big_number(b"1234567999999999999999999999999999999"),
        _ => {
            return Err(CmdError::new(
                "ERR Wrong protocol type name. Please use one of the following: \
                 string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false",
            ));
        }
    }
    Ok(())
}

/// DEBUG HELP
fn help(cx: &mut Cx) -> Result<(), CmdError> {
    reply_help(
        cx.out,
        "DEBUG",
        &[
            "ADVANCE <milliseconds>",
            "    Move the time of a single node ahead: lifetimes, locks, TIME and timeouts.",
            "CHANGE-REPL-ID",
            "    Accepted; there is no replication id to change.",
            "CLIENT-EVICTION",
            "    Show the memory of each connection, largest first (maxmemory-clients).",
            "CONFIG-REWRITE-FORCE-ALL",
            "    Like CONFIG REWRITE.",
            "COPIES",
            "    List this node's copies in use: partition, epoch, last entry and checksum.",
            "COSTS",
            "    Count what this node has sent to others for requests, and has allocated.",
            "DIGEST",
            "    Output a hex signature representing the current content of all databases.",
            "DIGEST-VALUE <key> [<key> ...]",
            "    Output a hex signature of the values of all the specified keys.",
            "ERROR <string>",
            "    Return an error with <string> as message. Useful for clients unit tests.",
            "LOG <message>",
            "    Write <message> to the server log.",
            "HTSTATS <dbid>",
            "    Return statistics of the table of the specified database.",
            "HTSTATS-KEY <key>",
            "    Like HTSTATS but for the table stored at <key>'s value.",
            "LOADAOF",
            "    Remove all data and load the append-only log, if that is on.",
            "OBJECT <key> [FAST]",
            "    Show low level info about `key` and associated value.",
            "PAUSE-CRON <0|1>",
            "    Stop periodic housekeeping, at most until the client disconnects.",
            "PAUSE-WRITES <milliseconds>",
            "    Hold the writes of this node's clients, and those to its keys. 0 ends that.",
            "POPULATE <count> [<prefix>] [<size>]",
            "    Create <count> string keys named key:<num>. If <prefix> is specified then",
            "    it is used instead of the 'key' prefix.",
            "PROTOCOL <type>",
            "    Reply with a test value of the specified type. <type> can be: string,",
            "    integer, double, bignum, null, array, set, map, attrib, push, verbatim,",
            "    true, false.",
            "QUICKLIST-PACKED-THRESHOLD <size>",
            "    Accepted; lists have a threshold of their own.",
            "RELOAD [option ...]",
            "    Read all values from what would be saved of them.",
            "REPLYBUFFER PEAK-RESET-TIME <NEVER|RESET|time>, REPLYBUFFER RESIZING <0|1>",
            "    Accepted; reply buffers are not resized periodically.",
            "SET-ACTIVE-EXPIRE <0|1>",
            "    Setting it to 0 disables expiring keys that are not accessed.",
            "SLEEP <seconds>",
            "    Stop the connection's worker for <seconds>. Decimals allowed.",
        ],
    );
    Ok(())
}
