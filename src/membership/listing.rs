//! Has the leader list gateways, or take them off the list (`cluster/gateways.rs`).

use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::gateways::{self, Listing, is_gateway};
use crate::cluster::metadata::NodeId;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// How long the leader may take. It grows with the length of leases.
const LISTING_TIMEOUT: Duration = Duration::from_millis(500);

impl Membership {
    /// Passes this node's requests on, for ever. Their senders repeat them for as long as their reasons hold.
    pub(super) async fn propose_listings(self: Rc<Self>) {
        let listings = &self.state.cluster.gateways.listings;
        loop {
            let requests = Vec::from(listings.receive().await);
            if let Err(why) = self.propose_listing(requests).await {
                tracing::debug!("the list of gateways was not changed: {why}");
                // Their reasons may be gone by now.
                listings.drain().await;
            }
        }
    }

    pub(super) async fn propose_listing(&self, requests: Vec<Listing>) -> Result<(), Failure> {
        let asking = async {
            if self.state.cluster.leader() == Some(self.id()) {
                return self.change_list(self.id(), requests).await;
            }
            self.ask_leader(kind::LISTING, &encode(&requests)?).await.map(drop)
        };
        timeout(self.state.cluster.stretched(LISTING_TIMEOUT), asking).await?
    }

    /// Grants the requests of `asker`, if this node leads.
    pub(super) async fn answer_listing(&self, asker: NodeId, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        self.change_list(asker, decode(payload)?).await.map(|()| Vec::new())
    }

    async fn change_list(&self, asker: NodeId, requests: Vec<Listing>) -> Result<(), Failure> {
        if !is_gateway(asker) && !self.map().is_up(asker) {
            return Err("a member that is down cannot tell which gateways are silent".into());
        }
        // Those that wait for the lock share one change, as each new map goes to all gateways.
        self.pending_listings.borrow_mut().extend(requests);
        let mut is_in_doubt = self.changing_list.lock().await;
        let requests = self.pending_listings.take();
        if gateways::change(&self.map(), &requests).is_none() {
            return Ok(());
        }
        let change =
            async |map: std::sync::Arc<_>| Ok(gateways::change(&map, &requests).ok_or("it is made")?);
        self.propose_on_latest(&mut is_in_doubt, change).await.map(drop)
    }
}
