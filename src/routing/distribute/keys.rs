//! The wait of a blocking request whose keys several nodes serve. A proxy client waits in the keys' queues on each of
//! them, and only reports that something may have changed; the request then runs again.

use crate::cluster::metadata::NodeId;
use crate::engine::table::Row;
use crate::routing::{self, unblocked};
use crate::state::clients::{ClientShared, Mail, Unblock};
use crate::state::transaction::{Answer, Ask, TransactionId};
use crate::transaction::{Net, participant};
use crate::worker::Worker;
use crate::worker::proxy::wait;
use crate::worker::tasks::spawn_local;
use shoal_protocol::resp::{Args, Output};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How long a blocked request waits before it checks its keys again, even without a notification.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A request that has found nothing, and still holds its keys.
pub(super) struct Wait {
    pub id: TransactionId,
    /// The partitions, by node.
    pub reserved: Vec<(NodeId, Vec<u8>)>,
    pub db: usize,
    /// When the request times out.
    pub ends: Option<Instant>,
}

/// Ends the waits of the proxy clients with this token when it is dropped, as the client may disconnect.
struct Token<'w>(&'w Worker, u64);

impl Drop for Token<'_> {
    fn drop(&mut self) {
        cancel(self.0, self.1);
        routing::cancel(self.0, &[self.1]);
    }
}

impl Wait {
    /// Releases everything and waits until one of the keys may have changed, or for [`RECHECK_INTERVAL`]. CLIENT UNBLOCK
    /// ends the wait early.
    pub(super) async fn for_keys(
        self,
        net: &Net,
        client: &ClientShared,
        row: &Row,
        args: Args<'_>,
    ) -> Option<Unblock> {
        let (worker, Wait { id, reserved, db, ends }) = (net.worker(), self);
        let (token, changed) = (Token(worker, fastrand::u64(1..)), Rc::new(Notify::new()));
        let mut all = Vec::new();
        for spec in row.command.keys {
            spec.visit(args, &mut |at| all.push(&args[at]));
        }
        for (node, partitions) in reserved {
            let is_there = |key: &&&[u8]| partitions.contains(&worker.state.keyspace.partition_of(db, key));
            let keys = all.iter().filter(is_there).map(|key| key.to_vec()).collect();
            let ask = Ask::Await { id, partitions, db, keys, token: token.1 };
            let (net, changed) = (Rc::clone(net), Rc::clone(&changed));
            spawn_local(async move {
                if node == id.node {
                    wait_here(&net, ask).await
                } else {
                    net.send(node, ask).await
                };
                changed.notify_one();
            });
        }
        let again = Instant::now() + RECHECK_INTERVAL;
        tokio::select! {
            _ = tokio::time::timeout_at(ends.map_or(again, |ends| ends.min(again)).into(), changed.notified()) => None,
            how = unblocked(client) => Some(how),
        }
    }
}

/// Answers an [`Ask::Await`].
pub(crate) async fn wait_here(net: &Net, ask: Ask) -> Answer {
    let Ask::Await { id, partitions, db, keys, token } = ask else { return Answer::Refused };
    let Some(mut proxy) = participant::begin_waiting(net, id, &partitions, db, &keys).await else {
        return Answer::Done;
    };
    let worker = net.worker();
    worker.proxies.borrow_mut().insert(token, Arc::clone(&proxy.shared));
    let _ = wait(worker, &mut proxy, &mut Output::default()).await;
    worker.proxies.borrow_mut().remove(&token);
    Answer::Done
}

/// Ends the wait of the proxy client with this token.
pub(crate) fn cancel(worker: &Worker, token: u64) {
    if let Some(proxy) = worker.proxies.borrow_mut().remove(&token) {
        proxy.send(Mail::Close);
    }
}
