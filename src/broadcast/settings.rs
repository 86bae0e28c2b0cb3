//! Applies the settings that all nodes share, and waits until all nodes have applied a change.
//!
//! `command/server/shared_settings.rs` defines the settings. A node applies them on its first worker, beside
//! clients, as loading a library may take a while. A client that changes a setting gets its reply once every
//! serving node has applied it; an unreachable node applies it before it serves again.

use super::{pause, users};
use crate::cluster::link::{Frame, Sender};
use crate::cluster::metadata::{Outcome, Setting};
use crate::command::server::shared_settings;
use crate::config::id;
use crate::engine::client::{Client, Login};
use crate::state::State;
use crate::state::cluster::SettingsProposal;
use crate::state::cluster::gateways::Applied;
use crate::transport::data::{NOT_UNDERSTOOD, is_down, kind, link};
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout, timeout_at};

/// How long to wait for the serving nodes. A node that has died is out of the map long before.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before a retry while a script runs.
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// Applies the settings of each new map, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    let state = &*worker.state;
    let (mut held, mut reversions) = (None, VecDeque::<Box<dyn FnOnce() + Send>>::new());
    let mut was_alone = None;
    let mut is_unfinished = false;
    loop {
        let map = state.cluster.map();
        // A founder may have died before it has shared its settings. It would then give up its libraries, and no other node
        // would get its password or its sharding.
        let is_unshared = map.is_founded()
            && *was_alone.get_or_insert_with(|| map.members.keys().eq([&state.cluster.me()]))
            && !map.settings.contains_key(&Setting::Directive(id::ACK.name().into()));
        if is_unshared && !state.cluster.is_known_to(&map) {
            // A map from its disk may merely lack them.
            state.cluster.newer(map.version).await;
            continue;
        }
        if state.cluster.take_founded() || is_unshared {
            // Share this node's settings before applying the map's, which do not include them yet.
            state.declared.update(|declared| declared.has_founded = true);
            share(state).await;
            continue;
        }
        let may_differ =
            state.cluster.open.close(&map, state.cluster.me()) || !reversions.is_empty() || is_unfinished;
        if map.is_founded() && (may_differ || Some(&map.settings) != held.as_ref()) {
            // The regions come last. A database that has become unsharded must be known as such before the region that has
            // gathered its keys is gone, or they would be spread again.
            is_unfinished =
                !shared_settings::adopt(state, held.as_ref(), &map.settings) || !state.adopt_regions(&map);
            state.check_sessions();
            if !is_unfinished {
                held = Some(map.settings.clone());
            }
        }
        state.cluster.users.note_applied(map.version);
        if is_unfinished {
            // The next attempt takes the latest map, whose users must not wait for a script.
            sleep(RETRY_DELAY).await;
            continue;
        }
        if state.cluster.is_borrowed(&map) {
            state.cluster.note_borrowed_settings(map.version);
        } else if map.is_founded() {
            state.cluster.note_settled(map.version);
        }
        reversions.drain(..).for_each(|done| done());
        tokio::select! {
            () = state.cluster.newer(map.version) => {}
            _ = state.cluster.open.answered.receive() => {}
            asked = state.cluster.reversions.receive() => reversions = asked,
        }
    }
}

/// Gives the settings that the map has their values from it again. If the cluster accepts a change late, that returns with the map.
pub(crate) async fn revert(state: &State) {
    let (done, reverted) = tokio::sync::oneshot::channel();
    state.cluster.reversions.send(Box::new(|| _ = done.send(())));
    let _ = timeout(AGREEMENT_TIMEOUT, reverted).await;
}

/// Proposes this node's settings to the cluster that it founded, until they are accepted.
async fn share(state: &State) {
    loop {
        let Some(own) = shared_settings::own(state) else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        // If a disk is slow, the proposal may fail, or be accepted late. Then others may have changed the
        // settings since, and this node's must not be proposed again.
        let outcome = state.cluster.agree_on(own.clone()).await;
        let mut map = state.cluster.map();
        // The answer may overtake its map. Under an older one, this node would drop its libraries and indexes for a moment.
        while matches!(outcome, Some(Outcome::Set(version)) if map.version < version) {
            state.cluster.newer(map.version).await;
            map = state.cluster.map();
        }
        if outcome.is_some() || own.iter().all(|(setting, _)| map.settings.contains_key(setting)) {
            return;
        }
    }
}

/// Waits until this node knows its cluster's settings, and may send the requests of `client`. Returns false if that has been closed.
pub(crate) async fn known(worker: &Worker, client: &mut Client, until: Instant) -> bool {
    let cluster = &worker.state.cluster;
    if !cluster.is_settled() {
        // If the node is still looking for its cluster, it cannot know the settings either.
        let _ = timeout_at(until.into(), cluster.settled(1)).await;
    }
    client.login != Login::Provisional || Box::pin(users::confirm(&worker.state, client, until)).await
}

