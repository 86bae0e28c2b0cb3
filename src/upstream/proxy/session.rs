//! WATCH, blocking and foreign commands, and subscriptions, which need connections to the servers that only one client uses.

use super::pubsub::{OwnedRelay, Relay};
use super::redis::{Queue, common_target, effect, outcome, queue_target, send_transaction};
use super::{Fault, ReplySource, reply};
use crate::engine::client::Client;
use crate::engine::table::Row;
use crate::state::State;
use crate::upstream::exchange::{Private, is_deflection};
use crate::upstream::{Dialect, Effect, Exchange, Expect, Failure, Target};
use shoal_protocol::resp::Args;
use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::Id;

const OK: &[u8] = b"+OK\r\n";
/// A blocking command without a timeout waits this long.
const FOR_EVER: Duration = Duration::from_secs(365 * 86_400);

/// What a client has at the servers. Dropping this closes its connections.
#[derive(Default)]
pub(crate) struct Session {
    private: RefCell<Option<Rc<Private>>>,
    watched: Cell<Option<Watched>>,
    relay: OnceCell<OwnedRelay>,
}

/// Where a client's keys are watched.
#[derive(Clone, Copy)]
struct Watched {
    target: Target,
    server: usize,
    connection: Id,
}

/// Counts a client among the blocked ones until it is dropped.
struct Blocked<'a>(&'a AtomicUsize);

impl Blocked<'_> {
    fn begin(count: &AtomicUsize) -> Blocked<'_> {
        count.fetch_add(1, Relaxed);
        Blocked(count)
    }
}

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Session {
    /// The client's subscriptions at the servers.
    pub(super) fn relay(&self, state: &Arc<State>, client: &mut Client) -> &Relay {
        &self.relay.get_or_init(|| OwnedRelay::start(state, client)).relay
    }

    /// An exchange like the `shared` one, over the client's own connections.
    pub(super) fn exchange(&self, shared: &Exchange, extra_time: Duration) -> Exchange {
        shared.private(&mut self.private.borrow_mut(), extra_time)
    }

    /// Where the keys have been watched without a gap, if they have. The caller has to note that again.
    fn take_watched(&self, exchange: &Exchange) -> Option<Watched> {
        self.watched.take().filter(|watched| exchange.connection(watched.server) == Some(watched.connection))
    }

    /// Runs a command that may block. It fails once the database has other servers.
    pub(super) fn block<'a>(
        &'a self,
        shared: &Exchange,
        row: &Row,
        args: Args<'a>,
    ) -> Result<ReplySource<'a>, Fault> {
        let target = common_target(shared, [(row.command, args)], None)?;
        let effect = effect(row.command);
        let time = row.command.inspect.longest_wait(args);
        let mut exchange = self.exchange(shared, time.unwrap_or(FOR_EVER).min(FOR_EVER));
        Ok(ReplySource::alone(async move {
            exchange.send(&target, Expect::Resp(1), effect, |out| args.write_request(out));
            let pool = Rc::clone(exchange.pool());
            let _blocked = Blocked::begin(&pool.state().clients.blocked);
            tokio::select! {
                biased;
                () = exchange.finish() => {}
                () = pool.abandoned() => {
                    self.private.take();
                    return Err(Fault::of(&Failure::new(true, "the upstream has been changed"), effect));
                }
            }
            reply(&exchange, 0, effect).map(Vec::from)
        }))
    }

    /// Runs WATCH, which `adds` to the keys of earlier ones or is the first. If those have moved or are not watched any
    /// longer, that shows at EXEC, as a change would.
    pub(super) fn watch<'a>(
        &'a self,
        shared: &Exchange,
        row: &'a Row,
        args: Args<'a>,
        adds: bool,
    ) -> ReplySource<'a> {
        let mut exchange = self.exchange(shared, Duration::ZERO);
        ReplySource::alone(async move {
            let mut before = self.take_watched(&exchange);
            if adds && before.is_none() {
                return Ok(OK.into());
            }
            let ended = before.take_if(|_| !adds);
            ended.into_iter().for_each(|ended| unwatch(&mut exchange, ended));
            let target = common_target(&exchange, [(row.command, args)], before.map(|before| before.target))
                .inspect_err(|_| before.into_iter().for_each(|before| unwatch(&mut exchange, before)))?;
            let to = before.map_or(target, |before| Target::Server(before.server));
            let number = exchange.send(&to, Expect::Resp(1), Effect::Reads, |out| args.write_request(out));
            exchange.finish().await;
            let (reply, server) = (reply(&exchange, number, Effect::Reads)?.to_vec(), exchange.last_server());
            if reply == OK {
                self.watched.set(exchange.connection(server).map(|connection| Watched {
                    target,
                    server,
                    connection,
                }));
            } else {
                before.into_iter().for_each(|before| unwatch(&mut exchange, before));
            }
            Ok(if adds && is_deflection(&reply) { OK.into() } else { reply })
        })
    }

    /// Runs a transaction after WATCH. It is aborted if the keys have not been watched all the time.
    pub(super) fn transaction<'a>(&'a self, shared: &Exchange, queue: &'a Queue) -> ReplySource<'a> {
        let mut exchange = self.exchange(shared, Duration::ZERO);
        let aborted: &[u8] = if shared.dialect() == Dialect::Resp3 { b"_\r\n" } else { b"*-1\r\n" };
        ReplySource::alone(async move {
            let Some(watched) = self.take_watched(&exchange) else { return Ok(aborted.into()) };
            queue_target(&exchange, queue, Some(watched.target))
                .inspect_err(|_| unwatch(&mut exchange, watched))?;
            send_transaction(&mut exchange, Target::Server(watched.server), queue);
            exchange.finish().await;
            match exchange.reply(0).map(outcome) {
                Ok(reply) if !is_deflection(reply) => Ok(reply.into()),
                Err(failure) if failure.may_have_run => Err(Fault::unknown(failure)),
                _ => Ok(aborted.into()),
            }
        })
    }
}

/// Sends UNWATCH, whose reply does not matter.
fn unwatch(exchange: &mut Exchange, watched: Watched) {
    exchange.command(&Target::Server(watched.server), Effect::Reads, &[b"UNWATCH"]);
}
