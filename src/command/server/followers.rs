//! SYNC, PSYNC and REPLCONF, by which a client fetches a snapshot or becomes a follower, and what INFO says of followers.

use super::info::line;
use super::persistence::{SAVING, leave_to_task, may_wait};
use crate::engine::client::job::BackgroundJob;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is};
use crate::engine::table::command::{Command, Cx, Group, command, flag, flags};
use crate::engine::table::facts::InProxy;
use crate::state::State;
use crate::state::cluster::announced::Approach;
use crate::state::export::Dialect;
use crate::state::export::standby::{self, Site};
use crate::store::extra::Extra;
use shoal_protocol::resp::{Args, parse_u64};

/// The longest name that DNS allows.
const MAX_HOST_BYTES: usize = 255;
/// The first version of Valkey whose hash fields expire.
const VALKEY_WITH_FIELD_LIFETIMES: u64 = 9;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("psync", -3, Group::Server, psync).flags(SAVING.or(flag::NO_MULTI)).complexity("O(N)").doc(
        "2.8.0",
        "replicationid offset",
        "Sends a replica one snapshot of all nodes, and then their changes.",
    ),
    command("replconf", -1, Group::Server, replconf)
        .flags(flags([flag::ADMIN, flag::NOSCRIPT, flag::LOADING, flag::STALE, flag::ALLOW_BUSY]))
        .doc("3.0.0", "[option value [option value ...]]", "Says what SYNC or PSYNC is to send."),
    command("sync", 1, Group::Server, sync)
        .in_proxy(InProxy::INCOMPLETE)
        .flags(SAVING.or(flag::NO_MULTI))
        .complexity("O(N)")
        .doc("1.0.0", "", "Sends one snapshot of all nodes, and closes the connection."),
];

/// SYNC
fn sync(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    leave_to_task(cx, args, BackgroundJob::Export)
}

/// PSYNC replicationid offset
fn psync(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() > 3 {
        return Err(CmdError::new("ERR PSYNC FAILOVER is not supported; cut over with REPLICAOF NO ONE"));
    }
    if cx.client.export.omits_keys || cx.client.export.is_all {
        return Err(CmdError::new(
            "ERR PSYNC sends all keys and their changes; fetch only a snapshot with SYNC",
        ));
    }
    // The offset is that of the first byte that it lacks, counted from 1.
    let offset = (parse::int(&args[2])? as u64).wrapping_sub(1);
    leave_to_task(cx, args, BackgroundJob::Follow((&args[1] != b"?").then(|| (args[1].to_vec(), offset))))
}

/// REPLCONF [option value ...]
fn replconf(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len().is_multiple_of(2) {
        return Err(error::SYNTAX);
    }
    let (export, greeting) = (&mut cx.client.export, cx.client.greeting.get_or_insert_default());
    for at in (1..args.len()).step_by(2) {
        let (option, value) = (String::from_utf8_lossy(&args[at]), &args[at + 1]);
        match &*option.to_ascii_lowercase() {
            // Redis tells no version. This came with 8.0, after the lifetimes of fields.
            "capa" if is(value, "rdb-channel-repl") => {
                greeting.dialect = greeting.dialect.max(Dialect::Redis)
            }
            "capa" => export.takes_mark |= is(value, "eof"),
            "version" => {
                let major = value.split(|byte| *byte == b'.').next().and_then(parse_u64);
                if major >= Some(VALKEY_WITH_FIELD_LIFETIMES) {
                    greeting.dialect = greeting.dialect.max(Dialect::Valkey);
                }
            }
            "rdb-only" => export.is_all = parse::int(value)? != 0,
            "rdb-filter-only" => {
                (export.omits_keys, export.omits_libraries) = (true, !wants_libraries(value)?)
            }
            "listening-port" => {
                let port = u16::try_from(parse::int(value)?);
                greeting.port = Some(port.map_err(|_| CmdError::new("ERR Invalid listening-port"))?);
            }
            "ip-address" => greeting.host = Some(host(value)?),
            // As in Redis, these have no reply.
            "ack" | "getack" => return Ok(()),
            standby::HELLO => {
                greeting.dialect = Dialect::Shoal;
                let approach = Approach { by_tls: is(value, "tls"), ..Approach::of(&cx.client.shared) };
                cx.out.bulk(serde_json::json!(Site::of(cx.state, approach)).to_string().as_bytes());
                return Ok(());
            }
            _ => return Err(CmdError::with(format!("ERR Unrecognized REPLCONF option: {option}"))),
        }
    }
    cx.out.ok();
    Ok(())
}

fn wants_libraries(filters: &[u8]) -> Result<bool, CmdError> {
    let filters = filters.split(|byte| *byte == b' ').filter(|filter| !filter.is_empty());
    match filters.clone().find(|filter| !is(filter, "functions")).map(String::from_utf8_lossy) {
        Some(other) => Err(CmdError::with(format!("ERR Unsupported rdb-filter-only option: {other}"))),
        None => Ok(filters.count() > 0),
    }
}

/// A host that can be shown in INFO and the log.
fn host(value: &[u8]) -> Result<Box<str>, CmdError> {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b".-_:%".contains(byte);
    if value.len() > MAX_HOST_BYTES || !value.iter().all(is_plain) {
        return Err(CmdError::new("ERR REPLCONF ip-address must be an address or a host name"));
    }
    Ok(String::from_utf8_lossy(value).into())
}

/// Blocks a request that shows offsets, once, until the feeds have all writes so far; returns whether it has. Equal offsets
/// tell an operator that nothing is lost by going over to the follower.
pub(crate) fn awaits_feeds(cx: &mut Cx, args: Args) -> bool {
    !std::mem::take(&mut cx.client.has_awaited_feeds)
        && may_wait(cx)
        && !cx.state.exports.connected().is_empty()
        && leave_to_task(cx, args, BackgroundJob::AwaitFeeds).is_ok()
}

/// The lines of INFO replication about the backlogs, and Shoal's own about the followers.
pub(super) fn info(state: &State, text: &mut Vec<u8>) {
    let (feeds, now_ns) = (state.exports.feeds.lock().clone(), state.cluster.now_ns());
    let longest = feeds.iter().map(|feed| feed.status()).map(|status| (status.end, status.start)).max();
    line(text, "repl_backlog_active", u8::from(longest.is_some()));
    line(text, "repl_backlog_size", state.config.int(crate::config::id::REPL_BACKLOG_SIZE));
    line(text, "repl_backlog_first_byte_offset", longest.map_or(0, |(_, start)| start + 1));
    line(text, "repl_backlog_histlen", longest.map_or(0, |(end, start)| end - start));
    for (at, feed) in feeds.iter().enumerate() {
        let status = feed.status();
        let mut figures = format!(
            "addr={},dialect={},state={},offset={},lag_bytes={},lag_ms={},left_out_caches={}",
            feed.address(),
            feed.dialect.name(),
            status.phase.name(),
            status.end,
            status.bytes_behind(now_ns),
            status.lag_ns(now_ns) / 1_000_000,
            state.caches.unreplicated().count_ones(),
        );
        let left_out = Extra::ALL.into_iter().zip(status.left_out);
        figures.extend(left_out.map(|(extra, count)| format!(",left_out_{}={count}", extra.name())));
        line(text, &format!("shoal_follower{at}"), figures);
    }
}
