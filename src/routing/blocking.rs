//! A blocking request on keys of other nodes: its client's node makes *attempts*, and waits in between.
//!
//! An attempt is an ordinary forwarded request, which runs exactly once and never blocks. If it finds nothing ([`Vain`]), the
//! request joins the wait queues of its keys as a guest (`queues.rs`), until a node wakes it. So an element is popped only
//! right after this node has checked that the client is still connected.
//!
//! Keys of several partitions are asked one by one (`shape.rs`).
//!
//! A future takes the memory of its largest state, and thousands of clients may be blocked for hours. So all futures from
//! `Connection::await_nodes` down to [`Wait::sleep`] box whatever else they await.

mod attempts;
mod queues;
mod shape;

use crate::engine::error;
use crate::engine::run::blocking::Vain;
use crate::engine::table::command::{Command, flag};
use crate::ordered::CollectTree;
use crate::state::clients::{ClientShared, Unblock, client_flag};
use crate::state::transaction::{Awaited, Question, Queued};
use crate::transaction::Net;
use crate::worker::tasks::erased;
use attempts::Attempts;
use queues::Queues;
use shape::Shape;
use shoal_protocol::resp::OwnedArgs;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

/// How a request has ended.
enum Ended {
    /// It has this reply.
    Answered(Vec<u8>),
    /// It has timed out or been unblocked, and has taken nothing.
    Unblocked(Unblock),
    /// It has taken nothing, and its connection is about to close.
    Gone,
}

/// What an attempt has found.
enum Attempted {
    /// The reply for the client.
    Answered(Vec<u8>),
    /// Nothing. Later attempts send `retry`, in which ids such as `$` are resolved.
    Empty { retry: OwnedArgs },
    /// A key has the wrong type, and the wait goes on.
    WrongType,
}

/// A blocking request in progress. Its methods return `Err(Ended)` when it ends, even with success, so that `?` leaves the
/// loop.
struct Wait<'a, 'p> {
    net: &'a Net,
    client: &'a ClientShared,
    queues: Queues<'a>,
    tries: Tries<'a, 'p>,
    shape: Shape,
    /// May be empty while the request sleeps.
    keys: Vec<Awaited>,
    /// Whether its keys are asked one by one, as when they lie in several partitions.
    is_split: bool,
}

/// Makes the attempts of a request, and keeps what they have found out. It is apart from [`Wait`], so that an attempt
/// can run while the queues are asked.
struct Tries<'a, 'p> {
    attempts: Attempts<'a, 'p>,
    command: &'static Command,
    request: OwnedArgs,
    /// The delay after which another attempt is due even if no key changes.
    again: Option<Duration>,
    has_waited: bool,
}

impl<'a, 'p> Wait<'a, 'p> {
    fn new(
        net: &'a Net,
        attempts: Attempts<'a, 'p>,
        client: &'a ClientShared,
        db: usize,
        command: &'static Command,
        request: OwnedArgs,
    ) -> Self {
        Wait {
            net,
            client,
            queues: Queues::new(net, client.id, db),
            tries: Tries { attempts, command, request, again: None, has_waited: false },
            shape: Shape::Whole,
            keys: Vec::new(),
            is_split: false,
        }
    }

    /// Runs the request in database `db` until it ends.
    async fn run(&mut self, db: usize) -> Result<std::convert::Infallible, Ended> {
        let state = &*self.net.worker().state;
        let began_ns = state.cluster.now_ns();
        let limit = self.tries.command.inspect.longest_wait(self.tries.request.as_args());
        let left = move || {
            let waited = Duration::from_nanos(state.cluster.now_ns() - began_ns);
            limit.filter(|limit| *limit != Duration::MAX).map(|limit| limit.saturating_sub(waited))
        };
        self.cut()?;
        self.is_split = shape::is_split(state, db, self.tries.command, self.tries.request.as_args());
        self.queues.is_prompt = !self.is_split;
        if self.is_split {
            state.count_batch(db, 1);
        }
        erased(self.begin(limit.is_some())).await?;
        self.tries.has_waited = true;
        let _blocked = Counted::begin(&state.clients.blocked);
        while left() != Some(Duration::ZERO) {
            self.client.set_flag(client_flag::ATTEMPTS | client_flag::PROCEEDS, false);
            let timeout = left().into_iter().chain(self.tries.again.take()).min();
            let ready = self.sleep(timeout).await?;
            if ready.is_none() && left() == Some(Duration::ZERO) {
                break;
            }
            // The keys may lie in several partitions by now, if their region has dissolved.
            self.is_split |= shape::is_split(state, db, self.tries.command, self.tries.request.as_args());
            let attempt = match self.shape {
                Shape::Pop if self.is_split => erased(self.pop(ready.unwrap_or_default())),
                Shape::Budgeted if self.is_split => {
                    erased(self.read_within_budget(ready.unwrap_or_default()))
                }
                Shape::Read if self.is_split => erased(self.read()),
                _ => erased(self.whole()),
            };
            attempt.await?;
        }
        Err(Ended::Unblocked(Unblock::TimeUp))
    }

