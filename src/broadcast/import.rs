//! While a source is followed, tells the other nodes how the import is going, and how to log in at the source: any of
//! them may have to take over.

use crate::state::State;
use crate::state::import::{Login, Progress};
use crate::transport::data::{kind, link};
use crate::worker::Worker;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};

/// How often the other nodes are told.
const INTERVAL: Duration = Duration::from_millis(100);
/// The first version of the protocol between nodes that knows of imports.
pub(crate) const SINCE_VERSION: u16 = 6;

/// Tells the other nodes, as long as this one runs.
pub(crate) async fn run(worker: Rc<Worker>) {
    let (state, mut sending) = (&worker.state, BTreeMap::<_, JoinHandle<()>>::new());
    loop {
        state.import.changes.wait_for(|_| state.import.is_following()).await;
        tokio::time::sleep(INTERVAL).await;
        let Some((plan, progress)) = state.import_progress() else { continue };
        let (me, map) = (state.cluster.me(), state.cluster.map());
        let news = (state.import_login(), Some(progress).filter(|_| plan.node == me));
        let Ok(bytes) = postcard::to_stdvec(&news) else { continue };
        sending.retain(|_, task| !task.is_finished());
        for node in map.members.keys().copied().filter(|node| *node != me && map.is_up(*node)) {
            let (worker, bytes) = (Rc::clone(&worker), bytes.clone());
            // A node that does not answer must not delay the others.
            sending.entry(node).or_insert_with(|| {
                spawn_local(async move {
                    if let Some(sender) =
                        link(&worker, node).await.filter(|to| to.peer().version >= SINCE_VERSION)
                    {
                        // The next message replaces one that is lost.
                        let _ = sender.try_send(kind::IMPORT, &bytes);
                    }
                })
            });
        }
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
