//! INFO: statistics for clients, exporters and dashboards.
//!
//! A section is a row of the table and a function that appends `name:value` lines. Statistics that exist in
//! Redis have the same names.

mod append_log;
mod keyspace;
mod requests;
mod tls;
mod upstream;

use super::memory::Usage;
use crate::cluster::metadata::Assignment;
use crate::cluster::zones;
use crate::config::id;
use crate::engine::client::client_filter::{ClientKind, kind_of};
use crate::engine::error::CmdError;
use crate::engine::parse::is;
use crate::engine::place::upstream::description;
use crate::engine::table;
use crate::engine::table::command::{Command, Cx, Group, category, command, flag, flags};
use crate::engine::table::facts::{Fact, InProxy};
use crate::memory::For;
use crate::process::{self, CpuOf};
use crate::script::{REDIS_VERSION, VALKEY_VERSION};
use crate::state::State;
use crate::state::acl::log::Reason;
use crate::state::clients::ClientShared;
use crate::state::clients::pause::Paused;
use crate::state::pubsub::Kind;
use crate::state::stats::WorkerStats;
use crate::state::upstream::description::Subject;
use shoal_protocol::resp::Args;
use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("info", -1, Group::Server, info)
    .in_proxy(InProxy::Depends(in_proxy))
    .fact(Fact::OfSentinel)
    .fact(Fact::RunsOnEach)
    .flags(flags([flag::LOADING, flag::STALE, flag::WHOLE]))
    .categories(category::DANGEROUS)
    .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
    .history(&[("7.0.0", "Added support for taking multiple section arguments.")])
    .doc("1.0.0", "[section [section ...]]", "Returns information and statistics about the server.")];

