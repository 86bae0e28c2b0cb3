//! The file by which a lone node goes on with its import (REPLICAOF) after a restart. A cluster has that in its metadata.
//!
//! Invariant: the file is there before a snapshot or the log has imported keys, and goes only when the import ends. A node
//! that keeps no data writes none, as it may share its directory with others.

use super::{file, start};
use crate::cluster::metadata::Settings;
use crate::state::State;
use crate::state::import::{Data, Plan, Record};
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::sync::Arc;

/// The file, as JSON. A cut-over that has had no reply is forgotten.
#[derive(PartialEq, Serialize, Deserialize)]
struct Contents {
    host: String,
    port: u16,
    record: Record,
}

impl Contents {
    fn of(Plan { host, port, record, .. }: Plan) -> Contents {
        Contents { host, port, record }
    }
}

fn path(state: &State) -> PathBuf {
    start::path(&state.config).with_added_extension("import")
}

fn saves_unasked(state: &State) -> bool {
    state.wants_log() || state.wants_snapshots()
}

/// Takes up the import of the node's last process, unless the node has become a member of a cluster.
pub(crate) fn resume(state: &State, is_member: bool) -> Result<(), String> {
    if state.cluster.is_gateway() {
        return Ok(());
    }
    let path = path(state);
    let unreadable = |why: String| {
        format!(
            "cannot read {}: {why}. The data may be only a part of an import; move this file away to serve it as it is",
            path.display()
        )
    };
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound || !path.exists() => return Ok(()),
        Err(error) => return Err(unreadable(error.to_string())),
    };
    if is_member {
        return store(state, &mut Some(path), None).map_err(|error| error.to_string());
    }
    let Contents { host, port, mut record } =
        serde_json::from_slice(&bytes).map_err(|error| unreadable(error.to_string()))?;
    // A snapshot that was saved by hand may be from any time.
    if record.data != Data::Old && !(saves_unasked(state) && state.snapshots.is_loading()) {
        record.data = Data::Partial;
    }
    // The directive `replicaof` goes before the file.
    let plan = Plan { record, ..state.import.plan().unwrap_or_else(|| Plan::new(host, port, 0)) };
    tracing::info!("the import from {}:{} goes on, as {} says", plan.host, plan.port, path.display());
    *state.files.import.lock() = Some(path);
    state.resume_import(plan);
    Ok(())
}

/// Changes the plan of a lone node, on disk first; false in a cluster, where the members must agree on that.
pub(crate) async fn change(state: &Arc<State>, changes: &Settings) -> Result<bool, String> {
    let (state, changes) = (Arc::clone(state), changes.clone());
    super::unblocked(move || {
        let (mut written, plan) = (state.files.import.lock(), state.import.plan());
        let after =
            Plan::changed(plan.as_ref(), &changes).filter(|_| !state.cluster.is_on()).map(Contents::of);
        if (written.is_some() || saves_unasked(&state)) && after != plan.map(Contents::of) {
            store(&state, &mut written, after).map_err(|error| error.to_string())?;
        }
        Ok(state.change_import_alone(&changes))
    })
    .await
}

/// Writes the file if an import runs without one, as the node is about to store keys.
pub(super) fn before_storing(state: &State) -> io::Result<()> {
    let mut written = state.files.import.lock();
    let plan = state.import.plan().filter(|_| !state.cluster.is_on());
    if plan.is_some() && *written == Some(path(state)) {
        return Ok(());
    }
    store(state, &mut written, plan.map(Contents::of))
}

/// Replaces or removes the file that was `written`, which has another path if `dir` or `dbfilename` has changed.
fn store(state: &State, written: &mut Option<PathBuf>, contents: Option<Contents>) -> io::Result<()> {
    let failed =
        |verb, path: &PathBuf, error| io::Error::other(format!("cannot {verb} {}: {error}", path.display()));
    let wanted = contents.is_some().then(|| path(state));
    if let Some((path, contents)) = wanted.as_ref().zip(contents) {
        let text = serde_json::to_string(&contents)?;
        file::replace(path, |file| writeln!(file, "{text}")).map_err(|error| failed("write", path, error))?;
    }
    if let Some(old) = written.as_ref().filter(|_| *written != wanted) {
        let removed = file::remove_if_there(old).and_then(|()| file::sync_directory(file::directory_of(old)));
        removed.map_err(|error| failed("remove", old, error))?;
    }
    *written = wanted;
    Ok(())
}
