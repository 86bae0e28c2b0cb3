//! Requests that concern the connection or the node: authentication, version, flush, limits.

use super::item::expiry_ms;
use super::{MEMCACHED_VERSION, say};
use crate::command::engine::call::{self, Site};
use crate::command::engine::permission;
use crate::command::keys::{Keys, Routed};
use crate::command::{connection, debug};
use crate::config::{Caller, id};
use crate::state::keyspace::Held;
use crate::state::memcache::Count;
use crate::state::memcache::tombstones::MAX_TOMBSTONES;
use crate::state::memcache::watchers::Topics;
use crate::state::partition::PARTITIONS;
use crate::state::replication::Waits;
use crate::state::stats::WorkerStats;
use crate::state::{self, State, unix_ms};
use crate::store::table::Keyed;
use shoal_protocol::memcache::{Crawler, Fault, Request, Tokens, Verb, write};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// memcached's highest verbosity.
const MAX_VERBOSITY: u32 = 2;

/// Handles the requests of a client that has not authenticated. It does so with a `set` of `user password`
/// under any key, and gets a reply even if it wants none.
pub(super) fn authenticate(site: &mut Site, request: &Request) {
    let data = match request {
        Request::Ignored => return,
        Request::Quit => return site.client.close(),
        Request::Store { store, data } if store.verb == Verb::Set && store.cas.is_none() => data,
        _ => return site.out.raw(Fault::Unauthenticated.line()),
    };
    // The password may contain spaces.
    let mut parts = data.splitn(2, |byte| *byte == b' ');
    let (Some(user), Some(password)) = (parts.next(), parts.next()) else {
        return site.out.raw(Fault::BadCredentials.line());
    };
    if log_in(site, user, password) {
        site.out.raw(write::STORED);
    } else {
        site.out.raw(Fault::AuthenticationFailure.line());
    }
}

/// Whether clients must authenticate.
pub(super) fn wants_password(state: &State) -> bool {
    !state.acl.default_user().is_open() || state.memcache.logins.are_wanted()
}

/// Logs a client in if the password is correct; returns whether it is.
pub(super) fn log_in(site: &mut Site, user: &[u8], password: &[u8]) -> bool {
    let counts = &site.stats.memcache;
    counts.add(Count::AuthCmds);
    let logins = &site.state.memcache.logins;
    let known = if !logins.are_wanted() {
        connection::authenticate(site.state, site.client, b"set", user, password).is_ok()
    } else if logins.know(user, password) && site.state.acl.default_user().rules().enabled {
        site.client.log_in(Arc::clone(site.state.acl.default_user()));
        true
    } else {
        permission::note_wrong_password(site.state, site.client, b"set", user);
        false
    };
    if !known {
        counts.add(Count::AuthErrors);
    }
    known
}

/// Runs a request that does not concern items.
pub(super) fn run(site: &mut Site, request: &Request) {
    match *request {
        Request::MetaNoop => site.out.raw(write::MN),
        Request::Version => write::version(site.out, MEMCACHED_VERSION),
        Request::Quit => site.client.close(),
        Request::FlushAll { delay, noreply } => {
            flush_all(site, delay);
            say(site.out, noreply, write::OK);
        }
        Request::CacheMemlimit { megabytes, noreply } => {
            let line = if limit_memory(site, megabytes) { write::OK } else { Fault::MemlimitRefused.line() };
            say(site.out, noreply, line);
        }
        Request::Verbosity { level, noreply } => {
            site.state.memcache.verbosity.store(level.min(MAX_VERBOSITY), Ordering::Relaxed);
            say(site.out, noreply, write::OK);
        }
        Request::Tuning { noreply } => say(site.out, noreply, write::OK),
        Request::Crawler(order) => crawler(site, order),
        Request::Shutdown { valid } => shutdown(site, valid),
        Request::MoveTime { .. } if !debug::is_allowed(site.state, site.client) => {
            site.out.raw(Fault::Unknown.line());
        }
        Request::MoveTime { seconds } => {
            state::move_time(seconds);
            site.clock.sync();
            site.out.raw(write::OK);
        }
        Request::Watch(topics) => watch(site, topics),
        Request::RefreshCerts { noreply } => {
            let line = refresh_certs(site.state);
            say(site.out, noreply, line);
        }
        Request::Invalid(fault) => site.out.raw(fault.line()),
        _ => {}
    }
}

