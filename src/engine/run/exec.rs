//! EXEC: takes all queued commands through the stages of the engine as one request.

use super::scripted::{Way, undoably};
use crate::engine::admit::permission;
use crate::engine::client::{Multi, Waiting, Watching};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::{Keys, Routed, Stray};
use crate::engine::place::distributed::Distributed;
use crate::engine::record::{self, Cost};
use crate::engine::table::command::flag;
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{Needs, needs, selected};
use crate::engine::table::{self, Row};
use crate::engine::{Stages, error, place, under_locks};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::Sharding;
use crate::state::warm::Refusal;
use shoal_protocol::resp::{Args, OwnedArgs};
use smallvec::SmallVec;
use std::cell::Cell;

/// EXEC: runs all queued commands under the locks of all their keys.
#[inline(never)]
pub(in crate::engine) fn call(context: &mut RequestContext, row: &'static Row, args: Args) -> Flow {
    let Some(multi) = context.client.multi.as_ref().filter(|multi| !multi.aborted) else {
        // The command's function writes the error.
        let mut keys = context.keys(Held::new(), Routed::new());
        super::command(context, row, args, &mut keys);
        drop(keys);
        if context.client.multi.is_some() {
            super::multi::leave(context.state, context.client);
        }
        return Flow::Next;
    };
    let has_scripts = multi.queue.iter().any(|(row, _)| row.command.flags.has(flag::SCRIPT));
    if has_scripts && context.pause.is_none() {
        return Flow::OnStack;
    }
    // Take the script lock beforehand. A transaction cannot be wholly undone, so it could not start again if a script
    // strayed.
    let script_lock = if has_scripts { context.state.scripts.try_lock() } else { None };
    if has_scripts && script_lock.is_none() {
        return Flow::Contended;
    }
    let exec = Exec { has_scripts, refusal: Cell::new(None) };
    let forwarded_before = context.client.pipeline.forwarded.len();
    let mut ended_watches = None;
    let flow =
        under_locks(context, row, args, &exec, |context, keys| match exec.run(context, row, args, keys) {
            Ok(watching) => {
                ended_watches = Some(watching);
                Flow::Next
            }
            Err(flow) => flow,
        });
    // Ending a watch locks its partition, so it has to wait until here.
    if let Some(watching) = ended_watches {
        super::multi::end_watches(context.state, watching);
    } else if flow == Flow::Next && context.client.multi.is_some() {
        // The transaction was forwarded or refused. Monitors are shown a distributed one when it runs.
        let forwarded = context.client.pipeline.forwarded.get(forwarded_before);
        if forwarded.is_some_and(|request| request.distributed.is_none()) {
            record::passed_on(context, row, args);
        }
        super::multi::leave(context.state, context.client);
    }
    flow
}

/// An EXEC on its way through the stages. The queued commands stay with the client until they run.
struct Exec {
    has_scripts: bool,
    /// Set if warm mode cannot provide one of the keys, or has stopped writes.
    refusal: Cell<Option<Refusal>>,
}

impl Stages for Exec {
    fn lock<'s>(
        &self,
        context: &mut RequestContext<'s, '_>,
        _: &'static Row,
        _: Args,
        keys: &mut Keys<'s>,
    ) -> Option<Flow> {
        let keyspace = &context.state.keyspace;
        let sharding = keyspace.sharding();
        let multi = context.client.multi.as_ref().expect("EXEC follows MULTI");
        let held = match partitions_of(context, multi, &sharding) {
            Some(partitions) => keyspace.try_enter_all(partitions.iter().copied()),
            None => keyspace.try_enter_every(),
        };
        let Some(held) = held else { return Some(Flow::Contended) };
        let meets_paused_script = self.has_scripts && held.iter().any(|(_, partition)| partition.is_paused);
        if !keyspace.is_sharded_as(&sharding) || meets_paused_script {
            return Some(Flow::Contended);
        }
        *keys = context.keys(held, Routed::new());
        None
    }

    fn place(&self, context: &mut RequestContext, _: &'static Row, _: Args, held: &Held<'_>) -> Option<Flow> {
        let mut multi = context.client.multi.take().expect("EXEC follows MULTI");
        let flow = place::forward_transaction(context, &mut multi, held);
        context.client.multi = Some(multi);
        flow
    }

    fn prepare(
        &self,
        context: &mut RequestContext,
        _: &'static Row,
        _: Args,
        keys: &mut Keys,
    ) -> Option<Flow> {
        keys.looks_only = std::mem::take(&mut context.client.request.reads_copy);
        if context.state.warm.is_on() { self.prepare_warm(context, keys) } else { None }
    }
}

