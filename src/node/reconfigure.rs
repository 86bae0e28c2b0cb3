//! Applies configuration changes that affect more than the configuration: listeners, descriptors, the log.

use super::log;
use crate::config::optional::{HAS_TLS, NO_TLS};
use crate::config::table::Id;
use crate::config::{Config, ConfigChange, id, passwords};
use crate::persistence::snapshot_lock;
use crate::server::listeners::{Listeners, Unavailable};
use crate::server::tls;
use crate::state::{State, unix_ms};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Descriptors a node needs besides those of its clients and workers.
const OWN_DESCRIPTORS: u64 = 64;
/// Descriptors a worker needs for its listeners, and for its links to other nodes.
const WORKER_DESCRIPTORS: u64 = 32;

/// Applies changes of directives as long as `state` exists.
pub fn install(state: &State, listeners: &Arc<Listeners>) {
    let listeners = Arc::clone(listeners);
    state.set_reconfigure(Box::new(move |state, change| carry_out(state, change, &listeners)));
}

/// Applies `change`. On failure nothing has changed; the error names the directive and the reason.
fn carry_out(state: &State, change: &ConfigChange, listeners: &Listeners) -> Result<(), (Id, String)> {
    let config = &state.config;
    config.check_gateway(Some(change)).map_err(|(directive, why)| (directive, why.to_string()))?;
    if change.touches(id::MAXCLIENTS)
        && let Err(clients) = reserve_descriptors(config)
    {
        let text = format!(
            "The operating system is not able to handle the specified number of clients, try with {clients}"
        );
        return Err((id::MAXCLIENTS, text));
    }
    let of_snapshot = [id::DIR, id::DBFILENAME, id::SAVE, id::UPSTREAM, id::UPSTREAM_MODE]
        .into_iter()
        .find(|id| change.touches(*id));
    let locked =
        of_snapshot.map(|directive| snapshot_lock::after_change(state).map_err(|why| (directive, why)));
    let locked = locked.transpose()?;
    let of_log = [id::APPENDONLY, id::SAVE].into_iter().find(|id| change.touches(*id));
    // A member that cannot follow its cluster learns from the writer that its disk fails, and hands its partitions over.
    if let Some(directive) = of_log.filter(|_| state.wants_log() && !change.is_adopted) {
        crate::persistence::log::prepare_directory(config).map_err(|error| {
            tracing::warn!("cannot create the directory of the append-only log: {error}");
            (directive, "Unable to turn on AOF. Check server logs.".to_string())
        })?;
    }
    let moves_log = change.touches(id::DIR)
        && crate::persistence::log::prepare_move(state)
            .map_err(|error| (id::DIR, format!("the append-only log cannot move there: {error}")))?;
    let of_upstreams = [id::UPSTREAM_TLS, id::UPSTREAM, id::CACHE].into_iter().find(|id| change.touches(*id));
    let mut source = of_upstreams.or(tls::touched(change)).map(|_| state.certificates.source.lock());
    let encrypted = match tls::touched(change) {
        Some(directive) => Some(tls::load(config).map_err(|error| {
            tracing::warn!("TLS stays as it was: {error}");
            (directive, "Unable to update TLS configuration. Check server logs.".to_string())
        })?),
        None => None,
    };
    let for_upstreams = of_upstreams.or(tls::touched(change)).map(|directive| {
        tls::for_upstreams(config).or_else(|error| {
            tracing::warn!("cannot set up TLS for the upstream servers: {error}");
            let reason = if HAS_TLS { "Unable to set up TLS. Check server logs." } else { NO_TLS };
            // Requests for the servers then fail, instead of being answered from this node's store.
            change.is_adopted.then_some(None).ok_or((directive, reason.into()))
        })
    });
    let for_upstreams = for_upstreams.transpose()?;
    let moved = [
        (id::PORT, "Unable to listen on this port. Check server logs."),
        (id::TLS_PORT, "Unable to listen on this port. Check server logs."),
        (id::SENTINEL_PORT, "Unable to listen on this port. Check server logs."),
        (id::CLUSTER_CLIENT_PORT, "Unable to listen on this port. Check server logs."),
        (id::STATE_SERVER_PORT, "Unable to listen on this port. Check server logs."),
        (id::ADMIN_PORT, "Unable to listen on this port. Check server logs."),
        (id::BIND, "Failed to bind to specified addresses."),
    ];
    let opened = match moved.into_iter().find(|(directive, _)| change.touches(*directive)) {
        Some((directive, text)) => {
            let is_wanted = |port| change.touches(id::BIND) || change.touches(port);
            Some(listeners.open(config, is_wanted).map_err(|unavailable| {
                let Unavailable { directive: port, address, source } = unavailable;
                tracing::warn!("{port}: cannot listen on {address}: {source}");
                (directive, text.to_string())
            })?)
        }
        None => None,
    };
    let of_caches = [id::CACHE, id::CACHE_PORT_OFFSET, id::BIND, id::PORT, id::TLS_PORT];
    let for_caches = of_caches.into_iter().find(|directive| change.touches(*directive)).map(|directive| {
        let opened = listeners.caches.open(config, !change.is_adopted);
        opened
            .map_err(|failed| (directive, format!("cannot listen on {}: {}", failed.address, failed.source)))
    });
    let for_caches = for_caches.transpose()?;
    if change.touches(id::OOM_SCORE_ADJ) || change.touches(id::OOM_SCORE_ADJ_VALUES) {
        apply_oom_score(config).map_err(|error| {
            tracing::warn!("cannot adjust the OOM score: {error}");
            let text = "Failed to set current oom_score_adj. Check server logs.";
            (id::OOM_SCORE_ADJ, text.to_string())
        })?;
    }
    if change.touches(id::DIR) {
        crate::persistence::origin::note_move(state).map_err(|why| (id::DIR, why))?;
    }
    // Nothing fails from here on. TLS is set up before the ports that need it open.
    if let (Some(tls), Some(source)) = (encrypted, &mut source) {
        tls.install(state, listeners, source);
        state.memcache.certificates_ms.store(unix_ms(), Ordering::Relaxed);
    }
    if moves_log {
        // The next start looks for it in the new directory.
        state.log.start_over();
    }
    if let Some(locked) = locked {
        snapshot_lock::adopt(state, locked);
    }
    if let Some(connector) = for_upstreams {
        *state.upstreams.tls.write() = connector;
        tls::note_outgoing(state);
    }
    if change.touches(id::ADMIN_PORT) {
        // If there are no more, it shares those of the clients.
        let _ = reserve_descriptors(config);
    }
    if let Some(opened) = opened {
        listeners.move_to(opened);
    }
    if let Some(opened) = for_caches {
        listeners.caches.move_to(config, opened, change.touches(id::BIND));
    }
    if change.touches(id::CACHE) || passwords::LOGINS.into_iter().any(|id| change.touches(id)) {
        warn_of_passwords(state);
    }
    if change.touches(id::TLS_AUTH_CLIENTS_USER) {
        warn_of_open_default_user(state);
    }
    if [id::PROC_TITLE_TEMPLATE, id::BIND, id::PORT, id::TLS_PORT].into_iter().any(|id| change.touches(id)) {
        crate::process::title::show(config);
    }
    if change.touches(id::LOGLEVEL) {
        log::set_level(config);
    }
    if change.touches(id::LOG_FORMAT) || change.touches(id::LOG_TIMESTAMP_FORMAT) {
        log::set_format(config);
    }
    if change.touches(id::MAXMEMORY) {
        warn_of_little_memory(state);
    }
    Ok(())
}

