//! REPLICAOF, and what INFO, ROLE and CLUSTER STATUS say while a source is followed.

use crate::config::id;
use crate::engine::client::Waiting;
use crate::engine::error::CmdError;
use crate::engine::parse;
use crate::engine::run::blocking::{self, Nothing, Timeout};
use crate::engine::table::command::Cx;
use crate::state::State;
use crate::state::import::{ImportRequest, Phase, Plan, Progress};
use crate::text::number::parse_i64;
use shoal_protocol::resp::{Args, Output};
use std::sync::Arc;

/// The longest name that DNS allows.
const MAX_HOST_BYTES: usize = 255;

/// REPLICAOF host port | NO ONE
pub(super) fn replicaof(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    // Sentinel points replicas at a new primary in a transaction.
    let may_wait = cx.client.request.waiting == Waiting::Allowed;
    let source = if parse::is(&args[1], "no") && parse::is(&args[2], "one") {
        if !cx.state.import.is_following() {
            cx.out.ok();
            return Ok(());
        }
        if !may_wait {
            return Err(CmdError::new(
                "ERR REPLICAOF NO ONE waits for the cut-over, which a transaction cannot",
            ));
        }
        None
    } else {
        let port = parse_i64(&args[2]).and_then(|port| u16::try_from(port).ok());
        let port = port.ok_or(CmdError::new("ERR Invalid master port"))?;
        // The log and INFO would show the password of a URL.
        if args[1].contains(&b'@')
            || !(1..=MAX_HOST_BYTES).contains(&args[1].len())
            || !args[1].iter().all(u8::is_ascii_graphic)
        {
            return Err(CmdError::new("ERR Invalid master host"));
        }
        if !may_wait && cx.state.endangered_by_import() != 0 {
            return Err(CmdError::new(
                "ERR REPLICAOF waits for the writes of warm mode, which a transaction cannot",
            ));
        }
        Some((String::from_utf8_lossy(&args[1]).into_owned(), port))
    };
    crate::command::server::shared_settings::must_be_changeable(cx)?;
    let waiter = if may_wait {
        blocking::wait(cx, args, std::iter::empty(), Timeout::NEVER, Nothing::Null);
        cx.client.shared.set_flag(crate::state::clients::client_flag::PROCEEDS, true);
        cx.client.request.blocked.as_ref().map(|blocked| Arc::clone(&blocked.waiter))
    } else {
        cx.out.ok();
        None
    };
    cx.state.import.orders.send(ImportRequest { source, waiter });
    Ok(())
}

/// Writes the reply to ROLE.
pub(super) fn write_role(out: &mut Output, plan: &Plan, progress: &Progress) {
    out.array(5);
    out.bulk(b"slave");
    out.bulk(plan.host.as_bytes());
    out.int(plan.port.into());
    let (state, offset) = match progress.phase() {
        Phase::Connecting => ("connect", -1),
        Phase::Receiving | Phase::Loading => ("sync", -1),
        Phase::Following => ("connected", progress.sum(|shard| shard.applied) as i64),
    };
    out.bulk(state.as_bytes());
    out.int(offset);
}

fn state_name(plan: &Plan, progress: &Progress) -> &'static str {
    match progress.stopped {
        Some(_) => "stopped",
        None if plan.is_ending => "ending",
        None => progress.phase().name(),
    }
}

