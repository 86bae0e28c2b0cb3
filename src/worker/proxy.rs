//! Proxy clients, which act for clients of other nodes.

use super::mail;
use crate::engine::client::{Client, Ending};
use crate::engine::run::blocking;
use crate::worker::Worker;
use shoal_protocol::resp::{Output, OwnedArgs};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

/// How a blocked request ended.
pub(crate) enum Waited {
    /// The request was answered, or it timed out.
    Answered,
    /// This request must be sent to the node that now serves the keys.
    SentOn(OwnedArgs),
    /// The client no longer waits.
    Cancelled,
    /// The request was answered, but its changes may be lost, as this node is no longer the primary.
    Lost,
}

/// Waits until the blocked request of `client` ends.
pub(crate) async fn wait(worker: &Worker, client: &mut Client, out: &mut Output) -> Waited {
    while let Some(blocked) = &client.request.blocked {
        let due = blocked.due();
        let mail = poll_fn(|task| {
            client.shared.wake_with(task.waker());
            if client.shared.has_mail() { Poll::Ready(()) } else { Poll::Pending }
        });
        let rung = match due {
            Some(due) => tokio::time::timeout_at(due.into(), mail).await.is_ok(),
            None => {
                mail.await;
                true
            }
        };
        if rung {
            mail::open(&worker.state, worker.stats(), client, out);
        } else if !blocking::end_due(&worker.state, worker.stats(), client, out) {
            tokio::task::yield_now().await;
        }
        if client.ending == Ending::Now {
            while !blocking::cancel(&worker.state, client) {
                mail::open(&worker.state, worker.stats(), client, out);
                tokio::task::yield_now().await;
            }
            return Waited::Cancelled;
        }
    }
    if let Some(request) = client.request.again.take() {
        return Waited::SentOn(request);
    }
    let waits = &mut client.conditions.waits;
    // The copies may not answer, and nobody may be able to say that they are down.
    let arriving = tokio::time::timeout(REQUEST_TIMEOUT, poll_fn(|task| waits.poll(task)));
    if arriving.await.unwrap_or(false) { Waited::Answered } else { Waited::Lost }
}

/// How long the requests of a batch are held altogether while no node serves their keys.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