impl Exec {
    /// Gets the transaction's keys from upstream, or notes the refusal; `None` unless it has to wait.
    #[cold]
    fn prepare_warm(&self, context: &mut RequestContext, keys: &mut Keys) -> Option<Flow> {
        let mut admitted = Ok(());
        let client = &mut *context.client;
        let mut db = keys.db;
        let mut waits = false;
        for (row, args) in client.multi.iter().flat_map(|multi| &multi.queue) {
            waits |= keys.need_fetches(db, row.command, args.as_args(), &mut client.request.fetches);
            admitted = admitted.and(keys.admit_all(db, row.command, args.as_args(), &client.request.fetches));
            if keys.awaits_switch(db, row.command) {
                if !client.watching.has_keys() {
                    return Some(Flow::Contended);
                }
                // Watches would not outlast the switch.
                admitted = Err(Refusal::Switching);
            }
            db = selected(context.state, row.command, args.as_args()).unwrap_or(db);
        }
        if waits {
            return Some(Flow::Wait(client.request.fetches.ticket()));
        }
        self.refusal.set(admitted.err());
        None
    }

    /// Runs and records the transaction, and returns the watches that have to be ended. If one of its scripts strays, all is
    /// undone, and the error says how the request goes on.
    fn run<'s>(
        &self,
        context: &mut RequestContext<'s, '_>,
        row: &'static Row,
        args: Args,
        keys: &mut Keys<'s>,
    ) -> Result<Watching, Flow> {
        let began_ns = context.clock.now_ns();
        let mark = context.out.mark();
        let watches_hold = super::multi::watches_hold(&context.client.watching, keys);
        // Take the watches first: an UNWATCH in the queue must find nothing to end while partitions are held.
        let watching = std::mem::take(&mut context.client.watching);
        let multi = context.client.multi.take().unwrap_or_default();
        let queue = &multi.queue;
        // The client has seen the state of a watched key, so a tombstone need not keep it from writing there.
        watching.all().for_each(|(db, key)| keys.waive_tombstone(db, key));
        if let Some(refusal) = self.refusal.get() {
            context.answer_error(&error::exec_refused(&refusal.into()));
        } else if !watches_hold {
            context.out.null_array();
        } else if !self.has_scripts || !context.state.cluster.is_on() {
            run_queue(context, queue, keys);
        } else if let Err(stray) =
            undoably(context, keys, Way::WithLock, |context, keys| run_queue(context, queue, keys))
        {
            // If another request is using a function's state, retry here, as any other node has a different state. If
            // it has run on replicas, the retry places it anew.
            if matches!(stray, Stray::ScriptLock | Stray::Primary) {
                context.client.multi = Some(multi);
                context.client.watching = watching;
                return Err(Flow::Contended);
            }
            place::strayed(context, Distributed::transaction(queue.to_vec(), watching));
            return Err(Flow::Next);
        }
        if keys.has_messages() {
            for (row, args) in queue {
                keys.order_messages_by(context.client.db, row.command, args.as_args());
            }
        }
        context.client.shared.command.store(row.id, std::sync::atomic::Ordering::Relaxed);
        let cost = Cost { nanos: context.clock.now_ns() - began_ns, reply: context.out.len_since(mark) };
        super::account(context, row, args, keys, cost);
        Ok(watching)
    }
}

