//! Broadcasts from the thread of warm mode to all nodes. A worker sends them, as that thread has no links to other nodes.

use super::drain::ask_until_settled;
use crate::state::transaction::Ask;
use crate::state::warm::switch::Lag;
use crate::transaction::Net;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// How long a broadcast is retried while some node does not answer.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) struct Notice {
    news: Ask,
    is_spread: oneshot::Sender<bool>,
}

/// The channel to the worker that sends the broadcasts.
pub(super) type Notices = mpsc::UnboundedSender<Notice>;

impl Notice {
    pub(super) async fn spread(self, net: Net) {
        let lag = ask_until_settled(&net, NOTICE_TIMEOUT, || self.news.clone()).await;
        let _ = self.is_spread.send(lag == Lag::None);
    }
}

/// Tells all nodes the `news`, this one too; false if some may have missed it.
pub(super) async fn broadcast(notices: &Notices, news: Ask) -> bool {
    let (is_spread, outcome) = oneshot::channel();
    notices.send(Notice { news, is_spread }).is_ok() && outcome.await == Ok(true)
}
