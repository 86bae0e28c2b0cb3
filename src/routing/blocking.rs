//! A blocking request on keys of other nodes: its client's node makes *attempts*, and waits in between.
//!
//! An attempt is an ordinary forwarded request, which runs exactly once and never blocks. If it is [in vain](Vain), the request joins the
//! queues of its keys as a guest (`queues.rs`), until a node wakes it. So nothing is taken unless this node runs and has just seen the client.
//!
//! Keys of several partitions are asked one by one (`shape.rs`). Sockets and timers are behind [`Net`] and [`Asker`], so the simulation
//! runs this very code.

mod attempts;
pub(crate) mod protocol7;
mod queues;
mod shape;

use crate::engine::error;
use crate::engine::run::blocking::Vain;
use crate::engine::table::command::{Command, flag};
use crate::ordered::CollectTree;
use crate::state::clients::{ClientShared, Unblock, client_flag};
use crate::state::transaction::{Awaited, Question, Queued};
use crate::transaction::{Net, Task, within};
use queues::Queues;
use shape::Shape;
use shoal_protocol::resp::OwnedArgs;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

/// Makes the attempts of one request.
pub trait Asker {
    /// Has the `requests` run, and returns their answers, which may end early with an error. One on several partitions is a distributed transaction.
    fn attempt(&mut self, requests: Vec<OwnedArgs>, has_waited: bool) -> Task<'_, Vec<Vec<u8>>>;
}

/// How a request has ended.
pub enum Ended {
    /// With this reply.
    Answered(Vec<u8>),
    /// It has taken nothing, and gets the reply for that.
    Unblocked(Unblock),
    /// It has taken nothing, and its connection is about to close.
    Gone,
}

/// Runs a `request` of `client` in database `db` until it ends.
pub async fn run(
    net: &Net,
    asker: &mut dyn Asker,
    client: &ClientShared,
    db: usize,
    command: &'static Command,
    request: OwnedArgs,
) -> Ended {
    let Some((shape, keys)) = shape::of(command, request.as_args()) else { return out_of_memory() };
    let limit = command.inspect.longest_wait(request.as_args());
    let mut wait = Wait {
        net,
        client,
        queues: Queues::new(net, client.id, db),
        tries: Tries { asker, command, request, again: None, has_waited: false },
        shape,
        keys,
        is_split: false,
    };
    let Err(ended) = wait.run(db, limit).await;
    ended
}

/// A request that has not ended. Its steps return how it has, as an error.
struct Wait<'a> {
    net: &'a Net,
    client: &'a ClientShared,
    queues: Queues<'a>,
    tries: Tries<'a>,
    shape: Shape,
    keys: Vec<Awaited>,
    /// Whether its keys are asked one by one, as when they lie in several partitions.
    is_split: bool,
}

/// The attempts of a request, and what they have found out.
struct Tries<'a> {
    asker: &'a mut dyn Asker,
    command: &'static Command,
    request: OwnedArgs,
    /// The time after which another is due even if no key changes.
    again: Option<Duration>,
    has_waited: bool,
}

