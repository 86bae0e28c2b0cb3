//! `stats` and its subcommands, with memcached's names for statistics, as dashboards and exporters expect.
//!
//! There are no slab classes here: statistics per class are reported for a single class, number 1. Statistics
//! of subsystems that do not exist are 0.

use super::{MEMCACHED_VERSION, Progress, dump};
use crate::config::id;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::memcache::page::{self, Page};
use crate::memory::{self, Copies};
use crate::process::{self, CpuOf};
use crate::state::State;
use crate::state::clients::client_flag;
use crate::state::memcache::{Count, PrefixCounts};
use shoal_protocol::memcache::binary::{self, Status, Tag};
use shoal_protocol::memcache::{Fault, Tokens, write};
use shoal_protocol::resp::Output;
use std::sync::atomic::Ordering;

/// Number of bytes that memcached requests from the system at a time.
const PAGE: usize = 1 << 20;

/// Number of slab classes in memcached, including class 0.
const SLAB_CLASSES: usize = 64;

/// About the length of a line of `stats detail dump`, without its prefix.
const DETAIL_LINE_BYTES: usize = 64;

/// The format of statistics: lines of text, or binary replies with the given opaque value.
#[derive(Clone, Copy)]
pub(super) enum Form {
    Text,
    Binary([u8; 4]),
}

impl Form {
    /// Writes one statistic.
    pub(crate) fn stat(self, out: &mut Output, name: &str, value: impl AsRef<[u8]>) {
        match self {
            Form::Text => write::stat(out, name, value),
            Form::Binary(opaque) => binary::write::stat(out, opaque, name, value),
        }
    }

    /// Writes the end marker; in text, `line` is written instead.
    pub(crate) fn end(self, out: &mut Output, line: &[u8]) {
        match self {
            Form::Text => out.raw(line),
            Form::Binary(opaque) => binary::write::stats_end(out, opaque),
        }
    }

    /// Replies that there is no memory for the statistics.
    fn refuse_for_memory(self, out: &mut Output) {
        match self {
            Form::Text => out.raw(b"SERVER_ERROR out of memory writing stats\r\n"),
            Form::Binary(opaque) => {
                binary::write::error(out, Tag { opcode: STAT, opaque }, Status::OutOfMemory);
            }
        }
    }

    /// Replies with an error; in text, with `fault`.
    fn refuse(self, out: &mut Output, fault: Fault) {
        match self {
            Form::Text => out.raw(fault.line()),
            Form::Binary(opaque) => {
                binary::write::error(out, Tag { opcode: STAT, opaque }, Status::NotFound);
            }
        }
    }
}

/// The opcode of `stat` in the binary protocol.
const STAT: u8 = 0x10;

/// `stats [reset|settings|items|slabs|sizes|conns|detail ..]`. Some are available only in the text protocol.
pub(super) fn stats(
    context: &mut RequestContext,
    form: Form,
    mut words: Tokens,
    progress: &mut Progress,
) -> Flow {
    let (word, is_text) = (words.next(), matches!(form, Form::Text));
    match word {
        None => general(context, form),
        Some(b"settings") => settings(context, form),
        Some(b"items") => items(context, form),
        Some(b"slabs") => slabs(context, form),
        Some(b"sizes") => return dump::sizes(context, form, progress),
        Some(b"sizes_enable") => form.stat(context.out, "sizes_status", "enabled"),
        Some(b"sizes_disable") => form.stat(context.out, "sizes_status", "disabled"),
        Some(b"conns") if is_text => conns(context, form),
        Some(b"extstore") if is_text => {}
        Some(b"cachedump") if is_text => return cachedump(context, words, progress),
        Some(page::TOPIC)
            if context.client.is_peer()
                && let Some(page) = Page::read(words) =>
        {
            return dump::page(context, page);
        }
        Some(b"reset") => {
            context.state.stats.reset_memcache();
            context.state.memcache.prefixes.reset();
            form.end(context.out, write::RESET);
            return Flow::Next;
        }
        Some(b"detail") => {
            detail(context, form, words.next());
            return Flow::Next;
        }
        Some(_) => {
            form.refuse(context.out, Fault::Unknown);
            return Flow::Next;
        }
    }
    form.end(context.out, write::END);
    Flow::Next
}