    /// Leaves the queues.
    fn end(mut self) {
        self.queues.note_served(self.tries.attempts.report());
    }

    /// Works out the shape of the request, and its separate request for each key.
    fn cut(&mut self) -> Result<(), Ended> {
        (self.shape, self.keys) =
            shape::of(self.tries.command, self.tries.request.as_args()).ok_or_else(out_of_memory)?;
        Ok(())
    }

    /// Waits until some keys are worth an attempt, and returns their indexes; `None` after the `timeout`.
    async fn sleep(&mut self, timeout: Option<Duration>) -> Result<Option<Vec<usize>>, Ended> {
        let cluster = &self.net.worker().state.cluster;
        let mut timer = timeout.map(|timeout| self.net.sleep(timeout));
        loop {
            let mut new_map = pin!(cluster.newer(cluster.version()));
            self.queues.ask_for_next(&self.keys);
            // Free the requests for single keys during the wait, as `cut` can rebuild them. Those for single streams
            // have to stay, as only they have the ids that `$` stood for.
            if !(self.is_split && matches!(self.shape, Shape::Read)) {
                self.keys.clear();
            }
            self.keys.shrink_to_fit();
            let ready = poll_fn(|task| {
                if let Some(ended) = interruption(self.client) {
                    Poll::Ready(Err(ended))
                } else if let Poll::Ready(ready) = self.queues.poll_open(task) {
                    Poll::Ready(Ok(Some(ready)))
                } else if new_map.as_mut().poll(task).is_ready() {
                    Poll::Ready(Ok(Some(Vec::new())))
                } else {
                    timer.as_mut().map_or(Poll::Pending, |timer| timer.as_mut().poll(task).map(|()| Ok(None)))
                }
            })
            .await?;
            if self.keys.is_empty() {
                self.cut()?;
            }
            if ready.as_ref().is_none_or(|ready| !ready.is_empty()) {
                return Ok(ready);
            }
        }
    }