impl Wait<'_> {
    async fn run(&mut self, db: usize, limit: Option<Duration>) -> Result<std::convert::Infallible, Ended> {
        let state = &*self.net.worker().state;
        let began_ns = state.cluster.now_ns();
        let left =
            |limit: Duration| limit.saturating_sub(Duration::from_nanos(state.cluster.now_ns() - began_ns));
        self.is_split = shape::is_split(state, db, self.tries.command, self.tries.request.as_args());
        self.queues.is_prompt = !self.is_split;
        self.begin(limit.is_some()).await?;
        self.tries.has_waited = true;
        let (_blocked, limit) =
            (Counted::begin(&state.clients.blocked), limit.filter(|it| *it != Duration::MAX));
        let is_time_up = || limit.map(left) == Some(Duration::ZERO);
        while !is_time_up() {
            self.client.set_flag(client_flag::ATTEMPTS, false);
            let woken = unless_ended(self.client, self.queues.woken(&self.keys));
            let ready = match limit.map(left).into_iter().chain(self.tries.again.take()).min() {
                Some(time) => within(self.net, time, woken).await.transpose()?,
                None => Some(woken.await?),
            };
            if ready.is_none() && is_time_up() {
                break;
            }
            // A region may have dissolved.
            self.is_split |= shape::is_split(state, db, self.tries.command, self.tries.request.as_args());
            match self.shape {
                Shape::Pop if self.is_split => self.pop(ready.unwrap_or_default()).await?,
                Shape::Read if self.is_split => self.read().await?,
                _ => self.whole().await?,
            }
        }
        Err(Ended::Unblocked(Unblock::TimeUp))
    }

    /// Takes what is there when the request arrives.
    async fn begin(&mut self, may_block: bool) -> Result<(), Ended> {
        match self.shape {
            _ if !self.is_split => self.whole().await,
            Shape::Whole => self.whole().await,
            Shape::Move => {
                if self.first_look().await?.ready.is_empty() {
                    return Ok(());
                }
                self.check_client()?;
                self.whole().await
            }
            Shape::Read if !may_block => self.read_at_one_instant().await,
            Shape::Read => {
                // If one stream lacks the group, nothing may be delivered from the others.
                let may_fail = self.tries.command.may_change() && self.first_look().await?.may_fail;
                if may_fail { self.whole().await } else { self.read().await }
            }
            Shape::Pop => {
                // The other keys do not matter if the first has an element, so its attempt does not wait for them.
                let queued = {
                    let mut attempt = pin!(self.tries.one(self.keys[0].request.clone()));
                    let mut look = pin!(self.queues.look(&self.keys, Question::First));
                    tokio::select! {
                        biased;
                        vain = &mut attempt => {
                            vain?;
                            unless_ended(self.client, look).await?
                        }
                        queued = &mut look => attempt.await.map(|_| queued)?,
                    }
                };
                self.pop(queued.ready).await
            }
        }
    }

    async fn first_look(&mut self) -> Result<Queued, Ended> {
        unless_ended(self.client, self.queues.look(&self.keys, Question::First)).await
    }

    /// Ends the request unless its client is there to get what an attempt takes.
    fn check_client(&self) -> Result<(), Ended> {
        let state = &self.net.worker().state;
        match interruption(self.client) {
            Some(ended) => Err(ended),
            None if self.client.has_hung_up() || state.cluster.is_closing() || state.is_stopping() => {
                Err(Ended::Gone)
            }
            None => Ok(()),
        }
    }

    /// Attempts the request as it is.
    async fn whole(&mut self) -> Result<(), Ended> {
        if self.tries.has_waited {
            self.check_client()?;
        }
        match self.tries.one(self.tries.request.clone()).await? {
            Some(pinned) if pinned != self.tries.request => {
                (_, self.keys) = shape::of(self.tries.command, pinned.as_args()).ok_or_else(out_of_memory)?;
                self.tries.request = pinned;
            }
            Some(_) => {}
            // A key has got another type, and would hide the others.
            None => self.is_split = true,
        }
        Ok(())
    }

    /// Pops from the first key that has an element, after those at the `ready` places have seemed to.
    async fn pop(&mut self, ready: Vec<usize>) -> Result<(), Ended> {
        let (mut ready, mut tried): (BTreeSet<usize>, _) =
            (ready.into_iter().collect_tree(), BTreeSet::new());
        while let Some(&nth) = ready.first().filter(|nth| **nth < self.keys.len()) {
            // An earlier key may have been filled first, although its node was heard earlier, or not yet.
            let node = self.queues.node_of(&self.keys[nth]);
            let is_unseen = |it: &&Awaited| !tried.contains(&it.nth) && self.queues.node_of(it) != node;
            let earlier = Vec::from_iter(self.keys[..nth].iter().filter(is_unseen).cloned());
            ready.extend(unless_ended(self.client, self.queues.look(&earlier, Question::Now)).await?.ready);
            if ready.first() == Some(&nth) {
                self.check_client()?;
                self.tries.one(self.keys[nth].request.clone()).await?;
                tried.extend(ready.pop_first());
            }
        }
        Ok(())
    }

    /// Reads all streams, so that a reader whom a transaction has woken sees all of that.
    async fn read(&mut self) -> Result<(), Ended> {
        if self.tries.has_waited {
            self.check_client()?;
        }
        let mut replies = Vec::new();
        for (answer, awaited) in self.read_each().await.into_iter().zip(&mut self.keys) {
            match self.tries.judge(answer) {
                Ok(pinned) => pinned.into_iter().for_each(|pinned| awaited.request = pinned),
                Err(reply) => replies.push(reply),
            }
        }
        shape::join(self.tries.command, replies).map_or(Ok(()), |reply| Err(Ended::Answered(reply)))
    }

    /// XREAD without BLOCK. If two readings agree, they show the instant between them.
    async fn read_at_one_instant(&mut self) -> Result<(), Ended> {
        // This node's own readings may show writes that replicas' readers do not see yet.
        if self.net.worker().state.cluster.read_leases.are_granted() {
            return self.whole().await;
        }
        let replies = self.read_each().await;
        if replies.iter().any(|reply| reply.starts_with(b"-")) || replies == self.read_each().await {
            return Err(Ended::Answered(shape::join(self.tries.command, replies).unwrap_or_default()));
        }
        self.whole().await
    }

    async fn read_each(&mut self) -> Vec<Vec<u8>> {
        let requests = self.keys.iter().map(|awaited| awaited.request.clone()).collect();
        self.tries.asker.attempt(requests, self.tries.has_waited).await
    }
}

