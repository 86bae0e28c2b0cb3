//! While a source is followed, tells the other nodes how the import is going, and how to log in at the source: any of
//! them may have to take over.

use super::Announcer;
use crate::process::until_due;
use crate::state::State;
use crate::state::import::{Login, Progress};
use crate::transport::data::kind;
use crate::worker::Worker;
use std::rc::Rc;
use std::time::Duration;

/// How often the other nodes are told.
const INTERVAL: Duration = Duration::from_millis(100);

/// Tells the other nodes, as long as this one runs.
pub(crate) async fn run(worker: Rc<Worker>) {
    let (state, mut announcer) = (&worker.state, Announcer::default());
    loop {
        state.import.changes.wait_for(|_| state.import.is_following()).await;
        tokio::time::sleep(until_due(INTERVAL)).await;
        let Some((plan, progress)) = state.import_progress() else { continue };
        let progress = (plan.node == state.cluster.me()).then_some(progress);
        announcer.tell(&worker, kind::IMPORT, &(state.import_login(), progress));
    }
}

/// Takes in what another node has sent.
pub(crate) fn learn(state: &State, payload: &[u8]) {
    let Ok((login, progress)) = postcard::from_bytes::<(Login, Option<Progress>)>(payload) else { return };
    if state.import.is_following() && login.set_ms > state.import_login().set_ms {
        *state.import.heard_login.lock() = login;
    }
    if let Some(progress) = progress {
        state.note_import_progress(progress);
    }
}