/// The partitions of the queued commands and the watched keys, in ascending order; `None` if all are needed.
fn partitions_of(context: &RequestContext, multi: &Multi, sharding: &Sharding) -> Option<SmallVec<u8, 8>> {
    let mut partitions: SmallVec<u8, 8> = SmallVec::new();
    let mut db = context.client.db;
    let mut needs_all = false;
    for (row, args) in &multi.queue {
        match needs(sharding, db, row.command, args.as_args(), None) {
            Needs::Nothing => needs_all |= table::is_whole(row.command),
            Needs::Keys(routed) => partitions.extend(routed.iter().map(|key| key.partition)),
            Needs::All => needs_all = true,
        }
        // The user may have lost the right to select a database since.
        needs_all |= !sharding.is_default() && row.is(Fact::Selects) && !context.client.is_free();
        db = selected(context.state, row.command, args.as_args()).unwrap_or(db);
    }
    for (db, key) in context.client.watching.all() {
        partitions.push(sharding.partition_of(db, key));
    }
    partitions.sort_unstable();
    partitions.dedup();
    if needs_all { None } else { Some(partitions) }
}

/// Runs the queued commands of a transaction, under the locks of all its keys.
fn run_queue<'s>(
    context: &mut RequestContext<'s, '_>,
    queue: &[(&'static Row, OwnedArgs)],
    keys: &mut Keys<'s>,
) {
    context.client.request.waiting = Waiting::Denied;
    context.out.array(queue.len());
    let growth = crate::memory::Growth::from_now();
    for (row, args) in queue {
        let args = args.as_args();
        match permission::admit_queued(context, row, args) {
            Ok(()) if keys.has_strayed() => break,
            Ok(()) if row.command.flags.has(flag::DENYOOM) && growth.exceeded_limit().is_some() => {
                context.answer_error(&error::TAKES_TOO_MUCH);
            }
            Ok(()) => super::inner(context, row, args, keys),
            Err(error) => {
                record::rejected(context.stats, context.client, row);
                context.answer_error(&error);
            }
        }
    }
    context.client.request.waiting = Waiting::Allowed;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::engine::client::Client;
    use crate::engine::clock::Clock;
    use crate::engine::context::Prefetched;
    use crate::state::State;
    use crate::state::caches::bit;
    use shoal_protocol::resp::{Output, Proto};

    #[test]
    fn a_transaction_that_writes_waits_for_a_switch_unless_it_has_watches() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let mut config = Config::default();
        config
            .set("upstream", &format!("redis {}", server.local_addr().expect("an address")))
            .expect("a directive");
        config.set("upstream-mode", "warm").expect("a directive");
        let state = &State::new(config, 1, crate::command::server::acl::catalogue());
        let mut context = RequestContext {
            state,
            stats: state.stats.worker(0),
            client: &mut Client::detached(state),
            out: &mut Output::new(Proto::Resp2),
            clock: &mut Clock::new(),
            pause: None,
        };
        // The reply to the last of the requests, unless that has to wait.
        let mut call = |requests: &[&str]| {
            let mut reply = None;
            for request in requests {
                let args = OwnedArgs::from_iter(request.split(' ').map(str::as_bytes));
                let flow = crate::engine::call(&mut context, args.as_args(), &Prefetched::default());
                reply =
                    (flow == Flow::Next).then(|| String::from_utf8(context.out.take_bytes()).expect("text"));
            }
            reply
        };
        state.drain(bit(0));
        assert_eq!(call(&["MULTI", "SET key value", "EXEC"]), None);
        state.warm.release_writes();
        assert_eq!(call(&["EXEC"]).as_deref(), Some("*1\r\n+OK\r\n"));

        state.drain(bit(0));
        assert_eq!(call(&["MULTI", "STRLEN key", "EXEC"]).as_deref(), Some("*1\r\n:5\r\n"));
        for write in ["SET key other", "FLUSHDB"] {
            let watched = call(&["WATCH key", "MULTI", write, "EXEC"]).expect("a reply");
            assert!(watched.starts_with('-') && watched.contains("TRYAGAIN"), "{write}: {watched}");
        }
        assert_eq!(call(&["SELECT 1", "SET key value"]).as_deref(), Some("+OK\r\n"));
        assert_eq!(call(&["FLUSHALL"]), None);
    }
}