impl Tries<'_> {
    /// Makes one attempt; returns the request to make from now on, if that is known.
    async fn one(&mut self, request: OwnedArgs) -> Result<Option<OwnedArgs>, Ended> {
        let answer = self.asker.attempt(vec![request], self.has_waited).await.pop().unwrap_or_default();
        self.judge(answer).map_err(Ended::Answered)
    }

    /// The same for an `answer`, which is the error unless it was in vain.
    fn judge(&mut self, answer: Vec<u8>) -> Result<Option<OwnedArgs>, Vec<u8>> {
        if let Some(Vain { request, again }) = Vain::read(&answer) {
            self.again = self.again.into_iter().chain(again).min();
            return Ok(Some(request));
        }
        // A request that has waited ignores keys of another type. A move may have failed for its destination.
        let ignores_types = self.command.inspect.takes_from_first || self.command.flags.has(flag::READONLY);
        let is_wrong_type =
            answer.strip_prefix(b"-").is_some_and(|text| text.starts_with(error::WRONG_TYPE.text()));
        if self.has_waited && ignores_types && is_wrong_type { Ok(None) } else { Err(answer) }
    }
}

fn out_of_memory() -> Ended {
    Ended::Answered(error::PROCESS_IS_FULL.to_reply())
}

/// How others have ended the wait of `client`, if they have.
fn interruption(client: &ClientShared) -> Option<Ended> {
    let is_gone = client.has_flag(client_flag::LEAVES) || client.is_closed();
    if is_gone { Some(Ended::Gone) } else { client.take_unblock().map(Ended::Unblocked) }
}

/// Awaits `work`, which takes nothing. Whoever ends the wait wakes the connection's task.
async fn unless_ended<T>(client: &ClientShared, work: impl Future<Output = T>) -> Result<T, Ended> {
    let mut work = pin!(work);
    poll_fn(|task| {
        interruption(client).map_or_else(|| work.as_mut().poll(task).map(Ok), |it| Poll::Ready(Err(it)))
    })
    .await
}

/// Counts a client among the blocked ones until it is dropped.
struct Counted<'a>(&'a AtomicUsize);

impl Counted<'_> {
    fn begin(count: &AtomicUsize) -> Counted<'_> {
        count.fetch_add(1, Ordering::Relaxed);
        Counted(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
