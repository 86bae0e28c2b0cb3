//! `tls-auto-reload-interval`: takes over certificates that have changed on disk.
//!
//! Files are compared by their contents, as neither times nor inodes show every way of replacing one. Kubernetes, for one,
//! swaps a link to their directory.

use super::{DIRECTIVES, bad, connector, for_links, for_upstreams, is_used, load, summary};
use crate::config::table::Id;
use crate::config::{Config, id};
use crate::error::Error;
use crate::ordered::CollectTree;
use crate::process::until_due;
use crate::server::listeners::Listeners;
use crate::state::{State, unix_ms};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub(crate) const FILES: [Id; 5] = [
    id::TLS_CERT_FILE,
    id::TLS_KEY_FILE,
    id::TLS_CLIENT_CERT_FILE,
    id::TLS_CLIENT_KEY_FILE,
    id::TLS_CA_CERT_FILE,
];

/// Looks for new files as often as the directive says, and logs certificates as they expire, for ever.
pub(crate) async fn run(state: Arc<State>, listeners: Arc<Listeners>) {
    let (mut waited_s, mut logged) = (0, None);
    let mut warned = Vec::new();
    loop {
        let warnings = summary::warnings(&state.certificates.in_use.read(), unix_ms() / 1000);
        for warning in warnings.iter().filter(|warning| !warned.contains(*warning)) {
            tracing::warn!("{warning}");
        }
        warned = warnings;
        tokio::time::sleep(until_due(Duration::from_secs(1))).await;
        waited_s += 1;
        if !(1..=waited_s).contains(&state.config.int(id::TLS_AUTO_RELOAD_INTERVAL)) {
            continue;
        }
        waited_s = 0;
        let (state, listeners) = (Arc::clone(&state), Arc::clone(&listeners));
        let Ok(outcome) = tokio::task::spawn_blocking(move || reload(&state, &listeners)).await else {
            continue;
        };
        let failure = outcome.err().map(|error| error.to_string());
        if let Some(why) = failure.as_ref().filter(|_| failure != logged) {
            tracing::warn!("TLS stays as it was until its files can be used: {why}");
        }
        logged = failure;
    }
}

/// Takes over the files if they have changed.
fn reload(state: &State, listeners: &Listeners) -> Result<(), Error> {
    // Workers take the lock, too, and must not wait for files that have not changed.
    let (config, loaded) = (&state.config, *state.certificates.source.lock());
    if digest(config) == loaded {
        return Ok(());
    }
    let (tls, for_upstreams) = (load(config)?, for_upstreams(config)?);
    if tls.optional_links.is_none()
        && state.cluster.is_on()
        && state.cluster.protection.optional_tls.read().is_some()
    {
        // Members that still have `tls-cluster` need it. This fails, and says why.
        for_links(config)?;
    }
    if config.flag(id::TLS_REPLICATION) {
        connector(config)?;
    }
    for (directive, own) in
        [(id::TLS_CERT_FILE, &tls.in_use.server), (id::TLS_CLIENT_CERT_FILE, &tls.in_use.client)]
    {
        if own.as_ref().is_some_and(|own| !own.validity.contains(&(unix_ms() / 1000))) {
            return Err(bad(directive, "the certificate has expired, or is not valid yet"));
        }
    }
    let mut source = state.certificates.source.lock();
    // Files that have changed meanwhile may have been read half old and half new.
    if digest(config) == tls.source {
        tls.install(state, listeners, &mut source);
        *state.upstreams.tls.write() = for_upstreams;
        state.memcache.certificates_ms.store(unix_ms(), Ordering::Relaxed);
        if is_used(config) {
            tracing::info!("the TLS files have changed, and new connections use them");
        }
    }
    Ok(())
}

/// A digest of all that a TLS setup is made from.
pub(super) fn digest(config: &Config) -> [u8; 32] {
    let listed = config.path(id::TLS_CA_CERT_DIR).and_then(|path| std::fs::read_dir(path).ok());
    let listed: BTreeSet<_> = listed.into_iter().flatten().flatten().map(|entry| entry.path()).collect_tree();
    let paths = FILES.into_iter().filter_map(|directive| config.path(directive)).chain(listed);
    // Why a file cannot be read is told when it is loaded.
    let files = paths.filter(|path| path.is_file()).map(|path| std::fs::read(path).unwrap_or_default());
    let parts = DIRECTIVES.into_iter().map(|directive| config.print(directive).into_bytes()).chain(files);
    parts.fold(Sha256::new(), |all, part| all.chain_update(Sha256::digest(part))).finalize().into()
}
