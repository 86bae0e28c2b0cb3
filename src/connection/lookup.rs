//! Looks up host names for a command while its connection is blocked, so that a slow name server holds up no other client.

use crate::engine::client::job::{Lookup, Resolved};
use crate::transport::names;
use crate::worker::Worker;
use futures_util::future::join_all;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn answer(worker: Rc<Worker>, Lookup { hosts, resume }: Lookup) {
    let resolve = |host: String| async move {
        let found = timeout(LOOKUP_TIMEOUT, names::look_up(&host)).await;
        let ips = found.into_iter().flatten().flatten().map(|ip| ip.to_canonical()).collect();
        (host, ips)
    };
    resume(&worker.state, &Resolved::from_iter(join_all(hosts.into_iter().map(resolve)).await));
}
