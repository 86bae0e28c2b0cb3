//! Which replicas of a server may answer reads.
//!
//! A replica that is loading or cut off answers with wrong data instead of an error. So it is read only while it says that it
//! follows the very history that its primary has.

use super::{Dialect, Effect, Exchange, Pool, Target};
use crate::client::{Address, Info};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

const INFO: &[&[u8]] = &[b"INFO", b"replication"];

/// Any replica that can answer for a `target`.
pub(super) fn choose(pool: &Pool, target: Target) -> Option<usize> {
    let chosen = fastrand::choice(pool.server(pool.resolve(target)).replicas.borrow().iter().copied());
    chosen.filter(|replica| !pool.server(*replica).dialer.stats.is_failing.load(Relaxed))
}

/// Finds the replicas of a `primary`, unless that is being done.
pub(super) async fn survey(pool: Rc<Pool>, primary: usize) {
    if pool.server(primary).is_surveyed.replace(true) {
        return;
    }
    let mut exchange = Exchange::new(Rc::clone(&pool), Dialect::Resp2);
    let number = exchange.command(&Target::Server(primary), Effect::Reads, INFO);
    exchange.finish().await;
    let own = exchange.info(number);
    let addresses = match &pool.slots {
        Some(slots) if pool.is_cluster() => slots.replicas(primary),
        _ => own.fields().filter_map(|(_, value)| listed_address(value)).collect(),
    };
    let listed: Vec<usize> = addresses.iter().filter_map(|address| pool.admit(address)).collect();
    let follows = |info: &Info| {
        info.field("master_link_status") == Some("up")
            && info.field("master_replid") == own.field("master_replid")
    };
    let current = ask(&pool, &listed).await.into_iter().zip(listed).filter(|(info, _)| follows(info));
    let server = pool.server(primary);
    server.replicas.replace(current.map(|(_, replica)| replica).collect());
    server.is_surveyed.set(false);
}

/// What each of the `servers`, which are replicas, says about replication; nothing if it fails.
async fn ask(pool: &Rc<Pool>, servers: &[usize]) -> Vec<Info> {
    let mut exchange = Exchange::new(Rc::clone(pool), Dialect::Resp2);
    for server in servers {
        exchange.ask_replica(*server, INFO);
    }
    exchange.finish().await;
    (0..servers.len()).map(|number| exchange.info(number)).collect()
}

/// The address in `ip=...,port=...,...`.
fn listed_address(value: &str) -> Option<Address> {
    let (host, rest) = value.strip_prefix("ip=")?.split_once(",port=")?;
    Address::new(host, rest.split(',').next()?.parse().ok()?)
}