/// `stats cachedump <class> <limit>`. A limit of 0 means none.
fn cachedump(context: &mut RequestContext, mut words: Tokens, progress: &mut Progress) -> Flow {
    let (Some(class), Some(limit)) = (words.next(), words.next()) else {
        context.out.raw(Fault::BadCommandLine.line());
        return Flow::Next;
    };
    let number = |word: &[u8]| std::str::from_utf8(word).ok()?.parse::<usize>().ok();
    match (number(class), number(limit)) {
        (Some(1), Some(limit)) => return dump::items(context, limit, progress),
        (Some(..SLAB_CLASSES), Some(_)) => context.out.raw(write::END),
        (Some(_), Some(_)) => context.out.raw(Fault::IllegalSlabId.line()),
        _ => context.out.raw(Fault::BadFormat.line()),
    }
    Flow::Next
}

/// Writes a sequence of statistics.
struct Writer<'a> {
    state: &'a State,
    out: &'a mut Output,
    form: Form,
}

impl Writer<'_> {
    fn text(&mut self, name: &str, value: &str) {
        self.form.stat(self.out, name, value);
    }

    fn number(&mut self, name: &str, value: impl itoa::Integer) {
        self.form.stat(self.out, name, itoa::Buffer::new().format(value));
    }

    fn flag(&mut self, name: &str, value: bool) {
        self.text(name, if value { "yes" } else { "no" });
    }

    fn count(&mut self, name: &str, count: Count) {
        self.number(name, self.state.stats.sum(|worker| worker.memcache.of(count)));
    }

    fn counts<const N: usize>(&mut self, all: [(&str, Count); N]) {
        for (name, count) in all {
            self.count(name, count);
        }
    }

    fn zeros(&mut self, prefix: &str, names: &[&str]) {
        for name in names {
            self.number(&format!("{prefix}{name}"), 0);
        }
    }
}

/// The memory limit in bytes; without one, the memory of the machine.
fn limit_bytes(state: &State) -> usize {
    match state.config.size(id::MAXMEMORY) {
        0 => crate::memory::system_limit(),
        limit => limit,
    }
}

/// Memory used in addition to that of an empty node; 0 if there are no items, whatever memory connections
/// use.
fn of_items(state: &State) -> usize {
    if state.keyspace.is_empty() { 0 } else { state.used_memory().saturating_sub(state.startup_memory) }
}

fn workers(state: &State) -> usize {
    state.config.workers()
}

