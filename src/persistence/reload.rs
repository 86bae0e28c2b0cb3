//! DEBUG RELOAD and DEBUG LOADAOF on a lone node: removes all data and loads the snapshot or the log, while requests wait.

use super::load::{self, Source};
use super::{start, stop};
use crate::command::script::function;
use crate::engine::clock::Clock;
use crate::engine::keys::{Keys, Routed};
use crate::state::keyspace::Held;
use crate::state::replication::Waits;
use crate::state::snapshots::{Condition, Reload};
use crate::state::unix_ms;
use crate::worker::Worker;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

pub(super) async fn reload(worker: &Rc<Worker>, options: Reload) -> Result<(), String> {
    let state = Arc::clone(&worker.state);
    super::unblocked(move || stop::hold(&state)).await?;
    // Followers would be sent the flush, and not the keys that are loaded.
    worker.state.exports.end_all("the data is loaded again");
    let outcome =
        if options.from_log { reload_log(worker).await } else { reload_held(worker, options).await };
    if !options.from_log && worker.state.log.is_on() {
        // Keys are loaded without effects.
        worker.state.log.start_over();
    }
    worker.state.snapshots.set(Condition::Held, false);
    with_keys(worker, |keys| keys.appeared(0..worker.state.keyspace.databases()));
    outcome
}

async fn reload_held(worker: &Rc<Worker>, options: Reload) -> Result<(), String> {
    let (state, path) = (Arc::clone(&worker.state), start::path(&worker.state.config));
    if options.saves {
        let state = Arc::clone(&state);
        super::unblocked(move || stop::save_all(&state)).await?;
    }
    // Without a file, the data stays.
    if options.flushes && path.is_file() {
        while !function::adopt(&state, &mut Clock::new(), BTreeMap::new()) {
            worker.give_way().await;
        }
        state.search.clear();
        with_keys(worker, |keys| keys.flush(0..state.keyspace.databases(), true));
        state.note_save();
    }
    let source = Source { replaces: options.merges, ..Source::default() };
    let loaded = super::unblocked(move || load::file(&state, &path, source, &mut |_, _| Ok(()))).await;
    loaded.map_err(|why| {
        tracing::error!("{}", worker.state.config.for_log(&why));
        "Error trying to load the RDB dump, check server logs.".into()
    })
}

async fn reload_log(worker: &Rc<Worker>) -> Result<(), String> {
    let state = Arc::clone(&worker.state);
    super::unblocked(move || {
        // With the turn, no rewrite gets to its cut.
        let _turn = loop {
            let (turn, status) = (state.snapshots.try_turn(), state.log.status.lock().clone());
            if let Some(why) = status.failure.or(state.is_stopping().then(|| "the node stops".into())) {
                return Err(why);
            }
            if turn.is_some()
                && !status.is_scheduled
                && status.rewriting_since.is_none()
                && state.log.backlog() == 0
            {
                break turn;
            }
            drop(turn);
            std::thread::sleep(super::snapshot::LONG_DELAY);
        };
        if !state.log.is_complete() {
            return Err("the append-only log is off".into());
        }
        while !function::adopt(&state, &mut Clock::new(), BTreeMap::new()) {
            std::thread::yield_now();
        }
        state.search.clear();
        state.keyspace.each(|_, partition| {
            partition.touch_all_watched();
            partition.empty(&state.lazyfree);
        });
        // The data is gone, and only the files have it.
        super::log::read(&state, false).inspect_err(|why| state.fail(why.clone()))
    })
    .await
}

/// Calls `work`, and serves the blocked clients whose keys it has found.
fn with_keys(worker: &Worker, work: impl FnOnce(&mut Keys<'_>)) {
    let mut keys = Keys::new(&worker.state, worker.stats(), Held::new(), Routed::new(), 0, unix_ms());
    work(&mut keys);
    let ready = keys.leave(&mut Waits::default());
    if !worker.state.snapshots.is(Condition::Held) {
        worker.serve(ready);
    }
    worker.state.settle_tracking();
}
