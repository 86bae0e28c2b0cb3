//! Tells the other nodes to which ports of this one they are to send clients: see `command/cluster/ports.rs`.

use crate::command::cluster::ports;
use crate::process::until_due;
use crate::worker::Worker;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

/// How often the directives are compared with what the other nodes know of them.
const INTERVAL: Duration = Duration::from_millis(200);

/// Keeps this node's values among the shared settings, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    let (config, cluster) = (&worker.state.config, &worker.state.cluster);
    loop {
        tokio::time::sleep(until_due(INTERVAL)).await;
        for directive in ports::TOLD {
            let own = u16::try_from(config.int(directive)).ok().filter(|value| *value != 0);
            if cluster.has_lease() && ports::told(&cluster.map(), directive, cluster.me()) != own {
                let value = own.map(|value| value.to_string().into_bytes());
                let asked = cluster.propose_settings(vec![(ports::setting(directive, cluster.me()), value)]);
                poll_fn(|task| asked.poll(task)).await;
            }
        }
    }
}
