//! Lends the map to a member that is loading its files (`state/cluster/borrowed.rs`).

use crate::cluster::link::{Frame, Sender};
use crate::cluster::metadata::Metadata;
use crate::cluster::numbered::Numbered;
use crate::command::cluster::health::Health;
use crate::state::State;
use crate::state::clients::monitors::Watchers;
use crate::state::keyspace::partition::PartitionSet;
use crate::transport::data::NOT_UNDERSTOOD;
use serde::{Deserialize, Serialize};

/// What a borrower says in [`kind::MAP`](crate::transport::data::kind::MAP).
#[derive(Serialize, Deserialize)]
pub(crate) struct Wanted {
    /// The version of the map that it has.
    pub(crate) known: u64,
    /// The numbers of the distributed transactions that it coordinates.
    pub(crate) running: Vec<u64>,
}

/// The answer to [`Wanted`].
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Lent {
    /// The version of the lender's map, and the partitions that are served under it. Without a lease, it cannot tell.
    pub(crate) served: Option<(u64, PartitionSet)>,
    /// That map, if it is newer than the borrower's.
    pub(crate) map: Option<Metadata>,
    /// The cluster's time as Unix time in ns: the borrower's clock may be wrong.
    pub(crate) time_ns: Option<i64>,
    pub(crate) watchers: Numbered<Watchers>,
}

/// Answers a borrower.
pub(crate) fn lend(state: &State, sender: &Sender, frame: &Frame) {
    let (cluster, borrower) = (&state.cluster, sender.peer().node);
    let Ok(Wanted { known, running }) = postcard::from_bytes(&frame.payload) else {
        return sender.refuse(frame.id, NOT_UNDERSTOOD);
    };
    let health = Health::of(cluster);
    let map = &health.map;
    if cluster.is_learning() || !map.members.contains_key(&borrower) {
        return sender.refuse(frame.id, "this node is starting, or knows no such member");
    }
    cluster.borrowed.note_borrower(borrower, running, cluster.now_ns());
    let time_ns = cluster.clocks.base_ns().map(|base_ns| base_ns.saturating_add_unsigned(cluster.now_ns()));
    let mut lent = Lent { time_ns, watchers: Numbered(state.monitors.watchers()), ..Lent::default() };
    if cluster.has_lease() {
        let served =
            map.numbered().filter(|(_, one)| health.server(one).is_some_and(|node| node != borrower));
        lent.served = Some((map.version, served.map(|(number, _)| number).collect()));
        lent.map = (map.version > known).then(|| Metadata::clone(map));
    }
    match postcard::to_vec(&lent) {
        Ok(bytes) => sender.reply(frame.id, &bytes),
        Err(error) => sender.refuse(frame.id, &error.to_string()),
    }
}
