//! Messages that other tasks send to a connection.

use crate::engine::client::{Client, Ending};
use crate::engine::place::upstream;
use crate::engine::record::{self, Cost};
use crate::engine::run::blocking;
use crate::engine::settle::unconfirmed::Unconfirmed;
use crate::engine::table;
use crate::state::State;
use crate::state::clients::waiting::Waiter;
use crate::state::clients::{Mail, Unblock};
use crate::state::replication::Waits;
use crate::state::stats::WorkerStats;
use crate::worker::Worker;
use shoal_protocol::resp::Output;
use std::sync::Arc;
use std::time::Duration;

/// Handles all mail in the inbox and appends pushes to the output.
pub(crate) fn open(state: &State, stats: &WorkerStats, client: &mut Client, out: &mut Output) {
    // Pushes caused by serving a blocked request follow its reply; earlier ones precede it.
    let mut held: Vec<(usize, Arc<[u8]>)> = Vec::new();
    let received = client.shared.pushes_received();
    loop {
        while let Some(mail) = client.shared.receive() {
            match mail {
                Mail::Push(bytes) if client.request.blocked.is_some() => {
                    held.push((client.shared.pushes_received(), bytes));
                }
                Mail::Push(bytes) => push(out, bytes),
                Mail::Unblocked { reply, waits } => {
                    let is_silent = client.request.blocked.as_ref().is_some_and(|blocked| blocked.is_silent);
                    let before =
                        client.request.blocked.as_ref().map_or(0, |blocked| blocked.waiter.pushes_before());
                    let earlier = held.partition_point(|(number, _)| *number <= before);
                    held.drain(..earlier).for_each(|(_, bytes)| push(out, bytes));
                    // Any thread may have written the reply, also one without counters.
                    if !client.report.is_on() {
                        record::if_error(state, stats, client.db, &reply);
                    }
                    let start = out.len();
                    if !is_silent {
                        out.raw(&reply);
                    }
                    if let Some(blocked) = client.request.blocked.as_ref().filter(|_| !waits.is_empty()) {
                        let waiter = Arc::clone(&blocked.waiter);
                        Unconfirmed::served(client, &waiter, start..out.len());
                    }
                    client.conditions.waits.append(waits);
                    client.commands += 1;
                    blocking::end(state, client);
                    held.drain(..).for_each(|(_, bytes)| push(out, bytes));
                }
                Mail::AskAgain => blocking::ask_again(state, client),
                Mail::TimePassed(time) => blocking::advance(client, time),
                Mail::Unblock(how) => {
                    let Some(blocked) = &client.request.blocked else { continue };
                    let (nothing, row, is_silent) = (blocked.nothing, blocked.waiter.row, blocked.is_silent);
                    blocking::leave(state, client);
                    if how == Unblock::Demoted {
                        client.close();
                    }
                    if client.report.is_on() {
                        nothing.reply_unblocked(how, out);
                        continue;
                    }
                    stats.note_calls(row, 1, 0);
                    let mark = out.mark();
                    blocking::answer_unblocked(state, stats, how, nothing, out);
                    if is_silent {
                        out.truncate(mark);
                    }
                    if how != Unblock::TimeUp {
                        stats.commands[row].failed.add(1);
                    }
                }
                Mail::Leave => client.close(),
                Mail::Close => client.ending = Ending::Now,
            }
        }
        // Another task is serving the request at this moment, which takes microseconds: its pushes are here,
        // its reply is not.
        if held.is_empty()
            || !client.request.blocked.as_ref().is_some_and(|blocked| blocked.waiter.is_begun())
        {
            break;
        }
        std::thread::yield_now();
    }
    held.into_iter().for_each(|(_, bytes)| push(out, bytes));
    if client.shared.pushes_received() != received {
        client.check_for_gap(state);
    }
    if state.upstreams.is_on() {
        upstream::relay_subscriptions(state, client);
    }
}

/// Appends a push. All subscribers share the memory of a long one.
#[inline]
fn push(out: &mut Output, bytes: Arc<[u8]>) {
    if bytes.len() < Output::SHARE_MIN { out.raw(&bytes) } else { out.raw_shared(&Arc::new(bytes)) }
}

/// Answers a request whose work was done in a separate task, if it still waits. The work kept the node busy
/// for `took`.
pub(crate) fn answer(worker: &Worker, waiter: &Waiter, took: Duration, write: impl FnOnce(&mut Output)) {
    if waiter.begin() {
        let mut out = Output::new(waiter.proto);
        write(&mut out);
        let (row, cost) =
            (table::by_number(waiter.row), Cost { nanos: took.as_nanos() as u64, reply: out.len() });
        worker.stats().note_calls(row.id, 1, cost.nanos);
        record::served(&worker.state, worker.stats(), &waiter.client, row, waiter.request.as_args(), cost);
        waiter.served();
        waiter.client.send(Mail::Unblocked { reply: out.take_bytes(), waits: Waits::default() });
    }
}
