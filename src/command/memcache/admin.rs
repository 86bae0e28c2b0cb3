//! Requests that concern the connection or the node: authentication, version, flush, limits.

use super::item::expiry_ms;
use super::{Lent, MEMCACHED_VERSION, say};
use crate::command::connection;
use crate::command::server::debug;
use crate::config::{Caller, id};
use crate::engine::admit::{permission, users};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::{Keys, Routed};
use crate::engine::place::{await_transactions, is_misrouted};
use crate::engine::settle;
use crate::state::keyspace::partition::PARTITIONS;
use crate::state::memcache::Count;
use crate::state::memcache::tombstones::MAX_TOMBSTONES;
use crate::state::memcache::watchers::Topics;
use crate::state::transaction::Mode;
use crate::state::{self, State};
use crate::store::table::Keyed;
use shoal_protocol::memcache::{Crawler, Fault, Request, Tokens, Verb, write};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// memcached's highest verbosity.
const MAX_VERBOSITY: u32 = 2;

/// Handles the requests of a client that has not authenticated. It does so with a `set` of `user password`
/// under any key, and gets a reply even if it wants none.
pub(super) fn authenticate(context: &mut RequestContext, request: &Request) {
    let data = match request {
        Request::Ignored => return,
        Request::Quit => return context.client.close(),
        Request::Store { store, data } if store.verb == Verb::Set && store.cas.is_none() => data,
        _ => return context.out.raw(Fault::Unauthenticated.line()),
    };
    // The password may contain spaces.
    let mut parts = data.splitn(2, |byte| *byte == b' ');
    let (Some(user), Some(password)) = (parts.next(), parts.next()) else {
        return context.out.raw(Fault::BadCredentials.line());
    };
    if log_in(context, user, password) {
        context.out.raw(write::STORED);
    } else {
        context.out.raw(Fault::AuthenticationFailure.line());
    }
}

/// Whether clients must authenticate.
pub(super) fn wants_password(state: &State) -> bool {
    !state.acl.default_user().is_open() || state.memcache.logins.are_wanted()
}

/// Logs a client in if the password is correct; returns whether it is.
pub(super) fn log_in(context: &mut RequestContext, user: &[u8], password: &[u8]) -> bool {
    let counts = &context.stats.memcache;
    counts.add(Count::AuthCmds);
    let logins = &context.state.memcache.logins;
    let default = Arc::clone(context.state.acl.default_user());
    let known = if !logins.are_wanted() {
        connection::authenticate(context.state, context.client, b"set", user, password).is_ok()
    } else if logins.know(user, password)
        && users::log_in(context.state, context.client, default, |user| user.rules().enabled)
    {
        true
    } else {
        permission::note_wrong_password(context.state, context.client, b"set", user);
        false
    };
    if !known {
        counts.add(Count::AuthErrors);
    }
    known
}

/// Runs a request that does not concern items.
pub(super) fn run(context: &mut RequestContext, request: &Request) {
    match *request {
        Request::MetaNoop => context.out.raw(write::MN),
        Request::Version => write::version(context.out, MEMCACHED_VERSION),
        Request::Quit => context.client.close(),
        Request::CacheMemlimit { megabytes, noreply } => {
            let line =
                if limit_memory(context, megabytes) { write::OK } else { Fault::MemlimitRefused.line() };
            say(context.out, noreply, line);
        }
        Request::Verbosity { level, noreply } => {
            context.state.memcache.verbosity.store(level.min(MAX_VERBOSITY), Ordering::Relaxed);
            say(context.out, noreply, write::OK);
        }
        Request::Tuning { noreply } => say(context.out, noreply, write::OK),
        Request::Crawler(order) => crawler(context, order),
        Request::Shutdown { valid } => shutdown(context, valid),
        Request::MoveTime { .. } if !debug::is_allowed(context.state, context.client) => {
            context.out.raw(Fault::Unknown.line());
        }
        Request::MoveTime { seconds } => {
            state::move_time(seconds);
            context.clock.sync();
            context.out.raw(write::OK);
        }
        Request::Watch(topics) => watch(context, topics),
        Request::RefreshCerts { noreply } => {
            let line = refresh_certs(context.state);
            say(context.out, noreply, line);
        }
        Request::Invalid(fault) => context.out.raw(fault.line()),
        _ => {}
    }
}

