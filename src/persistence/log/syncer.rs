//! The thread that syncs the log while the writer goes on appending, so that a slow sync keeps no change in memory.

use crate::state::log::Log;
use crossbeam::channel::{Receiver, Sender, bounded};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::thread::{Builder, Scope};

/// The writer's end of that thread, which ends when this is dropped. It runs one sync at a time.
pub(super) struct Syncer {
    files: Sender<Arc<File>>,
    outcomes: Receiver<io::Result<()>>,
}

impl Syncer {
    /// Starts the thread. It calls the writer of `log` after each sync.
    pub(super) fn start<'scope>(scope: &'scope Scope<'scope, '_>, log: &'scope Log) -> io::Result<Syncer> {
        let ((files, asked), (done, outcomes)) = (bounded::<Arc<File>>(1), bounded(1));
        Builder::new().name("sync".into()).spawn_scoped(scope, move || {
            while asked.recv().is_ok_and(|file| done.send(file.sync_data()).is_ok()) {
                log.order(|_| {});
            }
        })?;
        Ok(Syncer { files, outcomes })
    }

    /// Begins to sync `file`. The outcome of the previous sync must have been taken.
    pub(super) fn begin(&self, file: Arc<File>) {
        self.files.send(file).expect("the thread outlives its syncer");
    }

    /// The outcome of the sync that has begun; `None` while it runs, unless the caller `waits`.
    pub(super) fn outcome(&self, waits: bool) -> Option<io::Result<()>> {
        if waits { self.outcomes.recv().ok() } else { self.outcomes.try_recv().ok() }
    }
}