fn general(context: &mut RequestContext, form: Form) {
    let state = context.state;
    let items = state.keyspace.len(context.client.db);
    let (system, user) = process::cpu_times(CpuOf::Process);
    let seconds = |time: std::time::Duration| format!("{}.{:06}", time.as_secs(), time.subsec_micros());
    memory::report_all();
    let mut w = Writer { state, out: context.out, form };
    w.number("pid", std::process::id());
    w.number("uptime", crate::state::time::uptime_s(context.clock.unix_ms, state.started.elapsed()));
    w.number("time", context.clock.unix_ms / 1000);
    w.text("version", MEMCACHED_VERSION);
    w.text("shoal_version", env!("CARGO_PKG_VERSION"));
    w.number("pointer_size", usize::BITS);
    w.text("rusage_user", &seconds(user));
    w.text("rusage_system", &seconds(system));
    w.number("max_connections", state.config.size(id::MAXCLIENTS));
    w.number("curr_connections", state.clients.len());
    w.number("total_connections", state.stats.sum(|worker| &worker.connections));
    w.number("rejected_connections", state.stats.sum(|worker| &worker.rejected_connections));
    w.number("connection_structures", state.clients.len());
    w.counts([
        ("cmd_get", Count::CmdGet),
        ("cmd_set", Count::CmdSet),
        ("cmd_flush", Count::CmdFlush),
        ("cmd_touch", Count::CmdTouch),
        ("cmd_meta", Count::CmdMeta),
        ("get_hits", Count::GetHits),
        ("get_misses", Count::GetMisses),
        ("get_expired", Count::GetExpired),
        ("get_flushed", Count::GetFlushed),
        ("delete_misses", Count::DeleteMisses),
        ("delete_hits", Count::DeleteHits),
        ("incr_misses", Count::IncrMisses),
        ("incr_hits", Count::IncrHits),
        ("decr_misses", Count::DecrMisses),
        ("decr_hits", Count::DecrHits),
        ("cas_misses", Count::CasMisses),
        ("cas_hits", Count::CasHits),
        ("cas_badval", Count::CasBadval),
        ("touch_hits", Count::TouchHits),
        ("touch_misses", Count::TouchMisses),
        ("store_too_large", Count::StoreTooLarge),
        ("store_no_memory", Count::StoreNoMemory),
        ("auth_cmds", Count::AuthCmds),
        ("auth_errors", Count::AuthErrors),
    ]);
    w.number("bytes_read", state.stats.sum(|worker| &worker.input_bytes));
    w.number("bytes_written", state.stats.sum(|worker| &worker.output_bytes));
    w.number("limit_maxbytes", limit_bytes(state));
    w.number("accepting_conns", 1);
    w.zeros("", &["listen_disabled_num", "time_in_listen_disabled_us"]);
    w.number("threads", workers(state));
    w.zeros("", &["conn_yields", "hash_power_level", "hash_bytes", "hash_is_expanding", "slabs_moved"]);
    w.zeros("", &["lru_crawler_running", "lru_crawler_starts", "malloc_fails"]);
    w.number("bytes", of_items(state));
    w.number("curr_items", items);
    w.count("total_items", Count::TotalItems);
    w.zeros("", &["expired_unfetched", "evicted_unfetched", "evicted_active"]);
    w.number("evictions", state.stats.sum(|worker| &worker.evicted));
    w.number("reclaimed", state.stats.sum(|worker| &worker.expired));
    w.number("crawler_reclaimed", state.stats.sum(|worker| &worker.expired_unasked));
    w.zeros("", &["crawler_items_checked", "lrutail_reflocked", "moves_to_cold"]);
    w.zeros("", &["moves_to_warm", "moves_within_lru", "direct_reclaims", "lru_bumps_dropped"]);
    w.zeros("response_obj_", &["oom", "count", "bytes"]);
    w.zeros("read_buf_", &["count", "bytes", "bytes_free", "oom"]);
    w.zeros("slab_reassign_", &["rescues", "chunk_rescues", "evictions_nomem", "inline_reclaim"]);
    w.zeros("slab_reassign_", &["busy_items", "busy_deletes", "busy_nomem", "running"]);
    w.zeros("log_", &["worker_dropped"]);
    w.number("log_watcher_skipped", state.memcache.watchers.skipped());
    w.number("log_worker_written", state.memcache.watchers.lines());
    w.number("log_watcher_sent", state.memcache.watchers.lines());
    w.number("log_watchers", state.memcache.watchers.count());
    w.zeros("", &["reserved_fds", "lru_maintainer_juggles", "unexpected_napi_ids", "round_robin_fallback"]);
    w.zeros("", &["slab_global_page_pool"]);
    if state.config.int(id::MEMCACHED_TLS_PORT) != 0 {
        let age_s = match state.memcache.certificates_ms.load(Ordering::Relaxed) {
            0 => state.started.elapsed().as_secs(),
            read_ms => (context.clock.unix_ms - read_ms).max(0) as u64 / 1000,
        };
        w.number("time_since_server_cert_refresh", age_s);
    }
    if state.config.int(id::TIMEOUT) > 0 {
        w.number("idle_kicks", state.stats.sum(|worker| &worker.idle_disconnections));
    }
}

