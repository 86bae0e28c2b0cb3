//! The connection of a follower from PSYNC on: its snapshot, its feed (`export/`), and its acknowledgements.

use super::Connection;
use super::socket::Stream;
use crate::config::id;
use crate::engine::parse::is;
use crate::engine::run::blocking;
use crate::export;
use crate::state::State;
use crate::state::clients::client_flag;
use crate::state::export::standby;
use crate::state::export::{Dialect, Feed, Phase, Status};
use crate::text::address::Address;
use crate::worker::codec::Turn;
use futures_util::future::join_all;
use shoal_protocol::resp::replication::StreamParser;
use shoal_protocol::resp::{Args, parse_u64};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io::ErrorKind;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a follower that waits for its snapshot is sent a sign of life, and the silence of one is checked.
const TICK: Duration = Duration::from_secs(1);
/// How long a refusal is held back, as Redis asks again at once.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);
/// How many bytes a follower may send without completing a request.
const MAX_REQUEST_BYTES: usize = 64 << 10;
const READ_BYTES: usize = 4 << 10;
/// How long INFO waits for the feeds to have all writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(250);

impl Connection {
    /// Serves a follower that `has` a feed's bytes up to an offset, or none, until the connection has to end.
    pub(super) async fn feed_follower(&mut self, has: Option<(Vec<u8>, u64)>) {
        let (state, client) = (Arc::clone(&self.worker.state), self.client.shared.id);
        blocking::cancel(&state, &mut self.client);
        self.client.shared.set_flag(client_flag::FOLLOWER, true);
        let greeting = self.client.greeting.take().unwrap_or_default();
        let host = greeting.host.as_deref().unwrap_or(Address::host_of(&self.client.shared.addr)).to_string();
        let new = Feed::new(host, greeting.port.unwrap_or(0), greeting.dialect, client, &state.config);
        let resumed = has.and_then(|(id, offset)| {
            let feed = export::resume(&state, &new, client, (&id, offset));
            if feed.is_some() { &state.exports.resumed } else { &state.exports.not_resumed }
                .fetch_add(1, Relaxed);
            feed
        });
        let feed = resumed.unwrap_or_else(|| Arc::new(new));
        let Err(why) = self.serve_feed(&feed).await;
        tracing::warn!("follower {} is disconnected: {why}", feed.address());
        feed.change(|status| {
            if status.client == client {
                status.phase = Phase::Away { since_ns: state.cluster.now_ns(), offset: status.end };
            }
        });
    }

    async fn serve_feed(&mut self, feed: &Arc<Feed>) -> Result<Infallible, String> {
        let earlier = self.output.take_bytes();
        self.send_all(&earlier).await?;
        let (phase, offset) = feed.change(|status| (status.phase, status.sent));
        if phase == Phase::Online {
            tracing::info!("follower {} goes on at offset {offset}", feed.address());
            self.send_all(format!("+CONTINUE {}\r\n", feed.id).as_bytes()).await?;
        } else {
            self.full_sync(feed).await.inspect_err(|why| feed.end(why))?;
        }
        self.send_feed(feed).await
    }

    async fn full_sync(&mut self, feed: &Arc<Feed>) -> Result<(), String> {
        let (worker, options) = (Rc::clone(&self.worker), self.client.export);
        let begin = async {
            sleep(worker.state.exports.pause_before_sync(&feed.address())).await;
            export::begin(&worker, feed, options).await
        };
        let mut reply = match self.keeping_alive(begin).await? {
            Ok(reply) => reply,
            Err(why) => return Err(self.refuse_follower(why).await),
        };
        worker.state.exports.note_sync(feed.address());
        tracing::info!("follower {} gets a snapshot of {} keys", feed.address(), reply.offer.keys);
        if feed.dialect == Dialect::Shoal {
            let offer = serde_json::json!(reply.offer);
            self.send_all(format!("{}{offer}\r\n", standby::OFFER).as_bytes()).await?;
        }
        self.send_all(format!("+FULLRESYNC {} 0\r\n", feed.id).as_bytes()).await?;
        let sent = async {
            self.keeping_alive(reply.frame()).await??;
            self.send_file(&mut reply).await
        };
        tokio::select! {
            sent = sent => sent,
            ended = feed.until(|_| false) => ended,
        }
    }

    /// Tells a follower `why` it gets nothing, with the error that makes it keep its data and try again.
    pub(super) async fn refuse_follower(&mut self, why: String) -> String {
        sleep(REFUSAL_DELAY).await;
        // The connection ends either way.
        let _ =
            self.send_all(format!("-NOMASTERLINK {}\r\n", why.replace(['\r', '\n'], " ")).as_bytes()).await;
        why
    }

    /// Waits for `work`, and sends empty lines meanwhile.
    async fn keeping_alive<T>(&mut self, work: impl Future<Output = T>) -> Result<T, String> {
        let mut work = std::pin::pin!(work);
        loop {
            match timeout(TICK, &mut work).await {
                Ok(outcome) => return Ok(outcome),
                Err(_) => self.send_all(b"\n").await?,
            }
        }
    }

