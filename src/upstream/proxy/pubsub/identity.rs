//! Which server a subscriber's connection has reached. The address does not tell: several may lead to the same messages, and one
//! may lead to another server than before.

use crate::client::{Client, ClientError, Info};
use crate::ordered::CollectTree;
use crate::text::error_code::ErrorCode;
use crate::upstream::discovery::text;
use shoal_protocol::resp::Reply;
use std::collections::BTreeSet;

/// What a server says about itself. What it refuses to tell is empty.
#[derive(Default)]
pub(super) struct Identity {
    process: Option<String>,
    /// The ids of the nodes of its cluster.
    nodes: BTreeSet<String>,
    /// Whether it cannot name its cluster just now.
    pub is_provisional: bool,
    pub is_replica: bool,
}

impl Identity {
    /// Asks the server, which is only possible before the first subscription. The cluster matters only for one that `is_pooled`.
    pub(super) async fn ask(client: &mut Client, is_pooled: bool) -> Result<Identity, ClientError> {
        client.queue(["INFO", "server"]);
        client.queue(["INFO", "replication"]);
        if is_pooled {
            client.queue(["CLUSTER", "NODES"]);
        }
        let replies = client.replies().await?;
        let info = Info(replies[..2].iter().filter_map(text).collect());
        let is_provisional = matches!(replies.get(2), Some(Reply::Error(why)) if matches!(ErrorCode::of(why), ErrorCode::Busy | ErrorCode::Loading));
        let lines = replies.get(2).and_then(text).unwrap_or_default().lines();
        Ok(Identity {
            process: info.field("run_id").map(String::from),
            nodes: lines.filter_map(|line| Some(line.split_once(' ')?.0.into())).collect_tree(),
            is_provisional,
            is_replica: info.field("role") == Some("slave"),
        })
    }

    pub(super) fn is_same_process(&self, other: &Identity) -> bool {
        self.process.is_some() && self.process == other.process
    }

    /// Whether a subscriber at both would get each message twice.
    pub(super) fn shares_messages(&self, other: &Identity) -> bool {
        self.is_same_process(other) || !self.nodes.is_disjoint(&other.nodes)
    }
}