fn settings(context: &mut RequestContext, form: Form) {
    let state = context.state;
    let config = &state.config;
    let addresses: Vec<String> = config.bind_addresses().into_iter().map(|bind| bind.address).collect();
    let mut w = Writer { state, out: context.out, form };
    w.number("maxbytes", limit_bytes(state));
    w.number("maxconns", config.size(id::MAXCLIENTS));
    w.number("tcpport", config.int(id::MEMCACHED_PORT));
    w.number("udpport", 0);
    w.text("inter", &addresses.join(","));
    w.number("verbosity", state.memcache.verbosity.load(Ordering::Relaxed));
    w.number("oldest", 0);
    w.text("evictions", if config.choice(id::MAXMEMORY_POLICY) == "noeviction" { "off" } else { "on" });
    let socket = config.text(id::MEMCACHED_UNIXSOCKET);
    w.text("domain_socket", if socket.is_empty() { "NULL" } else { &socket });
    w.number("num_threads", workers(state));
    w.flag("shutdown_command", config.flag(id::MEMCACHED_SHUTDOWN));
    w.text("stat_key_prefix", ":");
    w.flag("detail_enabled", state.memcache.prefixes.are_counted());
    w.flag("cas_enabled", true);
    w.number("tcp_backlog", config.int(id::TCP_BACKLOG));
    w.text("binding_protocol", "auto-negotiate");
    w.flag("auth_enabled_sasl", false);
    w.flag("auth_enabled_ascii", super::admin::wants_password(state));
    w.number("item_size_max", config.size(id::MEMCACHED_MAX_ITEM_SIZE));
    w.flag("flush_enabled", !super::admin::keeps_items(state));
    w.flag("dump_enabled", true);
    w.flag("maxconns_fast", true);
    w.text("hash_algorithm", "ahash");
    w.flag("lru_crawler", state.active_expire.load(Ordering::Relaxed));
    w.zeros("", &["lru_crawler_sleep", "lru_crawler_tocrawl"]);
    w.flag("lru_maintainer_thread", false);
    w.zeros("", &["hot_lru_pct", "warm_lru_pct", "hot_max_factor", "warm_max_factor"]);
    w.number("idle_timeout", config.int(id::TIMEOUT));
    let has_tls = config.int(id::MEMCACHED_TLS_PORT) != 0;
    w.flag("ssl_enabled", has_tls);
    if has_tls {
        w.text("ssl_chain_cert", &config.text(id::TLS_CERT_FILE));
        w.text("ssl_key", &config.text(id::TLS_KEY_FILE));
        let authorities = config.text(id::TLS_CA_CERT_FILE);
        w.text("ssl_ca_cert", if authorities.is_empty() { "NULL" } else { &authorities });
    }
    for name in ["slab_reassign", "lru_segmented", "temp_lru", "track_sizes", "inline_ascii_response"] {
        w.flag(name, false);
    }
    w.zeros(
        "",
        &["umask", "growth_factor", "chunk_size", "reqs_per_event", "hashpower_init", "tail_repair_time"],
    );
    w.zeros("slab_", &["automove", "automove_ratio", "automove_window", "chunk_max"]);
    w.zeros("", &["temporary_ttl", "watcher_logbuf_size", "worker_logbuf_size", "read_buf_mem_limit"]);
}

/// The keys of database `db` at this node, and at the others as they have last told.
fn keys_of_cluster(state: &State, db: usize) -> usize {
    let is_elsewhere = |number| state.cluster.is_on() && !state.cluster.leads(number);
    let told = state.key_counts.all().into_iter().filter(|(number, _)| is_elsewhere(*number));
    let counts = told.flat_map(|(_, partition)| partition.dbs).filter(|count| count.db == db);
    state.keyspace.len(db) + counts.map(|count| count.keys).sum::<usize>()
}

fn items(context: &mut RequestContext, form: Form) {
    let state = context.state;
    // Tools ask `stats cachedump` for so many.
    let items = keys_of_cluster(state, context.client.db);
    if items == 0 {
        return;
    }
    memory::report_all();
    let mut w = Writer { state, out: context.out, form };
    w.number("items:1:number", items);
    w.zeros(
        "items:1:",
        &["number_hot", "number_warm", "number_cold", "number_temp", "age_hot", "age_warm", "age"],
    );
    w.number("items:1:mem_requested", of_items(state));
    w.number("items:1:evicted", state.stats.sum(|worker| &worker.evicted));
    w.zeros("items:1:", &["evicted_nonzero", "evicted_time"]);
    w.count("items:1:outofmemory", Count::StoreNoMemory);
    w.zeros("items:1:", &["tailrepairs"]);
    w.number("items:1:reclaimed", state.stats.sum(|worker| &worker.expired));
    w.zeros("items:1:", &["expired_unfetched", "evicted_unfetched", "evicted_active"]);
    w.number("items:1:crawler_reclaimed", state.stats.sum(|worker| &worker.expired_unasked));
    w.zeros("items:1:", &["crawler_items_checked", "lrutail_reflocked"]);
    w.zeros("items:1:", &["moves_to_cold", "moves_to_warm", "moves_within_lru", "direct_reclaims"]);
    w.zeros("items:1:", &["hits_to_hot", "hits_to_warm", "hits_to_cold", "hits_to_temp"]);
}

