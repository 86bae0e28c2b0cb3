//! Tells this node's clients when another node has stopped serving, as Redis Sentinel does: clients that are set up for
//! it then connect elsewhere at once (`command/cluster/sentinel.rs`). Also tells the other nodes where they are to send such clients.

use crate::cluster::metadata::Member;
use crate::command::cluster::sentinel;
use crate::config::id;
use crate::process::until_due;
use crate::state::State;
use crate::worker::Worker;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

const CHANNEL: &[u8] = b"+switch-master";
/// How often `sentinel-port` is compared with what the other nodes know of it.
const PORT_INTERVAL: Duration = Duration::from_millis(200);

/// Announces this node in place of each one that goes, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    let cluster = &worker.state.cluster;
    let mut before = cluster.map();
    loop {
        cluster.newer(before.version).await;
        let map = cluster.map();
        if let Some(me) = map.members.get(&cluster.me()) {
            let gone = before.members.values().filter(|node| before.is_up(node.id) && !map.is_up(node.id));
            gone.for_each(|node| announce(&worker.state, node, me));
        }
        before = map;
    }
}

/// Keeps this node's `sentinel-port` among the shared settings, for ever.
pub(crate) async fn share_port(worker: Rc<Worker>) {
    let (config, cluster) = (&worker.state.config, &worker.state.cluster);
    loop {
        tokio::time::sleep(until_due(PORT_INTERVAL)).await;
        let port = u16::try_from(config.int(id::SENTINEL_PORT)).ok().filter(|port| *port != 0);
        if cluster.has_lease() && sentinel::port_of(&cluster.map(), cluster.me()) != port {
            let value = port.map(|port| port.to_string().into_bytes());
            let asked = cluster.propose_settings(vec![(sentinel::port_setting(cluster.me()), value)]);
            poll_fn(|task| asked.poll(task)).await;
        }
    }
}

/// Only this node's clients hear it: those of other nodes are told to use theirs.
fn announce(state: &State, gone: &Member, me: &Member) {
    for name in sentinel::names(state) {
        let text = format!("{name} {} {} {} {}", gone.host, gone.port, me.host, me.port);
        state.pubsub.announce(CHANNEL, text.as_bytes());
    }
}