/// `lru_crawler enable|disable|crawl`. The background removal of expired items, which is the task of
/// memcached's crawler, is part of the housekeeping here.
fn crawler(context: &mut RequestContext, order: Crawler) {
    let works = &context.state.active_expire;
    match order {
        Crawler::Enable => works.store(true, Ordering::Relaxed),
        Crawler::Disable => works.store(false, Ordering::Relaxed),
        Crawler::Crawl if !works.load(Ordering::Relaxed) => {
            return context.out.raw(Fault::CrawlerDisabled.line());
        }
        // The housekeeping runs continuously.
        Crawler::Crawl => {}
    }
    context.out.raw(write::OK);
}

/// `watch [topic ...]`. Afterwards, the connection only receives events and sends no more requests.
fn watch(context: &mut RequestContext, topics: Tokens) {
    if !context.out.is_empty() {
        return context.out.raw(Fault::PipelinedWatch.line());
    }
    let Some(topics) = Topics::parse(topics) else { return context.out.raw(Fault::Unknown.line()) };
    context.state.memcache.watchers.add(&context.client.shared, topics);
    context.out.raw(write::OK);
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
fn shutdown(context: &mut RequestContext, valid: bool) {
    if !context.state.config.flag(id::MEMCACHED_SHUTDOWN) {
        return context.out.raw(Fault::ShutdownRefused.line());
    }
    if !valid {
        return context.out.raw(Fault::ShutdownMode.line());
    }
    tracing::info!("shutdown: stopping");
    context.client.close();
    context.state.leave();
}

/// Whether `flush_all` is disabled.
pub(super) fn keeps_items(state: &State) -> bool {
    !state.config.flag(id::MEMCACHED_FLUSH_ALL) || state.do_others_refuse_flush()
}

/// The Unix time in ms at which a `flush_all` with this delay in seconds takes effect; `None` if immediately.
pub(super) fn flush_ms(delay: i64, now_ms: i64) -> Option<i64> {
    // In memcached too, a delayed flush takes effect one second early.
    expiry_ms(delay, now_ms).map(|at_ms| at_ms - 1000).filter(|at_ms| *at_ms > now_ms)
}

/// `flush_all [delay]`, in the partitions that this node serves. A transaction runs only one without a delay.
pub(super) fn flush_all<'s>(context: &mut RequestContext<'s, '_>, lent: Lent<'_, 's>, delay: i64) -> Flow {
    let at_ms = flush_ms(delay, context.clock.unix_ms).filter(|_| lent.is_none());
    if let Some(keys) = lent {
        flush(keys);
    } else if at_ms.is_none()
        && let Some(flow) = lock_and_flush(context)
    {
        return flow;
    }
    context.stats.memcache.add(Count::CmdFlush);
    context.state.schedule_flush(context.client.db, at_ms);
    Flow::Next
}

/// Flushes under the locks of all partitions. Returns how the request goes on if it has not begun.
fn lock_and_flush(context: &mut RequestContext) -> Option<Flow> {
    let (state, cover) = (context.state, context.client.peer().and_then(|peer| peer.cover));
    let Some(held) = state.keyspace.try_enter_every() else { return Some(Flow::Contended) };
    if cover.is_some() {
        if is_misrouted(state, context.client) {
            context.client.refuse();
            return Some(Flow::Next);
        }
        if let Some(wait) = await_transactions(context, Mode::Write, &held) {
            return Some(wait);
        }
    }
    let mut keys =
        Keys::new(state, context.stats, held, Routed::new(), context.client.db, context.clock.unix_ms);
    cover.inspect(|cover| keys.cover(*cover, context.client.known()));
    flush(&mut keys);
    if keys.is_uncovered() {
        context.client.refuse();
    }
    settle::unlock(context, &mut keys);
    None
}

/// Removes all items of the database of `keys`.
pub(super) fn flush(keys: &mut Keys) {
    let (db, now_ms, tombstones) = (keys.db, keys.now_ms, &keys.state().memcache.tombstones);
    keys.each_partition(|_, partition| {
        for entry in partition.dbs[db].iter().take(MAX_TOMBSTONES / PARTITIONS) {
            tombstones.add(db, entry.key(), Count::GetFlushed, now_ms);
        }
    });
    keys.flush_with_upstream(db..db + 1, true);
}

/// `cache_memlimit <megabytes>`
fn limit_memory(context: &mut RequestContext, megabytes: u32) -> bool {
    let bytes = (u64::from(megabytes) << 20).to_string();
    let caller = Caller { local: context.client.is_local(), loading: false };
    context.state.config.change(&[(&b"maxmemory"[..], bytes.as_bytes())], caller).is_ok()
}