/// Logs that `maxmemory` is used up already, as when its unit was forgotten, or that the process may not have so much.
pub(crate) fn warn_of_little_memory(state: &State) {
    if let Some(warning) = state.config.maxmemory_warning() {
        tracing::warn!("{warning}");
    }
    let (limit, used) = (state.config.size(id::MAXMEMORY), state.used_memory());
    if limit != 0 && limit < used {
        tracing::warn!(
            "maxmemory is {limit} bytes, and {used} are in use: keys are evicted if maxmemory-policy allows it, and writes refused"
        );
    }
}

/// Logs that certificates do not confine their clients, if anybody can be the default user.
pub(super) fn warn_of_open_default_user(state: &State) {
    if state.config.choice(id::TLS_AUTH_CLIENTS_USER) != "off" && state.acl.default_user().is_open() {
        tracing::warn!(
            "tls-auth-clients-user is set, but any client can become the default user: give that a password, or turn it off"
        );
    }
}

/// Logs which passwords of upstream servers are missing, or will be after a restart.
fn warn_of_passwords(state: &State) {
    let (config, is_member) = (&state.config, state.cluster.is_on());
    // A member is about to get them from its cluster.
    if is_member && state.snapshots.is_loading() {
        return;
    }
    for login in passwords::LOGINS {
        if let Some(why) = passwords::why_missing(config.text(login).as_bytes()) {
            let name = login.name();
            tracing::warn!(
                "{name} is missing, as {why}. The servers are not used until CONFIG SET gives it again"
            );
        }
    }
    for cache in config.named_caches().iter() {
        if let Some(advice) = passwords::advice_on(cache) {
            tracing::warn!("{advice}");
        } else if !is_member && config.restores_cache(&cache.name) && passwords::of_cache(cache).is_some() {
            tracing::warn!(
                "the passwords of cache '{}' are not saved with the data: for the next start, put the cache into the \
                 configuration file, as CONFIG REWRITE does",
                cache.name
            );
        }
    }
}

/// Sets the process's OOM score as `config` says.
pub(crate) fn apply_oom_score(config: &Config) -> io::Result<()> {
    let values = config.text(id::OOM_SCORE_ADJ_VALUES);
    let value = values.split(' ').next().and_then(|value| value.parse().ok()).unwrap_or(0);
    crate::process::adjust_oom_score(config.choice(id::OOM_SCORE_ADJ), value)
}

/// Reserves descriptors for `maxclients` connections; the error says for how many there are enough.
pub(crate) fn reserve_descriptors(config: &Config) -> Result<(), u64> {
    let admin = if config.int(id::ADMIN_PORT) == 0 { 0 } else { crate::admin::MAX_CONNECTIONS as u64 };
    let own = OWN_DESCRIPTORS + WORKER_DESCRIPTORS * config.workers() as u64 + admin;
    let wanted = config.size(id::MAXCLIENTS) as u64 + own;
    let limit = crate::process::raise_descriptor_limit(wanted);
    if limit >= wanted { Ok(()) } else { Err(limit.saturating_sub(own).max(1)) }
}
