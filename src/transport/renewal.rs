//! Brings open links up to date after a change of `cluster-secret` or `tls-cluster`.
//!
//! The node that has opened a link gives it a new connection as soon as the peer accepts one on better terms, which no request
//! notices. Either node ends a link whose terms it has not accepted for some time.

use super::{CONNECT_TIMEOUT, relay, time_for_attempts};
use crate::cluster::gateways::is_gateway;
use crate::cluster::link::Route;
use crate::cluster::metadata::NodeId;
use crate::ordered::{VecMap, VecSet};
use crate::process::until_due;
use crate::state::State;
use crate::state::cluster::protection::{OpenLink, is_marked, mark, stale_marks};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(1);
/// For how many intervals a link outlasts its terms. An operator's command does not reach all nodes at once.
const GRACE_INTERVALS: u32 = 10;

/// Looks after the links of this node, for ever.
pub(crate) async fn run(state: Arc<State>) {
    tokio::join!(renew_outdated(&state), end_refused(&state), keep_mark(&state));
}

async fn renew_outdated(state: &State) {
    loop {
        // These have lasted for an interval by then, so their peers know their names.
        let links = state.cluster.protection.links();
        sleep(until_due(INTERVAL)).await;
        let wanted = state.wanted_terms();
        let mut in_vain = VecSet::new();
        for link in links.into_iter().filter(|link| link.is_ours && !link.steering.has_ended()) {
            let present = (link.node(), link.steering.terms());
            // For a stalled link, `relay::steer` is looking for a new connection.
            if present.1 != wanted
                && link.steering.route() != Route::Stalled
                && !in_vain.contains(&present)
                && renew(state, link).await.is_none()
            {
                in_vain.insert(present);
            }
        }
    }
}

/// Gives `link` a connection on other terms; `None` if its peer takes no better ones.
async fn renew(state: &State, mut link: OpenLink) -> Option<Route> {
    let (me, node) = (super::identity(state)?, link.node());
    let renewing = async {
        let route = link.steering.route();
        let connection = match route {
            Route::Direct => relay::connect_directly(state, node, &me).await?,
            _ => relay::connect_anew(state, node, &me, false).await?,
        };
        let is_better = connection.terms() != link.steering.terms() && link.steering.route() == route;
        link.steering.offer(is_better.then_some(connection)?).await
    };
    timeout(time_for_attempts(state, &me, Some(node), CONNECT_TIMEOUT), renewing).await.ok()?
}

async fn end_refused(state: &State) {
    let mut ages: VecMap<(NodeId, u64), u32> = VecMap::new();
    loop {
        sleep(until_due(INTERVAL)).await;
        let (before, mut ended) = (std::mem::take(&mut ages), VecMap::new());
        for link in state.cluster.protection.links() {
            let Some(why) = state.objection_to(&link) else { continue };
            let name = (link.node(), link.name);
            let age = before.get(&name).map_or(1, |age| age + 1);
            if age < GRACE_INTERVALS {
                ages.insert(name, age);
            } else {
                link.sender.close();
                ended.insert(link.node(), why);
            }
        }
        for (node, why) in ended {
            tracing::warn!("ended the links with node {}: {why}", state.cluster.map().name(node));
        }
    }
}

/// Tells the cluster whether this node needs plain links, and the log whether it has any in spite of `tls-cluster`.
async fn keep_mark(state: &State) {
    let (cluster, mut was_exposed) = (&state.cluster, false);
    loop {
        sleep(until_due(INTERVAL)).await;
        if !cluster.is_on() || cluster.is_gateway() || !cluster.has_lease() {
            continue;
        }
        let (map, me, wants_tls) = (cluster.map(), cluster.me(), cluster.tls().is_some());
        let with_members = cluster.protection.links().into_iter().filter(|link| !is_gateway(link.node()));
        let (encrypted, plain): (Vec<_>, Vec<_>) =
            with_members.partition(|link| link.steering.terms().is_encrypted);
        let has_plain = !plain.is_empty();
        match (std::mem::replace(&mut was_exposed, wants_tls && has_plain), has_plain) {
            (false, true) if wants_tls => tracing::warn!(
                "this node wants TLS (tls-cluster), but some links stay plain until all members want it and trust each other's certificates"
            ),
            (true, false) => tracing::info!("all links of this node are encrypted now"),
            _ => {}
        }
        let mut settings = stale_marks(&map);
        // The mark waits for the proof that TLS works, so wrong certificates cut no node off. It stays for as long as
        // this node uses TLS with any other, so that its `tls-cluster no` does not weaken them.
        let is_over = has_plain && encrypted.is_empty() || cluster.protection.optional_tls.read().is_none();
        if !is_marked(&map, me) && wants_tls && !has_plain {
            settings.push((mark(me), Some(b"yes".to_vec())));
        } else if is_marked(&map, me) && !wants_tls && is_over {
            settings.push((mark(me), None));
        }
        if !settings.is_empty() {
            cluster.agree_on(settings).await;
        }
    }
}