fn slabs(context: &mut RequestContext, form: Form) {
    let state = context.state;
    let items = state.keyspace.len(context.client.db);
    let used = state.used_memory();
    let mut w = Writer { state, out: context.out, form };
    // A class that has been used remains listed.
    let is_active = items > 0 || state.stats.sum(|worker| worker.memcache.of(Count::TotalItems)) > 0;
    if is_active {
        w.number("1:chunk_size", used / items.max(1));
        w.number("1:chunks_per_page", 1);
        w.number("1:total_pages", items);
        w.number("1:total_chunks", items);
        w.number("1:used_chunks", items);
        w.zeros("1:", &["free_chunks", "free_chunks_end"]);
        w.counts([
            ("1:get_hits", Count::GetHits),
            ("1:cmd_set", Count::CmdSet),
            ("1:delete_hits", Count::DeleteHits),
            ("1:incr_hits", Count::IncrHits),
            ("1:decr_hits", Count::DecrHits),
            ("1:cas_hits", Count::CasHits),
            ("1:cas_badval", Count::CasBadval),
            ("1:touch_hits", Count::TouchHits),
        ]);
    }
    w.number("active_slabs", u8::from(is_active));
    w.number("total_malloced", used.next_multiple_of(PAGE));
}

/// Lists the sockets on which this protocol is served, then all connections.
fn conns(context: &mut RequestContext, form: Form) {
    let state = context.state;
    let (own, now_ms) = (context.client.shared.id, context.clock.unix_ms);
    let mut w = Writer { state, out: context.out, form };
    for (fd, listener) in state.memcache.listeners.lock().iter() {
        w.text(&format!("{fd}:addr"), &listener.address);
        w.text(&format!("{fd}:state"), "conn_listening");
        w.number(&format!("{fd}:secs_since_last_cmd"), (now_ms - listener.since_ms).max(0) / 1000);
    }
    for client in state.clients.all() {
        // The number of the socket, by which memcached identifies connections.
        let fd = client.fd();
        if client.has_flag(client_flag::UNIX) {
            w.text(&format!("{fd}:addr"), &format!("unix:{}", client.addr.trim_end_matches(":0")));
            w.text(&format!("{fd}:listen_addr"), &format!("unix:{}", client.laddr.trim_end_matches(":0")));
        } else {
            w.text(&format!("{fd}:addr"), &format!("tcp:{}", client.addr));
            w.text(&format!("{fd}:listen_addr"), &format!("tcp:{}", client.laddr));
        }
        let phase = match client.figures.input.load(Ordering::Relaxed) {
            _ if client.id == own => "conn_parse_cmd",
            0 => "conn_read",
            _ => "conn_nread",
        };
        w.text(&format!("{fd}:state"), phase);
        // The difference of whole seconds, as in memcached.
        let idle_s = now_ms / 1000 - client.active_ms.load(Ordering::Relaxed) / 1000;
        w.number(&format!("{fd}:secs_since_last_cmd"), idle_s.max(0));
    }
}

/// `stats detail on|off|dump`
fn detail(context: &mut RequestContext, form: Form, word: Option<&[u8]>) {
    let prefixes = &context.state.memcache.prefixes;
    match word {
        Some(b"on") => prefixes.switch(true),
        Some(b"off") => prefixes.switch(false),
        Some(b"dump") => {
            let bytes = prefixes.bytes(DETAIL_LINE_BYTES);
            let grant =
                if memory::may_copy(bytes) { memory::Permit::of(Copies::Message.of(bytes)) } else { None };
            let Some(_grant) = grant else { return form.refuse_for_memory(context.out) };
            let mut text = Vec::with_capacity(bytes);
            for (prefix, counts) in prefixes.all() {
                let PrefixCounts { get, hit, set, del } = counts;
                text.extend_from_slice(b"PREFIX ");
                text.extend_from_slice(&prefix);
                text.extend_from_slice(format!(" get {get} hit {hit} set {set} del {del}\r\n").as_bytes());
            }
            text.extend_from_slice(write::END);
            if let Form::Binary(_) = form {
                form.stat(context.out, "detailed", &text);
            }
            return form.end(context.out, &text);
        }
        _ => return form.refuse(context.out, Fault::DetailUsage),
    }
    form.end(context.out, write::OK);
}
