//! What every node must learn of the others: shared settings, subscriptions, numbers of keys, and who has gone.
//! Also what administrators ask of all nodes.
//!
//! Each module is a task on a worker, and acts on the data of the same name in `state/`.

pub(crate) mod announced;
pub(crate) mod awaited;
pub(crate) mod clients;
mod coverage;
pub(crate) mod gateways;
pub(crate) mod gathering;
pub(crate) mod import;
pub(crate) mod key_counts;
pub(crate) mod load;
pub(crate) mod map;
pub(crate) mod monitor;
pub(crate) mod passwords;
pub(crate) mod pause;
pub(crate) mod sentinel;
pub(crate) mod settings;
pub(crate) mod subscriptions;
pub(crate) mod survey;
pub(crate) mod uplink;
pub(crate) mod users;

use crate::cluster::metadata::NodeId;
use crate::ordered::VecMap;
use crate::transport::data::link;
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::rc::Rc;
use tokio::task::JoinHandle;

/// Sends the other running members news of which the next replaces one that is lost.
#[derive(Default)]
struct Announcer {
    sending: VecMap<NodeId, JoinHandle<()>>,
}

impl Announcer {
    fn tell(&mut self, worker: &Rc<Worker>, kind: u8, news: &impl serde::Serialize) {
        let Ok(bytes) = postcard::to_vec(news) else { return };
        let (me, map) = (worker.state.cluster.me(), worker.state.cluster.map());
        self.sending.retain(|_, task| !task.is_finished());
        for node in map.members.keys().copied().filter(|node| *node != me && map.is_up(*node)) {
            let (worker, bytes) = (Rc::clone(worker), bytes.clone());
            // A node that does not answer must not delay the others.
            self.sending.entry(node).or_insert_with(|| {
                spawn_local(async move {
                    if let Some(sender) = link(&worker, node).await {
                        let _ = sender.try_send(kind, &bytes);
                    }
                })
            });
        }
    }
}
