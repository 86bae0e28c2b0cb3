//! Warm mode (`state/warm.rs`) at a participant: it waits for the fetches of keys before it reserves or watches them.

use crate::engine::keys::access::visit_keys;
use crate::engine::table;
use crate::state::transaction::{Step, Work};
use crate::state::unix_ms;
use crate::state::warm::{Access, Fetches};
use crate::transaction::Net;

/// Fetches the missing keys that `step` reads.
pub(super) async fn fetch_for(net: &Net, step: &Step) -> Fetches {
    fetch(net, |want| {
        for work in &step.work {
            match work {
                Work::Call(call) => {
                    let Ok(row) = table::find(call.args.as_args()) else { continue };
                    visit_keys(call.db, row.command, call.args.as_args(), |db, key, access| {
                        if access != Access::Replace {
                            want(db, key);
                        }
                    });
                }
                Work::Copy { wanted, dbs, .. } => {
                    dbs.iter().for_each(|db| wanted.keys.iter().for_each(|key| want(*db, key)));
                }
                Work::Check(..)
                | Work::Apply(..)
                | Work::Under { .. }
                | Work::Filing(_)
                | Work::Leaving { .. } => {}
            }
        }
    })
    .await
}

/// Stores what upstream has of `keys` of a partition that are about to be watched. Later that would count as a change.
pub(super) async fn load_watched(net: &Net, number: u8, db: usize, keys: &[Vec<u8>]) {
    let (state, stats) = (&*net.worker().state, net.worker().stats());
    let mut fetches = fetch(net, |want| keys.iter().for_each(|key| want(db, key))).await;
    loop {
        if let Some(mut partition) = state.keyspace.try_enter(number) {
            if partition.is_led() && !partition.is_reserved() {
                for key in keys.iter().filter(|key| state.keyspace.partition_of(db, key) == number) {
                    partition.load((state, stats), (db, key), unix_ms(), &mut fetches);
                }
                partition.tell_copies(number);
            }
            return;
        }
        net.give_way().await;
    }
}

/// Fetches the missing ones among the keys that `list` passes to its argument.
async fn fetch(net: &Net, list: impl Fn(&mut dyn FnMut(usize, &[u8]))) -> Fetches {
    let mut fetches = Fetches::default();
    loop {
        let mut waits = false;
        list(&mut |db, key| waits |= net.worker().state.needs_fetch(db, key, &mut fetches) != Some(false));
        if !waits {
            return fetches;
        }
        if fetches.are_awaited() { fetches.ended().await } else { net.give_way().await }
    }
}
