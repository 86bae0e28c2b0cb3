//! What a pool finds out in the background, because no request would notice it: a failover while the old primary still
//! answers, a node that is back, a host name that leads elsewhere, and replicas.

use super::pool::{Pool, Server};
use super::{Dialect, Effect, Exchange, Target, readmission, replicas};
use crate::client::role::Role;
use crate::state::unix_ms;
use crate::worker::tasks::spawn_local;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How often a Sentinel and its primary are asked. All else is done once in a round of so many ticks.
const TICK: Duration = Duration::from_millis(200);
const ROUND_TICKS: usize = 5;
/// The least time between two lookups of a host name, by any worker.
const LOOKUP_INTERVAL_MS: i64 = 1500;

/// Looks after a `pool` until it is dropped.
pub(super) async fn run(pool: Weak<Pool>) {
    for tick in (0..ROUND_TICKS).cycle() {
        let Some(pool) = pool.upgrade() else { return };
        let starts_round = tick == 0;
        if let Some(slots) = pool.slots.as_ref().filter(|_| needs_map(&pool, starts_round)) {
            slots.refresh(&pool);
        }
        if pool.settings().primary_name.is_some()
            && let [primary] = pool.primaries()[..]
        {
            spawn_local(check_role(Rc::clone(&pool), primary));
        }
        if pool.settings().ejects {
            pool.eject();
            readmission::begin(&pool);
        }
        if starts_round {
            visit_primaries(&pool);
            if let Some(slots) = &pool.slots {
                slots.look_for_returns(&pool);
            }
        }
        drop(pool);
        tokio::time::sleep(TICK).await;
    }
}

/// The map of a large cluster is costly, so it is asked for only where no redirection would correct it.
fn needs_map(pool: &Pool, starts_round: bool) -> bool {
    !pool.is_cluster()
        || starts_round
            && (pool.settings().reads_replicas
                || pool.rearranged.receiver_count() > 0
                || pool.has_published.get())
        || pool.primaries().into_iter().any(|node| pool.server(node).dialer.stats.is_failing.load(Relaxed))
}

/// Replaces the connections to the Sentinels' `primary` if it has become a replica. A Sentinel closes them when it demotes
/// a server, but an operator's REPLICAOF or FAILOVER does not.
async fn check_role(pool: Rc<Pool>, primary: usize) {
    let dialer = Rc::clone(&pool.server(primary).dialer);
    let Some(check) = &dialer.role_check else { return };
    if pool.server(primary).is_asked_for_role.replace(true) {
        return;
    }
    let mut exchange = Exchange::new(Rc::clone(&pool), Dialect::Resp2);
    let number = exchange.command(&Target::Server(primary), Effect::Reads, check.request());
    exchange.finish().await;
    let server = pool.server(primary);
    let is_demoted = check.take_demotion();
    match exchange.decoded(number).map(|reply| Role::of(&reply)) {
        Ok(Some(Role::Primary)) => {}
        Ok(None) => check.note_refusal(),
        // A primary that is only busy keeps its connections.
        Err(_) if !is_demoted => {}
        // A new connection to a replica fails, while those of other dialects may still be open.
        Ok(Some(Role::Replica)) | Err(_) => {
            dialer.stats.note_demoted();
            server.replicas.take();
        }
    }
    server.is_asked_for_role.set(false);
}

fn visit_primaries(pool: &Rc<Pool>) {
    for primary in pool.primaries() {
        let server = pool.server(primary);
        if !server.address.is_socket() && server.address.host.parse::<IpAddr>().is_err() {
            follow_name(pool, &server);
        }
        if pool.settings().reads_replicas {
            spawn_local(replicas::survey(Rc::clone(pool), primary));
        }
    }
}

fn follow_name(pool: &Pool, server: &Server) {
    let stats = &server.dialer.stats;
    // Blocked clients and subscribers would wait at the old address for ever.
    if server.moves.replace(stats.moves.load(Relaxed)) != server.moves.get() {
        server.pipelines.iter().for_each(|pipeline| pipeline.close_privates("its name has another address"));
        pool.rearranged.send_replace(());
    }
    // One worker at a time looks it up.
    let claim = |due_ms| (due_ms <= unix_ms()).then_some(i64::MAX);
    if stats.next_lookup_ms.try_update(Relaxed, Relaxed, claim).is_ok() {
        let (stats, host) = (Arc::clone(stats), server.address.host.clone());
        spawn_local(async move {
            if let Ok(found) = crate::transport::names::look_up(&host).await {
                stats.note_addresses(found);
            }
            stats.next_lookup_ms.store(unix_ms() + LOOKUP_INTERVAL_MS, Relaxed);
        });
    }
}