    async fn send_feed(&mut self, feed: &Feed) -> Result<Infallible, String> {
        let (state, client) = (Arc::clone(&self.worker.state), self.client.shared.id);
        // A follower finds the mark after its snapshot only if nothing follows that.
        let awaits_ack = self.client.export.takes_mark;
        let has_more =
            |status: &Status| status.sent < status.end && !(awaits_ack && status.phase == Phase::Syncing);
        let (mut requests, mut unsent) = (Requests::default(), Vec::new());
        let mut ticks = tokio::time::interval(TICK);
        feed.change(|status| status.heard_ns = state.cluster.now_ns());
        loop {
            requests.take(&state, feed, &self.input)?;
            self.input.clear();
            self.input.reserve(READ_BYTES);
            {
                let mut status = feed.status();
                if status.client != client {
                    return Err("it has connected again".into());
                }
                if unsent.is_empty() && has_more(&status) {
                    unsent.extend_from_slice(status.unsent());
                    status.sent += unsent.len() as u64;
                    status.trim(state.config.size(id::REPL_BACKLOG_SIZE) as u64);
                }
            }
            let is_idle = unsent.is_empty();
            tokio::select! {
                changed = feed.until(|status| status.client != client || is_idle && has_more(status)) => changed?,
                sent = poll_fn(|task| poll_socket(&mut self.stream, task, &mut self.input, &unsent)) => {
                    let sent = unsent.drain(..sent?).len();
                    self.count_sent(sent);
                }
                _ = ticks.tick() => {
                    let silent_ns = state.cluster.now_ns().saturating_sub(feed.status().heard_ns);
                    if Duration::from_nanos(silent_ns).as_secs() > state.config.size(id::REPL_TIMEOUT) as u64 {
                        return Err("it has been silent for repl-timeout".into());
                    }
                }
            }
        }
    }

    /// Waits until the feeds have all writes so far, and has the blocked request run again.
    pub(super) async fn await_feeds(&mut self) -> Turn {
        let (state, now_ns) = (&*self.worker.state, self.worker.state.cluster.now_ns());
        let feeds = state.exports.connected();
        feeds.iter().for_each(|feed| feed.wanted_ns.raise(now_ns));
        let current = feeds
            .iter()
            .map(|feed| feed.until(move |status| status.as_of_ns >= now_ns || status.phase != Phase::Online));
        // The request shows which feeds are behind.
        let _ = timeout(CATCH_UP_TIMEOUT, join_all(current)).await;
        if self.client.request.blocked.as_ref().is_some_and(|blocked| blocked.waiter.cancel()) {
            self.client.has_awaited_feeds = true;
            blocking::ask_again(state, &mut self.client);
        }
        self.resume()
    }
}

/// Ready once `input` has grown or some of `unsent` is written, with the number of those bytes.
fn poll_socket(
    stream: &mut Stream,
    task: &mut Context<'_>,
    input: &mut Vec<u8>,
    unsent: &[u8],
) -> Poll<Result<usize, String>> {
    if let Poll::Ready(read) = stream.poll_append(task, input) {
        read.map_err(|error| error.to_string())?;
        return Poll::Ready(if input.is_empty() { Err("the connection was closed".into()) } else { Ok(0) });
    }
    while !unsent.is_empty() {
        match std::task::ready!(stream.poll_write_ready(task)).and_then(|()| stream.try_write(unsent)) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            written => return Poll::Ready(written.map_err(|error| error.to_string())),
        }
    }
    Poll::Pending
}

/// What a follower sends: acknowledgements, and empty lines while it loads.
#[derive(Default)]
struct Requests {
    parser: StreamParser,
    unparsed: usize,
}

impl Requests {
    fn take(&mut self, state: &State, feed: &Feed, input: &[u8]) -> Result<(), String> {
        if input.is_empty() {
            return Ok(());
        }
        feed.change(|status| status.heard_ns = state.cluster.now_ns());
        self.parser.feed(input);
        self.unparsed += input.len();
        while let Some(unit) = self.parser.parse().map_err(|error| error.to_string())? {
            self.unparsed = 0;
            unit.commands.iter().for_each(|request| acknowledge(state, feed, request.as_args()));
        }
        if self.unparsed > MAX_REQUEST_BYTES { Err("it sends too long a request".into()) } else { Ok(()) }
    }
}

/// REPLCONF ACK offset [name value ...]. Other requests get no reply, which would become part of the stream.
fn acknowledge(state: &State, feed: &Feed, request: Args) {
    let value = |name| parse_u64(request.get(1 + request.iter().position(|word| is(word, name))?)?);
    let Some(offset) = value("ack") else { return };
    let was_syncing = feed.change(|status| {
        status.note_acknowledged(offset);
        if let Some(time) = value(standby::TIME) {
            status.note_time(time);
            feed.wanted_ns.raise(status.heard_ns);
        }
        std::mem::replace(&mut status.phase, Phase::Online) == Phase::Syncing
    });
    if was_syncing {
        tracing::info!("follower {} has its snapshot, and is sent the changes", feed.address());
        state.exports.note_synced(&feed.address());
    }
}