/// A section of the reply.
struct Section {
    /// The name of the section in a request.
    name: &'static str,
    /// Its heading.
    title: &'static str,
    /// When the section is included without being requested by name.
    shown: Shown,
    /// Appends the lines of the section.
    write: fn(&mut Cx, &mut Vec<u8>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shown {
    Default,
    /// By default, at a node that has upstream servers.
    WithUpstream,
    All,
    Never,
}

const SECTIONS: &[Section] = &[
    section("server", "Server", Shown::Default, |cx, text| describe_server(cx, text, false)),
    section("tls", "TLS", Shown::All, tls::tls),
    section("clients", "Clients", Shown::Default, clients),
    section("memory", "Memory", Shown::Default, memory),
    section("persistence", "Persistence", Shown::Default, persistence),
    section("stats", "Stats", Shown::Default, stats),
    section("replication", "Replication", Shown::Default, replication),
    section("cpu", "CPU", Shown::Default, cpu),
    section("hotkeys", "Hotkeys", Shown::Default, super::hot_keys::describe),
    section("modules", "Modules", Shown::Default, super::modules::describe),
    section("commandstats", "Commandstats", Shown::All, commandstats),
    section("errorstats", "Errorstats", Shown::Default, errorstats),
    section("latencystats", "Latencystats", Shown::All, latencystats),
    section("cluster", "Cluster", Shown::Default, cluster),
    section("upstream", "Upstream", Shown::WithUpstream, upstream::upstream),
    section("keyspace", "Keyspace", Shown::Default, keyspace::keyspace),
    section("caches", "Caches", Shown::Never, crate::command::cache::describe_all),
    section("requests", "Requests", Shown::Never, requests::requests),
    section("debug", "Debug", Shown::Never, debug),
];

const fn section(
    name: &'static str,
    title: &'static str,
    shown: Shown,
    write: fn(&mut Cx, &mut Vec<u8>),
) -> Section {
    Section { name, title, shown, write }
}

/// The sections on `sentinel-port`.
const SENTINEL_SECTIONS: &[Section] = &[
    section("server", "Server", Shown::Default, |cx, text| describe_server(cx, text, true)),
    section("clients", "Clients", Shown::Default, clients),
    section("stats", "Stats", Shown::Default, stats),
    section("cpu", "CPU", Shown::Default, cpu),
    section("sentinel", "Sentinel", Shown::Default, sentinel),
];

/// INFO [section [section ...]]
fn info(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if crate::command::cluster::sentinel::port::is_used_by(cx.client) {
        crate::command::cluster::stackexchange::note_sentinel_info(cx.client, args.from(1));
        let text = write_sections(cx, SENTINEL_SECTIONS, args.from(1));
        cx.out.bulk(&text);
    } else if !(shows_offsets(args.from(1)) && super::followers::awaits_feeds(cx, args)) {
        let mut text = write_sections(cx, SECTIONS, args.from(1));
        cx.client.pipeline.is_described = false;
        if let Some(servers) = description(cx.state, cx.client, Subject::Info) {
            text = upstream::with_fields_of(&servers, &text);
        }
        cx.out.verbatim(*b"txt", &text);
    }
    Ok(())
}

fn in_proxy(_: &State, args: Args) -> InProxy {
    const OF_DATA: [&str; 9] =
        ["server", "memory", "persistence", "stats", "modules", "keyspace", "default", "all", "everything"];
    let concerns_data =
        args.len() == 1 || args.from(1).iter().any(|name| OF_DATA.iter().any(|word| is(name, word)));
    if concerns_data { InProxy::Describes(Subject::Info) } else { InProxy::Answered }
}

/// Whether these `names` of sections include that on replication.
fn shows_offsets(names: Args) -> bool {
    let includes =
        |name: &[u8]| ["replication", "default", "all", "everything"].iter().any(|word| is(name, word));
    names.is_empty() || names.iter().any(includes)
}

/// The reply to INFO on the node's usual port.
pub(crate) fn of_master(cx: &mut Cx) -> Vec<u8> {
    write_sections(cx, SECTIONS, Args::new(&[], &[]))
}

/// The text of those `sections` that the `names` ask for.
fn write_sections(cx: &mut Cx, sections: &[Section], names: Args) -> Vec<u8> {
    let named = |name: &str| names.iter().any(|arg| arg.eq_ignore_ascii_case(name.as_bytes()));
    let default = names.is_empty() || named("default");
    let mut text = Vec::with_capacity(8 * 1024);
    for section in sections {
        let shown = match section.shown {
            Shown::WithUpstream if !cx.state.upstreams.is_on() => false,
            Shown::Default | Shown::WithUpstream => default || named("all") || named("everything"),
            Shown::All => named("all") || named("everything"),
            Shown::Never => false,
        };
        if shown || named(section.name) {
            if !text.is_empty() {
                text.extend_from_slice(b"\r\n");
            }
            let _ = write!(text, "# {}\r\n", section.title);
            (section.write)(cx, &mut text);
        }
    }
    text
}

/// Appends `name:value`.
pub(super) fn line(text: &mut Vec<u8>, name: &str, value: impl std::fmt::Display) {
    // Formatting the whole line is slower.
    text.extend_from_slice(name.as_bytes());
    text.push(b':');
    let _ = write!(text, "{value}");
    text.extend_from_slice(b"\r\n");
}

/// Appends a number of bytes, followed by the same in human-readable form.
fn bytes(text: &mut Vec<u8>, name: &str, value: usize) {
    line(text, name, value);
    let _ = write!(text, "{name}_human:{}\r\n", human(value));
}

/// Formats a number of bytes with a unit.
pub(crate) fn human(bytes: usize) -> String {
    let units = [(1u64 << 40, "T"), (1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K")];
    match units.iter().find(|(size, _)| bytes as u64 >= *size) {
        Some((size, unit)) => format!("{:.2}{unit}", bytes as f64 / *size as f64),
        None => format!("{bytes}B"),
    }
}

fn describe_server(cx: &mut Cx, text: &mut Vec<u8>, is_sentinel: bool) {
    let mode = if is_sentinel { "sentinel" } else { crate::command::cluster::mode(cx.state) };
    let (state, config) = (cx.state, &cx.state.config);
    let now_ms = crate::state::unix_ms();
    let uptime = crate::state::time::uptime_s(now_ms, state.started.elapsed());
    let config_file = config.file().map(|path| path.display().to_string()).unwrap_or_default();
    line(text, "redis_version", REDIS_VERSION.0);
    line(text, "server_name", "shoal");
    line(text, "valkey_version", VALKEY_VERSION.0);
    line(text, "shoal_version", env!("CARGO_PKG_VERSION"));
    line(text, "redis_git_sha1", process::version::commit().unwrap_or("00000000"));
    line(text, "redis_git_dirty", 0);
    line(text, "redis_build_id", "0");
    line(text, "redis_mode", mode);
    line(text, "server_mode", mode);
    line(text, "os", process::system());
    line(text, "arch_bits", usize::BITS);
    line(text, "monotonic_clock", "POSIX clock_gettime");
    line(text, "multiplexing_api", crate::os::MULTIPLEXING_API);
    line(text, "atomicvar_api", "rust");
    line(text, "process_id", std::process::id());
    line(text, "process_supervised", "no");
    line(text, "run_id", &state.run_id);
    let (port, tls_port) = if is_sentinel {
        (config.int(id::SENTINEL_PORT), 0)
    } else {
        (config.int(id::PORT), config.int(id::TLS_PORT))
    };
    let ports = [("tcp", port), ("tls", tls_port)];
    let listeners = || ports.iter().filter(|(_, port)| *port != 0);
    line(text, "tcp_port", listeners().next().map_or(0, |(_, port)| *port));
    line(text, "server_time_usec", now_ms * 1000);
    line(text, "uptime_in_seconds", uptime);
    line(text, "uptime_in_days", uptime / 86_400);
    line(text, "hz", config.int(id::HZ));
    line(text, "configured_hz", config.int(id::HZ));
    line(text, "clients_hz", config.int(id::HZ));
    line(text, "lru_clock", (now_ms / 1000) & 0xFF_FFFF);
    line(text, "executable", process::executable());
    line(text, "config_file", config_file);
    line(text, "io_threads_active", 0);
    line(text, "workers", state.stats.worker_count());
    line(text, "availability_zone", config.text(id::AVAILABILITY_ZONE));
    for (at, (name, port)) in listeners().enumerate() {
        let place = format!("name={name},bind={},port={port}", config.text(id::BIND));
        line(text, &format!("listener{at}"), place);
    }
}

fn clients(cx: &mut Cx, text: &mut Vec<u8>) {
    let state = cx.state;
    let all = state.clients.all();
    let count = |is: &dyn Fn(&ClientShared) -> bool| all.iter().filter(|client| is(client)).count();
    let largest = |figure: fn(&ClientShared) -> &AtomicUsize| {
        all.iter().map(|client| figure(client).load(Ordering::Relaxed)).max().unwrap_or(0)
    };
    // Only XREADGROUP requests are woken when the stream is deleted.
    let group_read = table::by_name(b"xreadgroup").map(|row| table::number_of(row.command));
    let (mut awaited, mut awaited_gone, mut watched) = (0, 0, 0);
    cx.keys.look_at_each(|partition| {
        awaited += partition.awaited_len();
        awaited_gone += group_read.map_or(0, |row| partition.awaited_by(row));
        watched += partition.watched_len();
    });
    line(text, "connected_clients", all.len());
    line(text, "cluster_connections", 0);
    line(text, "maxclients", state.config.int(id::MAXCLIENTS));
    line(text, "client_recent_max_input_buffer", largest(|client| &client.figures.input));
    line(text, "client_recent_max_output_buffer", largest(|client| &client.figures.output));
    line(text, "blocked_clients", state.clients.blocked.load(Ordering::Relaxed));
    line(text, "tracking_clients", state.tracking.clients());
    line(text, "pubsub_clients", count(&|client| kind_of(client) == ClientKind::PubSub));
    line(text, "watching_clients", count(&|client| client.figures.watched.load(Ordering::Relaxed) > 0));
    line(text, "clients_in_timeout_table", 0);
    line(text, "total_watched_keys", watched);
    line(text, "total_blocking_keys", awaited);
    line(text, "total_blocking_keys_on_nokey", awaited_gone);
    let now_ms = crate::state::unix_ms();
    let paused = state.pause.at(now_ms);
    let actions = paused.map(|(mode, _)| if mode == Paused::All { "all" } else { "write" });
    line(text, "paused_reason", if paused.is_some() { "client_pause" } else { "none" });
    line(text, "paused_actions", actions.unwrap_or("none"));
    line(text, "paused_timeout_milliseconds", paused.map_or(0, |(_, until_ms)| until_ms - now_ms));
}

fn memory(cx: &mut Cx, text: &mut Vec<u8>) {
    let usage = Usage::of(cx, text.capacity());
    let figures = &cx.state.scripts.figures;
    let figure = |figure: &AtomicUsize| figure.load(Ordering::Relaxed);
    let (config, lazyfree) = (&cx.state.config, &cx.state.lazyfree);
    let lost = usage.resident as i64 - usage.used as i64;
    let active = super::memory::Active::of(cx.state, &usage);
    bytes(text, "used_memory", usage.used);
    bytes(text, "used_memory_rss", usage.resident);
    bytes(text, "used_memory_peak", usage.peak);
    let peak = 100.0 * usage.used as f64 / usage.peak.max(1) as f64;
    line(text, "used_memory_peak_perc", format_args!("{peak:.2}%"));
    line(text, "used_memory_overhead", usage.overhead());
    line(text, "used_memory_startup", usage.startup);
    line(text, "used_memory_dataset", usage.dataset());
    line(text, "used_memory_dataset_perc", format_args!("{:.2}%", usage.dataset_percent()));
    line(text, "allocator_allocated", usage.used);
    line(text, "allocator_active", active.bytes);
    line(text, "allocator_resident", usage.resident);
    line(text, "allocator_muzzy", 0);
    bytes(text, "total_system_memory", process::machine_memory());
    bytes(text, "used_memory_lua", figure(&figures.scripts_vm));
    line(text, "used_memory_vm_eval", figure(&figures.scripts_vm));
    line(text, "used_memory_scripts_eval", figure(&figures.scripts_memory));
    line(text, "number_of_cached_scripts", figure(&figures.scripts));
    line(text, "number_of_functions", figure(&figures.functions));
    line(text, "number_of_libraries", figure(&figures.libraries));
    line(text, "used_memory_vm_functions", figure(&figures.functions_vm));
    bytes(text, "used_memory_vm_total", figure(&figures.scripts_vm) + figure(&figures.functions_vm));
    line(text, "used_memory_functions", figure(&figures.functions_memory));
    bytes(text, "used_memory_scripts", figure(&figures.scripts_memory) + figure(&figures.functions_memory));
    bytes(text, "maxmemory", config.size(id::MAXMEMORY));
    line(text, "maxmemory_policy", config.choice(id::MAXMEMORY_POLICY));
    bytes(text, "memory_limit", crate::memory::system_limit());
    bytes(text, "request_memory_limit", crate::memory::room(For::Request(0)));
    line(text, "request_memory_used", crate::memory::bytes_in_permits());
    line(text, "request_memory_waits", cx.state.clients.memory_waits.count.load(Ordering::Relaxed));
    line(text, "allocator_frag_ratio", format_args!("{:.2}", active.over_used.0));
    line(text, "allocator_frag_bytes", active.over_used.1);
    line(text, "allocator_rss_ratio", format_args!("{:.2}", active.under_resident.0));
    line(text, "allocator_rss_bytes", active.under_resident.1);
    line(text, "rss_overhead_ratio", "1.00");
    line(text, "rss_overhead_bytes", 0);
    line(text, "mem_fragmentation_ratio", format_args!("{:.2}", usage.fragmentation()));
    line(text, "mem_fragmentation_bytes", lost);
    line(text, "mem_not_counted_for_evict", crate::memory::bytes_aside());
    line(text, "mem_replication_backlog", cx.state.exports.backlog_bytes());
    line(text, "mem_total_replication_buffers", cx.state.exports.backlog_bytes());
    line(text, "mem_clients_slaves", 0);
    line(text, "mem_replicas_repl_buffer", 0);
    line(text, "mem_clients_normal", usage.clients);
    line(text, "mem_cluster_links", 0);
    line(text, "mem_cluster_slot_import", 0);
    line(text, "mem_cluster_slot_export", 0);
    line(text, "mem_aof_buffer", cx.state.log.backlog());
    line(text, "mem_allocator", "mimalloc");
    line(text, "mem_overhead_db_hashtable_rehashing", 0);
    line(text, "active_defrag_running", cx.state.defrag.figures.lock().effort);
    line(text, "lazyfree_pending_objects", lazyfree.pending());
    line(text, "lazyfreed_objects", lazyfree.freed());
    let savings = cx.state.compression.savings(None);
    line(text, "compressed_keys", savings.keys);
    line(text, "compression_saved_bytes", savings.bytes);
}

fn persistence(cx: &mut Cx, text: &mut Vec<u8>) {
    super::persistence::info(cx.state, text);
    append_log::write(cx.state, text);
    line(text, "aof_last_cow_size", 0);
    line(text, "module_fork_in_progress", 0);
    line(text, "module_fork_last_cow_size", 0);
    line(text, "slot_migration_fork_in_progress", 0);
}

fn stats(cx: &mut Cx, text: &mut Vec<u8>) {
    let (stats, pubsub) = (&cx.state.stats, &cx.state.pubsub);
    let now = cx.state.rates.per_second();
    let kib = |bytes: u64| format!("{:.2}", bytes as f64 / 1024.0);
    line(text, "total_connections_received", stats.sum(|worker| &worker.connections));
    line(text, "total_commands_processed", stats.commands_processed());
    line(text, "instantaneous_ops_per_sec", now.commands);
    line(text, "total_net_input_bytes", stats.sum(|worker| &worker.input_bytes));
    line(text, "total_net_output_bytes", stats.sum(|worker| &worker.output_bytes));
    line(text, "total_net_repl_input_bytes", 0);
    line(text, "total_net_repl_output_bytes", cx.state.exports.sent_bytes.load(Ordering::Relaxed));
    line(text, "total_net_cluster_slot_import_bytes", 0);
    line(text, "total_net_cluster_slot_export_bytes", 0);
    line(text, "instantaneous_input_kbps", kib(now.input));
    line(text, "instantaneous_output_kbps", kib(now.output));
    line(text, "instantaneous_input_repl_kbps", "0.00");
    line(text, "instantaneous_output_repl_kbps", "0.00");
    line(text, "rejected_connections", stats.sum(|worker| &worker.rejected_connections));
    line(text, "sync_full", cx.state.exports.full_syncs.load(Ordering::Relaxed));
    line(text, "sync_partial_ok", cx.state.exports.resumed.load(Ordering::Relaxed));
    line(text, "sync_partial_err", cx.state.exports.not_resumed.load(Ordering::Relaxed));
    line(text, "expired_keys", stats.sum(|worker| &worker.expired));
    // Valkey's name and Redis'.
    for name in ["expired_fields", "expired_subkeys"] {
        line(text, name, stats.sum(|worker| &worker.expired_fields));
    }
    line(text, "expired_stale_perc", "0.00");
    line(text, "expired_keys_with_volatile_items_stale_perc", "0.00");
    line(text, "expired_time_cap_reached_count", 0);
    line(text, "expire_cycle_cpu_milliseconds", 0);
    line(text, "evicted_keys", stats.sum(|worker| &worker.evicted));
    line(text, "evicted_clients", stats.sum(|worker| &worker.evicted_clients));
    line(text, "evicted_scripts", stats.sum(|worker| &worker.evicted_scripts));
    line(text, "total_eviction_exceeded_time", 0);
    line(text, "current_eviction_exceeded_time", 0);
    line(text, "keyspace_hits", stats.sum(|worker| &worker.hits));
    line(text, "keyspace_misses", stats.sum(|worker| &worker.misses));
    line(text, "pubsub_channels", pubsub.len(Kind::Channel));
    line(text, "pubsub_patterns", pubsub.len(Kind::Pattern));
    line(text, "pubsubshard_channels", pubsub.len(Kind::Shard));
    line(text, "latest_fork_usec", 0);
    line(text, "total_forks", 0);
    line(text, "migrate_cached_sockets", cx.state.migration_sockets.load(Ordering::Relaxed));
    line(text, "slave_expires_tracked_keys", 0);
    let defrag = *cx.state.defrag.figures.lock();
    line(text, "active_defrag_hits", defrag.moves.hits);
    line(text, "active_defrag_misses", defrag.moves.misses);
    line(text, "active_defrag_key_hits", defrag.moves.key_hits);
    line(text, "active_defrag_key_misses", defrag.moves.key_misses);
    line(text, "total_active_defrag_time", defrag.total_time().as_millis() as u64);
    line(text, "current_active_defrag_time", defrag.current_time().as_millis() as u64);
    line(text, "tracking_total_keys", cx.state.tracking.keys());
    line(text, "tracking_total_items", cx.state.tracking.items());
    line(text, "tracking_total_prefixes", cx.state.tracking.prefixes());
    line(text, "unexpected_error_replies", 0);
    line(text, "total_error_replies", stats.sum(|worker| &worker.errors));
    line(text, "dump_payload_sanitizations", 0);
    line(text, "total_reads_processed", stats.sum(|worker| &worker.reads));
    line(text, "total_writes_processed", stats.sum(|worker| &worker.writes));
    line(text, "io_threaded_reads_processed", 0);
    line(text, "io_threaded_writes_processed", 0);
    line(text, "io_threaded_freed_objects", 0);
    line(text, "io_threaded_accept_processed", 0);
    line(text, "io_threaded_poll_processed", 0);
    line(text, "io_threaded_total_prefetch_batches", 0);
    line(text, "io_threaded_total_prefetch_entries", 0);
    line(
        text,
        "client_query_buffer_limit_disconnections",
        stats.sum(|worker| &worker.input_limit_disconnections),
    );
    line(
        text,
        "client_output_buffer_limit_disconnections",
        stats.sum(|worker| &worker.output_limit_disconnections),
    );
    line(text, "reply_buffer_shrinks", 0);
    line(text, "reply_buffer_expands", 0);
    let commands =
        |worker: &WorkerStats| worker.commands.iter().map(|command| command.nanos.get()).sum::<u64>();
    line(text, "eventloop_cycles", stats.sum(|worker| &worker.rounds.count));
    line(text, "eventloop_duration_sum", stats.sum(|worker| &worker.rounds.nanos) / 1000);
    line(text, "eventloop_duration_cmd_sum", stats.workers().map(commands).sum::<u64>() / 1000);
    line(text, "instantaneous_eventloop_cycles_per_sec", now.rounds);
    line(text, "instantaneous_eventloop_duration_usec", now.nanos / 1000 / now.rounds.max(1));
    for (name, reason) in [
        ("acl_access_denied_auth", Reason::Auth),
        ("acl_access_denied_cmd", Reason::Command),
        ("acl_access_denied_key", Reason::Key),
        ("acl_access_denied_channel", Reason::Channel),
        ("acl_access_denied_db", Reason::Database),
        ("acl_access_denied_tls_cert", Reason::Certificate),
    ] {
        line(text, name, cx.state.acl.log.count(reason));
    }
}

fn replication(cx: &mut Cx, text: &mut Vec<u8>) {
    let import = cx.state.import_progress();
    match &import {
        Some((plan, progress)) => {
            let fields = crate::command::cluster::import::info(cx.state, plan, progress);
            fields.into_iter().for_each(|(name, value)| line(text, &name, value));
        }
        None => line(text, "role", "master"),
    }
    let progress = import.map(|(_, progress)| progress);
    let (mut offset, replicas) = crate::command::cluster::replication::replicas_and_followers(cx);
    if replicas.is_empty() {
        offset = offset.max(crate::command::cluster::shard::least_offset(cx));
    }
    line(text, "connected_slaves", replicas.len());
    for (at, (replica, lag)) in replicas.iter().enumerate() {
        let state = if replica.is_online { "online" } else { "send_bulk" };
        let _ = write!(
            text,
            "slave{at}:ip={},port={},state={state},offset={},lag={lag}\r\n",
            replica.host, replica.port, replica.offset
        );
    }
    line(text, "replicas_waiting_psync", 0);
    line(text, "master_failover_state", "no-failover");
    let source_id =
        progress.iter().flat_map(|progress| &progress.shards).map(|shard| &shard.replication_id).next();
    let feed = cx
        .state
        .exports
        .feeds
        .lock()
        .iter()
        .max_by_key(|feed| (feed.is_connected(), feed.status().end))
        .cloned();
    let own_id = feed.as_ref().map_or(&cx.state.run_id, |feed| &feed.id);
    line(text, "master_replid", source_id.filter(|id| !id.is_empty()).unwrap_or(own_id));
    line(text, "master_replid2", "0".repeat(40));
    line(text, "master_repl_offset", progress.map_or(offset, |progress| progress.sum(|shard| shard.applied)));
    line(text, "second_repl_offset", -1);
    super::followers::info(cx.state, text);
}

fn cpu(cx: &mut Cx, text: &mut Vec<u8>) {
    let of = [
        (CpuOf::Process, "used_cpu_sys", "used_cpu_user"),
        (CpuOf::Children, "used_cpu_sys_children", "used_cpu_user_children"),
        (CpuOf::Thread, "used_cpu_sys_main_thread", "used_cpu_user_main_thread"),
    ];
    for (of, system, user) in of {
        let times = process::cpu_times(of);
        line(text, system, format_args!("{:.6}", times.0.as_secs_f64()));
        line(text, user, format_args!("{:.6}", times.1.as_secs_f64()));
    }
    let active = Duration::from_nanos(cx.state.stats.sum(|worker| &worker.rounds.nanos));
    line(text, "used_active_time_main_thread", format_args!("{:.6}", active.as_secs_f64()));
}

fn commandstats(cx: &mut Cx, text: &mut Vec<u8>) {
    let workers = Vec::from_iter(cx.state.stats.workers());
    for row in table::all() {
        let sum = |of: fn(&crate::state::stats::CommandStats) -> &crate::state::stats::Counter| {
            workers.iter().map(|worker| of(&worker.commands[row.id]).get()).sum::<u64>()
        };
        let (calls, nanos) = (sum(|counts| &counts.calls), sum(|counts| &counts.nanos));
        let (rejected, failed) = (sum(|counts| &counts.rejected), sum(|counts| &counts.failed));
        if calls + rejected + failed == 0 {
            continue;
        }
        let micros = nanos / 1000;
        let per_call = if calls == 0 { 0.0 } else { nanos as f64 / 1000.0 / calls as f64 };
        let _ = write!(
            text,
            "cmdstat_{}:calls={calls},usec={micros},usec_per_call={per_call:.2},rejected_calls={rejected},\
             failed_calls={failed}\r\n",
            row.command.name
        );
    }
}

fn errorstats(cx: &mut Cx, text: &mut Vec<u8>) {
    for (code, count) in cx.state.errors.all() {
        text.extend_from_slice(&[b"errorstat_", &*code].concat());
        let _ = write!(text, ":count={count}\r\n");
    }
}

fn latencystats(cx: &mut Cx, text: &mut Vec<u8>) {
    let percentiles = cx.state.config.text(id::LATENCY_TRACKING_INFO_PERCENTILES);
    let percentiles: Vec<&str> = percentiles.split_ascii_whitespace().collect();
    for row in table::all() {
        let latencies = super::latency::latencies(cx, row);
        if latencies.total() == 0 {
            continue;
        }
        let _ = write!(text, "latency_percentiles_usec_{}:", row.command.name);
        for (at, percent) in percentiles.iter().enumerate() {
            let nanos = latencies.percentile(percent.parse().unwrap_or_default());
            let comma = if at == 0 { "" } else { "," };
            let _ = write!(text, "{comma}p{percent}={:.3}", nanos as f64 / 1000.0);
        }
        text.extend_from_slice(b"\r\n");
    }
}

fn cluster(cx: &mut Cx, text: &mut Vec<u8>) {
    line(text, "cluster_enabled", u8::from(crate::command::cluster::is_shown(cx.state)));
    let cluster = &cx.state.cluster;
    if !cluster.is_on() {
        return;
    }
    let health = crate::command::cluster::health::Health::of(cluster);
    let map = &health.map;
    let count = |counts: &dyn Fn(&Assignment) -> bool| map.partitions.iter().filter(|a| counts(a)).count();
    let me = cluster.me();
    line(text, "shoal_cluster_version", map.version);
    line(text, "shoal_cluster_nodes", map.members.len());
    line(text, "shoal_cluster_nodes_up", map.members.keys().filter(|node| health.is_up(**node)).count());
    line(
        text,
        "shoal_cluster_leader",
        health.leader.map_or_else(String::new, crate::command::cluster::view::name_of),
    );
    line(text, "shoal_gateway", u8::from(cluster.is_gateway()));
    line(text, "shoal_cluster_gateways", cluster.gateway_count());
    line(text, "shoal_lease_time_ms", crate::cluster::lease::bound_ms(map));
    line(text, "shoal_lease_left_ms", cluster.lease_left_ms());
    line(text, "shoal_without_lease_ms", cluster.unleased_ms().unwrap_or(0));
    line(text, "shoal_cluster_nodes_unreached", cluster.contact.unreached(cluster.now_ns()).len());
    line(text, "shoal_cluster_nodes_on_probation", crate::cluster::probation::current(map).len());
    line(text, "shoal_cluster_wrong_clocks", cluster.clocks.wrong().len());
    line(text, "shoal_clock_offset_ms", cluster.clocks.offset_ms(me));
    line(text, "shoal_partitions_served", count(&|a| health.server(a) == Some(me)));
    line(text, "shoal_partitions_copied", count(&|a| a.replicas().contains(&me)));
    line(text, "shoal_partitions_moving", map.moving());
    line(text, "shoal_partitions_degraded", health.degraded());
    line(text, "shoal_partitions_unserved", health.unserved());
    line(text, "shoal_partitions_begun_empty", cluster.begun_empty());
    line(text, "shoal_unknown_outcomes", cluster.unknown.text());
    line(text, "shoal_transactions_locked", cluster.coordinated.locked.sum());
    line(text, "shoal_transactions_ordered", cluster.coordinated.ordered.sum());
    line(text, "shoal_requests_combined", cluster.coordinated.combined.sum());
    line(text, "shoal_reads_repeated", cluster.coordinated.reread.sum());
    line(text, "shoal_transaction_conflicts", cluster.coordinated.conflicts.sum());
    line(text, "cluster_files_disagree", cx.state.declared.disagreeing());
    line(text, "shoal_zones", zones::all(map).len());
    line(text, "shoal_zones_critical", zones::risks(map, &health.voters.nodes).len());
    let mut keys = 0;
    cx.keys.look_at_each(|partition| keys += partition.dbs.used().map(|db| db.len()).sum::<usize>());
    line(text, "shoal_keys_served", keys);
    line(text, "shoal_requests_served_for_others", cx.state.stats.sum(|worker| &worker.reported));
    line(text, "shoal_local_reads", cx.state.stats.sum(|worker| &worker.local_reads));
    line(text, "shoal_workers_in_use", cluster.gathering.workers_in_use());
    line(text, "shoal_overload_waits", cluster.busy.delayed.load(Ordering::Relaxed));
    line(text, "shoal_abandoned_connections", cluster.busy.abandoned.load(Ordering::Relaxed));
    let syncs = cluster.syncs.lock();
    line(text, "shoal_catch_ups", syncs.catch_ups);
    line(text, "shoal_full_syncs", syncs.full_syncs.iter().sum::<u64>());
    line(text, "shoal_sync_bytes", syncs.bytes);
    line(text, "shoal_replicas_cut_off", syncs.replicas_cut_off);
    line(text, "shoal_comparisons", syncs.comparisons);
    line(text, "shoal_history_bytes", syncs.history_bytes);
    line(text, "shoal_kept_copies", syncs.kept_copies);
    line(text, "shoal_sync_copies_left", syncs.all_left().copies());
    line(text, "shoal_sync_keys_left", syncs.all_left().keys);
}

fn sentinel(cx: &mut Cx, text: &mut Vec<u8>) {
    let masters = crate::command::cluster::sentinel::summaries(cx);
    line(text, "sentinel_masters", masters.len());
    line(text, "sentinel_tilt", 0);
    line(text, "sentinel_tilt_since_seconds", -1);
    line(text, "sentinel_running_scripts", 0);
    line(text, "sentinel_scripts_queue_length", 0);
    line(text, "sentinel_simulate_failure_flags", 0);
    for (at, master) in masters.iter().enumerate() {
        line(text, &format!("master{at}"), master);
    }
}

fn debug(cx: &mut Cx, text: &mut Vec<u8>) {
    let stats = &cx.state.stats;
    line(text, "eventloop_duration_aof_sum", 0);
    line(text, "eventloop_duration_cron_sum", stats.sum(|worker| &worker.rounds.housekeeping_nanos) / 1000);
    line(text, "eventloop_duration_max", stats.greatest(|worker| &worker.rounds.longest_nanos) / 1000);
    line(text, "eventloop_cmd_per_cycle_max", stats.greatest(|worker| &worker.rounds.most_commands));
    line(text, "io_threaded_reads_pending", 0);
    line(text, "io_threaded_writes_pending", 0);
}
