//! Tells the other nodes where they are to send the clients for this one: see `state/cluster/announced.rs`. Gateways also
//! learn what it forbids its clients: see `state/restrictions.rs`.

use crate::process::until_due;
use crate::state::cluster::announced;
use crate::worker::Worker;
use std::rc::Rc;
use std::time::Duration;

/// How often the directives are compared with what the other nodes know of them.
const INTERVAL: Duration = Duration::from_millis(200);

/// Keeps this node's values among the shared settings, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    let (config, cluster) = (&worker.state.config, &worker.state.cluster);
    loop {
        tokio::time::sleep(until_due(INTERVAL)).await;
        if !cluster.has_lease() {
            continue;
        }
        let (map, me) = (cluster.map(), cluster.me());
        let news = |directive| {
            let own = announced::own(config, directive);
            (announced::told(&map, directive, me) != own.as_deref())
                .then(|| (announced::setting(directive, me), own.map(String::into_bytes)))
        };
        // In one change, so that no client gets a new host with an old port.
        let mut settings: Vec<_> = announced::TOLD.into_iter().filter_map(news).collect();
        settings.extend(worker.state.unannounced_restrictions(&map));
        if !settings.is_empty() {
            cluster.agree_on(settings).await;
        }
    }
}