    /// Makes the first attempt, before any waiting.
    async fn begin(&mut self, may_block: bool) -> Result<(), Ended> {
        match self.shape {
            _ if !self.is_split => self.whole().await,
            Shape::Whole | Shape::Budgeted => self.whole().await,
            Shape::Move => {
                if self.first_look().await?.ready.is_empty() {
                    return Ok(());
                }
                self.check_client()?;
                self.whole().await
            }
            Shape::Read if !may_block => self.whole().await,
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

    /// Ends the request if its client could not get a reply, so that no attempt pops an element for nobody.
    fn check_client(&self) -> Result<(), Ended> {
        let state = &self.net.worker().state;
        // A client that has only closed its sending direction gets what is there at once.
        let is_gone = || self.tries.has_waited && self.client.has_hung_up();
        match interruption(self.client) {
            Some(ended) => Err(ended),
            None if is_gone() || state.cluster.is_closing() || state.is_stopping() => Err(Ended::Gone),
            None => Ok(()),
        }
    }

    /// Makes an attempt with all keys in one request.
    async fn whole(&mut self) -> Result<(), Ended> {
        if self.tries.has_waited {
            self.check_client()?;
        }
        match self.tries.one(self.tries.request.clone()).await? {
            // Ids such as `$` have been resolved.
            Some(resolved) if resolved != self.tries.request => {
                self.tries.request = resolved;
                self.cut()?;
            }
            Some(_) => {}
            // One key now has the wrong type. Its error would hide the other keys, so they are tried one by one.
            None => self.is_split = true,
        }
        Ok(())
    }

    /// Pops from the first key that has an element. `ready` has the indexes of the keys that were reported to have one.
    async fn pop(&mut self, ready: Vec<usize>) -> Result<(), Ended> {
        let mut ready: BTreeSet<usize> = ready.into_iter().collect_tree();
        let mut tried = BTreeSet::new();
        while let Some(&nth) = ready.first().filter(|nth| **nth < self.keys.len()) {
            // Earlier keys have priority. Ask their nodes again, as one may have been filled since its node last answered.
            let node = self.queues.node_of(&self.keys[nth]);
            let is_unseen = |key: &&Awaited| !tried.contains(&key.nth) && self.queues.node_of(key) != node;
            let earlier = Vec::from_iter(self.keys[..nth].iter().filter(is_unseen).cloned());
            ready.extend(unless_ended(self.client, self.queues.look(&earlier, Question::Now)).await?.ready);
            if ready.first() == Some(&nth) {
                self.check_client()?;
                self.tries.one(self.keys[nth].request.clone()).await?;
                ready.remove(&nth);
                tried.insert(nth);
            }
        }
        Ok(())
    }

    /// Reads all streams in one request, as they share a budget. `ready` has the indexes of those that were reported to have news.
    async fn read_within_budget(&mut self, ready: Vec<usize>) -> Result<(), Ended> {
        self.whole().await?;
        // A woken guest goes back to sleep only after an attempt on its own stream, so make one for each that was
        // ready.
        self.pop(ready).await
    }

    /// Reads all streams, not only the ready ones, so that a reader woken by a transaction sees all its entries.
    async fn read(&mut self) -> Result<(), Ended> {
        if self.tries.has_waited {
            self.check_client()?;
        }
        let mut replies = Vec::new();
        let requests = self.keys.iter().map(|awaited| awaited.request.clone()).collect();
        let answers = self.tries.attempts.make(requests, self.tries.has_waited).await;
        for (answer, awaited) in answers.into_iter().zip(&mut self.keys) {
            match self.tries.judge(answer) {
                Attempted::Empty { retry } => awaited.request = retry,
                Attempted::WrongType => {}
                Attempted::Answered(reply) => replies.push(reply),
            }
        }
        match shape::join(self.tries.command, replies) {
            Some(reply) => Err(Ended::Answered(reply)),
            None => Ok(()),
        }
    }
}

impl Tries<'_, '_> {
    /// Makes one attempt. If the request has to go on waiting, returns what to send next, unless a key has the wrong type.
    async fn one(&mut self, request: OwnedArgs) -> Result<Option<OwnedArgs>, Ended> {
        let answer = self.attempts.make(vec![request], self.has_waited).await.pop().unwrap_or_default();
        match self.judge(answer) {
            Attempted::Answered(reply) => Err(Ended::Answered(reply)),
            Attempted::Empty { retry } => Ok(Some(retry)),
            Attempted::WrongType => Ok(None),
        }
    }

    /// Classifies the `answer` to an attempt, and notes when the next attempt is due at the latest.
    fn judge(&mut self, answer: Vec<u8>) -> Attempted {
        if let Some(Vain { request, again }) = Vain::read(&answer) {
            self.again = self.again.into_iter().chain(again).min();
            return Attempted::Empty { retry: request };
        }
        // Once a request has waited, it ignores keys of another type. A move does not, as the error may be about its
        // destination.
        let ignores_types = self.command.inspect.takes_from_first || self.command.flags.has(flag::READONLY);
        let is_wrong_type =
            answer.strip_prefix(b"-").is_some_and(|text| text.starts_with(error::WRONG_TYPE.text()));
        if self.has_waited && ignores_types && is_wrong_type {
            Attempted::WrongType
        } else {
            Attempted::Answered(answer)
        }
    }
}

fn out_of_memory() -> Ended {
    Ended::Answered(error::PROCESS_IS_FULL.to_reply())
}

/// How the request ends if `client` has been closed or unblocked; `None` if it may go on waiting.
fn interruption(client: &ClientShared) -> Option<Ended> {
    let is_gone = client.has_flag(client_flag::LEAVES) || client.is_closed();
    if is_gone { Some(Ended::Gone) } else { client.take_unblock().map(Ended::Unblocked) }
}

/// Awaits `work`, unless the client is closed or unblocked first, which wakes this task. `work` may be dropped, so it must not
/// pop anything.
async fn unless_ended<T>(client: &ClientShared, work: impl Future<Output = T>) -> Result<T, Ended> {
    let mut work = pin!(work);
    poll_fn(|task| match interruption(client) {
        Some(ended) => Poll::Ready(Err(ended)),
        None => work.as_mut().poll(task).map(Ok),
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
