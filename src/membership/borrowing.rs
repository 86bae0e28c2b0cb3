//! Borrows the map from the other members while this one loads its files (`state/cluster/borrowed.rs`).
//!
//! It asks over data links, which commit the others to nothing: to them, this node stays down until it has all its data.

use super::{Failure, Setup, decode, encode};
use crate::broadcast::map::{Lent, Wanted};
use crate::cluster::lease;
use crate::cluster::link::Sender;
use crate::cluster::metadata::{Member, NodeId};
use crate::state::State;
use crate::state::cluster::borrowed;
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
        state.give_up_partitions();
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
    let members = Vec::from_iter(setup.members.iter().filter(|member| member.id != setup.node).cloned());
    if members.is_empty() {
        state.cluster.borrowed.note_all_asked();
        state.snapshots.waiting.wake();
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let local = tokio::task::LocalSet::new();
    local.block_on(
        &runtime,
        erased(async {
            let untried = Rc::new(Cell::new(members.len()));
            let mut asked = vec![setup.node];
            for member in members {
                asked.push(member.id);
                spawn_local(borrow_from(Arc::clone(state), member, Some(Rc::clone(&untried))));
            }
            spawn_local(borrow_from_new_members(Arc::clone(state), asked));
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

/// Also asks the members that only borrowed maps name, for ever. One that is not asked drops this node's locks.
async fn borrow_from_new_members(state: Arc<State>, mut asked: Vec<NodeId>) {
    loop {
        sleep(INTERVAL).await;
        let map = state.cluster.map();
        for member in map.members.values() {
            if !asked.contains(&member.id) {
                asked.push(member.id);
                spawn_local(borrow_from(Arc::clone(&state), member.clone(), None));
            }
        }
    }
}

/// Asks `member` for ever. `untried` counts the stored members that have yet to fail for the first time, if it is one of them.
async fn borrow_from(state: Arc<State>, member: Member, mut untried: Option<Rc<Cell<usize>>>) {
    loop {
        // It may have moved while this node was down.
        let address = state.cluster.map().members.get(&member.id).unwrap_or(&member).cluster_address();
        if let Ok(link) = connect_to(&state, &address, member.id, None).await {
            let sender = link.sender();
            tokio::select! {
                _ = link.run(|_, _| {}) => {}
                Err(why) = keep_asking(&state, &sender) => tracing::debug!("node {} lends no map: {why}", member.name()),
            }
        }
        if let Some(untried) = untried.take() {
            untried.set(untried.get() - 1);
            if untried.get() == 0 {
                state.cluster.borrowed.note_all_asked();
                state.snapshots.waiting.wake();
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
        let Lent { served, map, time_ns, watchers } =
            decode(&sender.request(kind::MAP, &encode(&wanted)?).await?)?;
        state.monitors.expect(&watchers.0);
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
            state.pause.adopt(&map.settings);
            cluster.publish(Arc::new(borrowed::without(map, cluster.me())));
        }
        // Rights and the places of keys depend on the settings.
        let served = served.filter(|(version, _)| *version == cluster.version());
        if let Some((version, _)) = served {
            cluster.settled(version).await;
        }
        let lease_ns = cluster.lease_time().as_nanos() as u64;
        cluster.borrowed.note_told(served.map(|(_, served)| served), lease_ns, cluster.now_ns());
        state.snapshots.waiting.wake();
        cluster.users.wake();
        sleep(INTERVAL).await;
    }
}