/// The fields of INFO replication from `role` on: those of a replica of Redis, then Shoal's own.
pub(crate) fn info(state: &State, plan: &Plan, progress: &Progress) -> Vec<(String, String)> {
    let mut fields = Vec::new();
    let mut add =
        |name: &str, value: &dyn std::fmt::Display| fields.push((name.to_string(), value.to_string()));
    let (phase, silent_s) = (progress.phase(), (progress.max(|shard| shard.silent_ms) / 1000) as i64);
    let (is_up, is_syncing) = (phase == Phase::Following, matches!(phase, Phase::Receiving | Phase::Loading));
    let (received, applied) = (progress.sum(|shard| shard.received), progress.sum(|shard| shard.applied));
    add("role", &"slave");
    add("master_host", &plan.host);
    add("master_port", &plan.port);
    add("master_link_status", &if is_up { "up" } else { "down" });
    add("master_last_io_seconds_ago", &if is_up { silent_s } else { -1 });
    add("master_sync_in_progress", &u8::from(is_syncing));
    add("slave_read_repl_offset", &received);
    add("slave_repl_offset", &applied);
    if is_syncing {
        add("master_sync_total_bytes", &progress.sum(|shard| shard.snapshot_bytes.1.unwrap_or(0)));
        add("master_sync_read_bytes", &progress.sum(|shard| shard.snapshot_bytes.0));
        add("master_sync_last_io_seconds_ago", &silent_s);
    }
    if !is_up {
        add("master_link_down_since_seconds", &if applied == 0 { -1 } else { silent_s });
    }
    // Sentinel promotes no replica with this priority.
    add("slave_priority", &0);
    add("slave_read_only", &1);
    add("replica_announced", &state.config.int(id::REPLICA_ANNOUNCED));
    add("shoal_import_state", &state_name(plan, progress));
    add("shoal_import_method", &if progress.is_scanning { "scan" } else { "psync" });
    add("shoal_standby", &u8::from(plan.record.site.is_some()));
    if state.cluster.is_on() {
        add("shoal_import_node", &format!("{:016x}", plan.node));
    }
    add("shoal_import_lag_bytes", &received.saturating_sub(applied));
    add("shoal_import_lag_ms", &state.import_lag_ms(progress));
    add("shoal_import_keys_copied", &progress.keys);
    add("shoal_import_keys_left", &progress.keys_left);
    add("shoal_import_full_syncs", &progress.full_syncs);
    add("shoal_import_resumed", &progress.resumed);
    for (at, shard) in progress.shards.iter().enumerate() {
        let (address, state, received, applied) =
            (&shard.address, shard.phase.name(), shard.received, shard.applied);
        let figures = format!("addr={address},state={state},received={received},applied={applied}");
        add(&format!("shoal_import_shard{at}"), &figures);
    }
    progress.error().inspect(|error| add("shoal_import_error", error));
    progress.warning.as_ref().inspect(|warning| add("shoal_import_warning", warning));
    fields
}

/// The lines of CLUSTER STATUS; none if no source is followed.
pub(super) fn status(state: &State) -> String {
    let Some((plan, progress)) = state.import_progress() else { return String::new() };
    let node = if state.cluster.is_on() {
        format!("node {}", state.cluster.map().name(plan.node))
    } else {
        "this node".into()
    };
    let mut text = format!(
        "{} {}:{} by {node}: {}, {} keys copied, {} waiting; read-only until REPLICAOF NO ONE\n",
        if plan.record.site.is_some() { "standby of" } else { "import from" },
        plan.host,
        plan.port,
        state_name(&plan, &progress),
        progress.keys,
        progress.keys_left,
    );
    for shard in progress.shards.iter().filter(|_| progress.stopped.is_none()) {
        let figures = match shard.phase {
            Phase::Connecting => shard.problem.clone().unwrap_or_else(|| "no answer yet".into()),
            _ if progress.is_scanning => format!("lag {} ms", shard.lag_ms),
            Phase::Receiving => format!("{} bytes of the snapshot", shard.snapshot_bytes.0),
            Phase::Loading | Phase::Following => {
                let behind = shard.received.saturating_sub(shard.applied);
                format!("offset {}, lag {behind} bytes, {} ms", shard.applied, shard.lag_ms)
            }
        };
        text += &format!("  {}: {}: {figures}\n", shard.address, shard.phase.name());
    }
    for (title, line) in
        [("STOPPED", progress.stopped), ("held up", progress.problem), ("warning", progress.warning)]
    {
        text.extend(line.map(|line| format!("  {title}: {line}\n")));
    }
    text
}
