//! Keeps this node's zone in the map up to date, and logs which zones the cluster cannot lose.

use super::Membership;
use crate::cluster::zones::{self, Risk};
use crate::config::id;
use crate::process::until_due;
use std::rc::Rc;
use std::time::Duration;

/// How often the zones are checked.
const INTERVAL: Duration = Duration::from_secs(1);

impl Membership {
    /// Checks the zones, as long as the node runs.
    pub(super) async fn watch_zones(self: Rc<Self>) {
        let (cluster, mut logged, mut seen) = (&self.state.cluster, Vec::<Risk>::new(), 0);
        loop {
            tokio::time::sleep(until_due(INTERVAL)).await;
            let (map, zone) = (cluster.map(), self.state.config.text(id::AVAILABILITY_ZONE).to_string());
            let is_outdated = map.members.get(&self.id()).is_some_and(|me| me.zone != zone);
            self.me.borrow_mut().zone = zone;
            if !cluster.has_lease() || self.is_leaving.get() {
                continue;
            }
            if is_outdated && let Err(why) = self.tell_any_member(&[]).await {
                tracing::debug!("the cluster has not learned this node's zone: {why}");
            }
            // Risks come and go while the map changes.
            if std::mem::replace(&mut seen, map.version) != map.version {
                continue;
            }
            let risks = zones::risks(&map, &cluster.contact.voters().nodes);
            risks.iter().filter(|risk| !logged.contains(risk)).for_each(|risk| tracing::warn!("{risk}"));
            if risks.is_empty() && !logged.is_empty() {
                tracing::info!("the cluster would survive the loss of any one zone");
            }
            logged = risks;
        }
    }
}
