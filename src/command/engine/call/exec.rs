//! EXEC: locks the partitions of all queued commands, and runs these.

use super::{Flow, Needs, Site, claim, end_caching, run, run_inner, run_undoable, selected, settle};
use crate::command::engine::client::Waiting;
use crate::command::engine::distributed::Distributed;
use crate::command::engine::needs::needs;
use crate::command::engine::record::{self, Cost};
use crate::command::engine::{forward, permission};
use crate::command::keys::{Keys, Routed};
use crate::command::table::{self, Row};
use crate::command::{error, flag};
use crate::state::keyspace::Held;
use shoal_protocol::resp::{Args, OwnedArgs};
use smallvec::SmallVec;

/// EXEC: runs all queued commands under the locks of all their keys.
#[inline(never)]
pub(super) fn exec(site: &mut Site, row: &'static Row, args: Args) -> Flow {
    let Some(multi) = site.client.multi.as_ref().filter(|multi| !multi.aborted) else {
        // The command's function writes the error.
        let mut keys = site.keys(Held::new(), Routed::new());
        run(site, row, args, &mut keys);
        drop(keys);
        if site.client.multi.is_some() {
            crate::command::transaction::leave(site.state, site.client);
        }
        return Flow::Next;
    };
    let scripted = multi.queue.iter().any(|(row, _)| row.command.flags.has(flag::SCRIPT));
    if scripted && site.pause.is_none() {
        return Flow::OnStack;
    }
    let Some(_claim) = claim(site.state, scripted) else { return Flow::Contended };
    let (began_ns, mark) = (site.clock.now_ns(), site.out.mark());
    let mut partitions: SmallVec<[u8; 8]> = SmallVec::new();
    let (sharding, mut db, mut all) = (site.state.keyspace.sharding(), site.client.db, false);
    for (row, args) in &multi.queue {
        match needs(sharding, db, row.command, args.as_args(), None) {
            Needs::Nothing => all |= table::is_whole(row.command),
            Needs::Keys(routed) => partitions.extend(routed.iter().map(|key| key.partition)),
            Needs::All => all = true,
        }
        // The user may have lost the right to select a database since.
        all |= !sharding.is_default() && row.command.name == "select" && !site.client.is_free();
        db = selected(site.state, row.command, args.as_args()).unwrap_or(db);
    }
    let watching = &site.client.watching;
    let elsewhere = watching.elsewhere.iter().map(|watched| (watched.db, &*watched.key));
    for (db, key) in watching.keys.iter().map(|(db, key)| (*db, &**key)).chain(elsewhere) {
        partitions.push(sharding.partition_of(db, key));
    }
    partitions.sort_unstable();
    partitions.dedup();
    let held = if all {
        site.state.keyspace.try_enter_all(0..=u8::MAX)
    } else {
        site.state.keyspace.try_enter_all(partitions.iter().copied())
    };
    let Some(held) = held.filter(|_| site.state.keyspace.sharding() == sharding) else {
        return Flow::Contended;
    };
    if let Some(multi) = site.client.multi.take() {
        let asked = site.client.forwarded.len();
        let forwarded = forward::forward_transaction(site, &multi, &held);
        site.client.multi = Some(multi);
        if let Some(flow) = forwarded {
            drop(held);
            if site.client.forwarded.get(asked).is_some_and(|request| request.distributed.is_none()) {
                record::passed_on(site, row, args);
            }
            if flow == Flow::Next {
                crate::command::transaction::leave(site.state, site.client);
            }
            return flow;
        }
    }
    let mut keys = site.keys(held, Routed::new());
    let valid = crate::command::transaction::watches_hold(&site.client.watching, &keys);
    // Take the watches first: an UNWATCH in the queue must find nothing to end while partitions are held.
    let watching = std::mem::take(&mut site.client.watching);
    let queue = site.client.multi.take().map_or_else(Vec::new, |multi| multi.queue);
    if !valid {
        site.out.null_array();
    } else if !scripted || !site.state.cluster.is_on() {
        run_queue(site, &queue, &mut keys);
    } else if !run_undoable(site, &mut keys, |site, keys| run_queue(site, &queue, keys)) {
        forward::strayed(site, Distributed::transaction(&queue, watching));
        settle(site, &mut keys);
        return Flow::Next;
    }
    site.client.shared.command.store(row.id, std::sync::atomic::Ordering::Relaxed);
    let nanos = site.clock.now_ns() - began_ns;
    let cost = Cost { nanos, reply: site.out.len_since(mark) };
    record::count(site, row, cost);
    record::ran(site, row, args, cost);
    settle(site, &mut keys);
    end_caching(site, row);
    crate::command::transaction::end_watches(site.state, watching);
    Flow::Next
}

/// Runs the queued commands of a transaction, under the locks of all its keys.
fn run_queue<'s>(site: &mut Site<'s, '_>, queue: &[(&'static Row, OwnedArgs)], keys: &mut Keys<'s>) {
    site.client.waiting = Waiting::Denied;
    site.out.array(queue.len());
    let growth = crate::memory::Growth::from_now();
    for (row, args) in queue {
        let args = args.as_args();
        match permission::admit_queued(site, row, args) {
            Ok(()) if keys.has_strayed() => break,
            Ok(()) if row.command.flags.has(flag::DENYOOM) && growth.exceeded_limit().is_some() => {
                site.answer_error(&error::TAKES_TOO_MUCH);
            }
            Ok(()) => run_inner(site, row, args, keys),
            Err(error) => {
                record::rejected(site.stats, site.client, row);
                site.answer_error(&error);
            }
        }
    }
    site.client.waiting = Waiting::Allowed;
}