/// `lru_crawler enable|disable|crawl`. The background removal of expired items, which is the task of
/// memcached's crawler, is part of the housekeeping here.
fn crawler(site: &mut Site, order: Crawler) {
    let works = &site.state.active_expire;
    match order {
        Crawler::Enable => works.store(true, Ordering::Relaxed),
        Crawler::Disable => works.store(false, Ordering::Relaxed),
        Crawler::Crawl if !works.load(Ordering::Relaxed) => {
            return site.out.raw(Fault::CrawlerDisabled.line());
        }
        // The housekeeping runs continuously.
        Crawler::Crawl => {}
    }
    site.out.raw(write::OK);
}

/// `watch [topic ...]`. Afterwards, the connection only receives events and sends no more requests.
fn watch(site: &mut Site, topics: Tokens) {
    if !site.out.is_empty() {
        return site.out.raw(Fault::PipelinedWatch.line());
    }
    let Some(topics) = Topics::parse(topics) else { return site.out.raw(Fault::Unknown.line()) };
    site.state.memcache.watchers.add(&site.client.shared, topics);
    site.out.raw(write::OK);
}

/// `refresh_certs`: reloads the TLS files, if TLS is enabled for this protocol.
fn refresh_certs(state: &State) -> &'static [u8] {
    if state.config.int(id::MEMCACHED_TLS_PORT) == 0 {
        return Fault::Unknown.line();
    }
    // Setting the file name again reloads the file.
    let file = state.config.text(id::TLS_CERT_FILE);
    let caller = Caller { local: true, loading: false };
    let change = state.config.change(&[(id::TLS_CERT_FILE.name().as_bytes(), file.as_bytes())], caller);
    if change.is_ok_and(|change| state.reconfigure(&change).is_ok()) {
        write::OK
    } else {
        Fault::BadCertificates.line()
    }
}

/// `shutdown [graceful]`. In both cases, requests in progress are completed first.
fn shutdown(site: &mut Site, valid: bool) {
    if !site.state.config.flag(id::MEMCACHED_SHUTDOWN) {
        return site.out.raw(Fault::ShutdownRefused.line());
    }
    if !valid {
        return site.out.raw(Fault::ShutdownMode.line());
    }
    tracing::info!("shutdown: stopping");
    site.client.close();
    site.state.leave();
}

/// Whether `flush_all` is disabled.
pub(super) fn keeps_items(state: &State) -> bool {
    !state.config.flag(id::MEMCACHED_FLUSH_ALL)
}

/// The Unix time in ms at which a `flush_all` with this delay in seconds takes effect; `None` if immediately.
pub(super) fn flush_ms(delay: i64, now_ms: i64) -> Option<i64> {
    // In memcached too, a delayed flush takes effect one second early.
    expiry_ms(delay, now_ms).map(|at_ms| at_ms - 1000).filter(|at_ms| *at_ms > now_ms)
}

/// `flush_all [delay]`. In a cluster, each node deletes the items of its own partitions.
pub(super) fn flush_all(site: &mut Site, delay: i64) {
    site.stats.memcache.add(Count::CmdFlush);
    let (now_ms, db) = (site.clock.unix_ms, site.client.db);
    let at_ms = flush_ms(delay, now_ms);
    site.state.memcache.flush_at(db, at_ms);
    if at_ms.is_none() {
        let mut keys = Keys::new(site.state, site.stats, Held::new(), Routed::new(), db, now_ms);
        if let Some(cover) = site.client.cover {
            keys.cover(cover, site.client.known);
        }
        flush(&mut keys);
        site.client.refused |= keys.is_uncovered();
        call::settle(site, &mut keys);
    }
}

/// Removes all items of the database of `keys`.
fn flush(keys: &mut Keys) {
    let (db, now_ms, tombstones) = (keys.db, keys.now_ms, &keys.state().memcache.tombstones);
    keys.each_partition(|_, partition| {
        for entry in partition.dbs[db].iter().take(MAX_TOMBSTONES / PARTITIONS) {
            tombstones.add(db, entry.key(), Count::GetFlushed, now_ms);
        }
    });
    keys.flush(db..db + 1, true);
}

/// Flushes the databases whose delayed `flush_all` is due, and forgets earlier flushes.
pub fn flush_due(state: &State, stats: &WorkerStats) {
    let now_ms = unix_ms();
    state.memcache.tombstones.sweep(now_ms);
    while let Some(db) = state.memcache.due_flush(now_ms) {
        let mut keys = Keys::new(state, stats, Held::new(), Routed::new(), db, now_ms);
        flush(&mut keys);
        let _nobody = keys.leave(&mut Waits::default());
    }
}

/// `cache_memlimit <megabytes>`
fn limit_memory(site: &mut Site, megabytes: u32) -> bool {
    let bytes = (u64::from(megabytes) << 20).to_string();
    let caller = Caller { local: site.client.is_local(), loading: false };
    site.state.config.change(&[(&b"maxmemory"[..], bytes.as_bytes())], caller).is_ok()
}
