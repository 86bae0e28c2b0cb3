//! Tells the cluster what this node keeps on disk (`cluster/saved.rs`), and for how long it wants to be waited for.

use super::Reconciler;
use crate::cluster::metadata::{Change, Metadata};
use crate::cluster::returning;
use crate::cluster::saved::{self, Copies, Saved};
use crate::config::id;
use crate::state::State;

impl Reconciler {
    /// The change that brings up to date what the map says about this node's disk.
    pub(super) fn report_disk(&self, state: &State, map: &Metadata) -> Option<Change> {
        if !map.serves(self.me) {
            return None;
        }
        let timeout_s = state.keeps_data().then(|| state.config.int(id::CLUSTER_DISK_TIMEOUT) as u64);
        let saved = state.saved();
        let mut settings = Vec::new();
        // This node's disk may have been marked as wiped while another node had its former address.
        if returning::disk_timeout_s(map, self.me) != timeout_s || returning::is_wiped(map, self.me) {
            settings.push(returning::disk_setting(self.me, timeout_s));
        }
        if Saved::of(map, self.me) != saved {
            settings.push(Saved::setting(self.me, saved.as_ref()));
            settings.extend(Saved::of_former_members(map));
        }
        (!settings.is_empty()).then_some(Change::Set(settings))
    }

    /// The change by which this node leaves. It cannot report the snapshot that it saves after leaving, so it announces
    /// that snapshot now. A restart of the cluster then waits for the file.
    pub fn goodbye(&self, state: &State) -> Change {
        let saves = state.snapshots.status().saves_at_exit;
        let files = match state.saved() {
            Some(Saved::Snapshots(copies)) if saves => copies,
            None if saves => Copies::new(),
            _ => return Change::Down(self.me),
        };
        let last = |number| {
            let partition = state.keyspace.enter_unless_scripted(number)?;
            let replication = partition.replication.as_ref()?;
            replication.is_whole.then(|| replication.last_entry().into())
        };
        let announced = Saved::Snapshots(saved::latest([&files, &(0..=u8::MAX).map(last).collect()]));
        Change::Several(vec![
            Change::Down(self.me),
            Change::Set(vec![Saved::setting(self.me, Some(&announced))]),
        ])
    }
}