/// Waits until the requested changes are agreed on and applied by every node; false if that may never happen.
pub(crate) async fn agreed(worker: &Rc<Worker>, asked: Vec<Arc<SettingsProposal>>) -> bool {
    let mut version = 0;
    // An empty proposal stands for the changes before it.
    let has_users = asked.iter().any(|asked| {
        asked.settings.is_empty()
            || asked.settings.iter().any(|(setting, _)| matches!(setting, Setting::User(_)))
    });
    for asked in asked {
        match poll_fn(|task| asked.poll(task)).await {
            Some(Outcome::Set(set)) => version = version.max(set),
            Some(_) => {}
            None => return false,
        }
    }
    if has_users && !Box::pin(users::applied(worker, version)).await {
        return false;
    }
    applied(worker, version).await;
    true
}

/// Waits until the running nodes have applied the settings of the map's `version`, or have had the time.
pub(crate) async fn applied(worker: &Rc<Worker>, version: u64) {
    let _ = timeout(AGREEMENT_TIMEOUT, await_applied(worker, version)).await;
}

/// Waits until every member that is up has applied the settings of the map's `version`, and so have its gateways.
async fn await_applied(worker: &Rc<Worker>, version: u64) {
    let cluster = &worker.state.cluster;
    let mut replies = Vec::new();
    let map = cluster.map();
    for node in map.members.keys().copied().filter(|node| map.is_up(*node) && *node != cluster.me()) {
        let sender = link(worker, node).await;
        let asked = sender.and_then(|sender| sender.try_request(kind::SETTLED, &version.to_le_bytes()).ok());
        replies.extend(asked.map(|reply| (node, reply)));
    }
    applied_here(&worker.state, version).await;
    for (node, reply) in replies {
        tokio::select! {
            // If the link ends, the node is gone.
            _ = reply => {}
            () = is_down(worker, node) => {}
        }
    }
}

/// Waits until this node and its gateways have applied the settings of the map's `version`.
async fn applied_here(state: &State, version: u64) {
    state.cluster.settled(version).await;
    await_gateways(state, |applied| applied.settings >= version).await;
}

/// Waits until each gateway that has a lease of this member now `is_done`, or that lease has ended. Later leases come with the present map.
pub(super) async fn await_gateways(state: &State, is_done: impl Fn(Applied) -> bool) {
    let (cluster, gateways) = (&state.cluster, &state.cluster.gateways);
    for (node, until_ns) in gateways.leases(cluster.now_ns()) {
        let left = Duration::from_nanos(until_ns.saturating_sub(cluster.now_ns()));
        let _ = timeout(left, gateways.progress.wait_for(|_| is_done(gateways.applied_by(node)))).await;
    }
}

/// Answers a peer once this node has applied the settings of the version it asks for.
pub(crate) fn tell_settled(worker: &Rc<Worker>, sender: &Sender, frame: &Frame) {
    let Some(version) = frame.payload.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)) else {
        return sender.refuse(frame.id, NOT_UNDERSTOOD);
    };
    let subject = frame.payload.get(size_of::<u64>()).copied();
    let (worker, sender, id) = (Rc::clone(worker), sender.clone(), frame.id);
    spawn_local(async move {
        match subject {
            Some(pause::SUBJECT) => {
                return sender.reply(id, &pause::applied_here(&worker.state, version).await);
            }
            Some(users::ONLY_USERS) => users::applied_here(&worker.state, version).await,
            _ => applied_here(&worker.state, version).await,
        }
        sender.reply(id, &[]);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    /// A proposal can fail if the disk is slow. Unless it is repeated, the other nodes never receive the
    /// founder's settings, which include its password.
    #[test]
    fn founder_proposes_its_settings_until_they_are_accepted() {
        let state = State::new(Config::default(), 1, crate::command::server::acl::catalogue());
        let answer = async {
            for outcome in [None, None, Some(Outcome::Set(1))] {
                let asked = state.cluster.settings_proposals.receive().await;
                let (Some(asked), 1) = (asked.front(), asked.len()) else { panic!("it asks once at a time") };
                assert!(!asked.settings.is_empty());
                asked.answer(outcome);
            }
            // The map comes later than the answer.
            tokio::task::yield_now().await;
            let mut map = (*state.cluster.map()).clone();
            map.version = 1;
            state.cluster.publish(Arc::new(map));
            std::future::pending().await
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            tokio::select! {
                biased;
                () = share(&state) => assert_eq!(state.cluster.version(), 1, "it waits for the map"),
                () = answer => {}
                () = sleep(Duration::from_secs(20)) => panic!("it gives up, or asks for ever"),
            }
        });
    }
}
