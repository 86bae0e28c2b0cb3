//! Borrows the map from the other members while this one loads its files (`state/cluster/borrowed.rs`).
//!
//! It asks over data links, which commit the others to nothing: to them, this node stays down until it has all its data.

use super::{Failure, Setup, decode, encode};
use crate::broadcast::map::{Lent, Wanted};
use crate::cluster::consensus;
use crate::cluster::lease;
use crate::cluster::link::Sender;
use crate::cluster::metadata::Member;
use crate::state::State;
use crate::state::cluster::borrowed;
use crate::state::replication::{Replication, Role};
use crate::transport::LOOKUP_TIMEOUT;
use crate::transport::data::{connect_to, kind};
use crate::worker::tasks::{erased, spawn_local};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How often each member is asked, and how soon after a failure.
const INTERVAL: Duration = Duration::from_millis(25);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Has clients wait for the map if the node is a member with files to load. This precedes the first client.
pub(crate) fn prepare(state: &State, setup: &Setup) {
    if let Some(owner) = setup.owner.filter(|_| state.snapshots.is_loading()) {
        // A partition without a role counts as served here, and the others would be told of its keys.
        state
            .keyspace
            .each(|_, partition| partition.replication = Some(Box::new(Replication::new(Role::None, 0))));
        state.cluster.identify(super::identity(setup.node, setup.incarnation, (owner.cluster, owner.key)));
        state.cluster.borrowed.begin(state.cluster.now_ns());
    }
}

/// Borrows the map while `load` runs. That must end the loading, or stop the node.
pub(crate) fn during(state: &Arc<State>, setup: &Setup, load: impl FnOnce()) {
    if setup.owner.is_none() || !state.snapshots.is_loading() {
        return load();
    }
    let warn = |why: &dyn std::fmt::Display| tracing::warn!("no requests are forwarded while loading: {why}");
    std::thread::scope(|scope| {
        let borrow = || run(state, setup).unwrap_or_else(|why| warn(&why));
        if let Err(why) = std::thread::Builder::new().name("borrow".into()).spawn_scoped(scope, borrow) {
            warn(&why);
        }
        load();
    });
}

fn run(state: &Arc<State>, setup: &Setup) -> Result<(), Failure> {
    let mut members = consensus::stored_members(&setup.dir)?;
    members.retain(|member| member.id != setup.node);
    if members.is_empty() {
        state.cluster.borrowed.note_all_asked();
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let local = tokio::task::LocalSet::new();
    local.block_on(
        &runtime,
        erased(async {
            let untried = Rc::new(Cell::new(members.len()));
            for member in members {
                spawn_local(borrow_from(Arc::clone(state), member, Rc::clone(&untried)));
            }
            tokio::select! {
                () = state.snapshots.loaded() => {}
                () = state.stopped() => {}
            }
        }),
    );
    drop(local);
    runtime.shutdown_timeout(LOOKUP_TIMEOUT);
    Ok(())
}

/// Asks `member` for ever. `untried` counts the members that have yet to fail for the first time.
async fn borrow_from(state: Arc<State>, member: Member, untried: Rc<Cell<usize>>) {
    let mut has_failed = false;
    loop {
        if let Ok(link) = connect_to(&state, &member.cluster_address(), member.id, None).await {
            let sender = link.sender();
            tokio::select! {
                _ = link.run(|_, _| {}) => {}
                Err(why) = keep_asking(&state, &sender) => tracing::debug!("node {} lends no map: {why}", member.name()),
            }
        }
        if !std::mem::replace(&mut has_failed, true) {
            untried.set(untried.get() - 1);
            if untried.get() == 0 {
                state.cluster.borrowed.note_all_asked();
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Ends only with a failure.
async fn keep_asking(state: &State, sender: &Sender) -> Result<(), Failure> {
    let cluster = &state.cluster;
    loop {
        let wanted = Wanted { known: cluster.version(), running: cluster.coordinated.running() };
        let asked_ns = cluster.now_ns();
        let Lent { served, map, time_ns } = decode(&sender.request(kind::MAP, &encode(&wanted)?).await?)?;
        if let Some(time_ns) = time_ns {
            state.borrow_time(time_ns, asked_ns);
        }
        if let Some(map) =
            map.filter(|map| map.version > cluster.version() && cluster.borrowed.take_settings())
        {
            if cluster.version() == 0 {
                tracing::info!("requests are forwarded to the other members while this node loads its files");
            }
            cluster.note_lease_time(lease::bound_ms(&map));
            cluster.publish(Arc::new(borrowed::without(map, cluster.me())));
        }
        // Rights and the places of keys depend on the settings.
        let served = served.filter(|(version, _)| *version == cluster.version());
        if let Some((version, _)) = served {
            cluster.settled(version).await;
        }
        let lease_ns = cluster.lease_time().as_nanos() as u64;
        cluster.borrowed.note_told(served.map(|(_, served)| served), lease_ns, cluster.now_ns());
        sleep(INTERVAL).await;
    }
}
