//! Tells the cluster what this node keeps on disk (`cluster/logged.rs`), and for how long it wants to be waited for.

use super::Reconciler;
use crate::cluster::metadata::{Change, Metadata};
use crate::cluster::{logged, returning};
use crate::state::State;

impl Reconciler {
    /// The change that brings up to date what the map says about this node's disk.
    pub(super) fn report_disk(&self, state: &State, map: &Metadata) -> Option<Change> {
        if !map.serves(self.me) {
            return None;
        }
        let has_log = state.log.is_on() && state.log.is_complete() && !state.log.is_failing();
        let timeout_s = state.keeps_data().then(|| state.absence_timeout_s());
        let mut settings = Vec::new();
        // This node's disk may have been marked as wiped while another node had its former address.
        if returning::disk_timeout_s(map, self.me) != timeout_s || returning::is_wiped(map, self.me) {
            settings.push(returning::disk_setting(self.me, timeout_s));
        }
        if !logged::is_told(map, self.me, has_log) {
            settings.push(logged::setting(self.me, has_log));
            settings.extend(logged::of_former_members(map));
        }
        (!settings.is_empty()).then_some(Change::Set(settings))
    }
}
