//! Change events: a subscription to the cache's keyspace notifications.
//!
//! These say nothing of flushes and of what a failed link has lost. Client tracking in broadcast mode does, so the
//! connection also tracks a prefix that no text has.

use super::connection::Connection;
use super::feed::{Feed, Source};
use super::named::{CLOSED, Named};
use super::request::{Request, name};
use super::{Cache, Error};
use crate::config::{id, notify};
use futures_util::{Stream, StreamExt};
use shoal_protocol::resp::Reply;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

const NEEDED_CLASSES: i64 =
    notify::KEYSPACE | notify::GENERIC | notify::STRING | notify::EXPIRED | notify::EVICTED;
/// No UTF-8 begins like this.
const NO_PREFIX: &[u8] = b"\xff\xff";

/// What has happened to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event<K = String> {
    /// The key was created, or has another value.
    Written(K),
    /// The key was removed.
    Removed(K),
    /// The key has expired.
    Expired(K),
    /// The key was evicted.
    Evicted(K),
    /// Any key may have changed without an event: a database was flushed, a link to another node has ended or begun, or
    /// more events were left unread than `client-output-buffer-limit pubsub` allows.
    Missed,
}

/// The events of a cache, from all nodes. As a [`Stream`], it ends after an error that would only come again, such as [`Error::Stopped`].
pub struct Events<K = String> {
    cache: Cache,
    feed: Feed<Event<Vec<u8>>>,
    /// `None` leaves the key's events out.
    to_key: fn(&[u8]) -> Option<K>,
}

struct Subscription {
    named: Arc<Named>,
    pattern: Vec<u8>,
    /// `None` after the node has closed it.
    connection: Option<Connection>,
}

impl Cache {
    /// Subscribes to the changes of all keys that begin with `prefix`, whoever makes them. This needs the directive
    /// `notify-keyspace-events KA`.
    ///
    /// ```
    /// use shoal::cache::Event;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let mut config = shoal::config::Config::default();
    /// # for (name, value) in [("port", "0"), ("memcached-port", "0"), ("cache", "shop db=1")] {
    /// #     config.set(name, value)?;
    /// # }
    /// config.set("notify-keyspace-events", "KA")?;
    /// let node = shoal::Node::start(config)?;
    /// let shop = node.cache("shop");
    ///
    /// let mut events = shop.events("price:").await?;
    /// shop.set("price:tea", &3.5).await?;
    /// assert_eq!(events.next().await?, Event::Written("price:tea".into()));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn events(&self, prefix: &str) -> Result<Events, Error> {
        self.subscribe(prefix.as_bytes(), |key| Some(name(key))).await
    }

    /// [`Cache::events`] for any keys.
    pub(super) async fn subscribe<K>(
        &self,
        prefix: &[u8],
        to_key: fn(&[u8]) -> Option<K>,
    ) -> Result<Events<K>, Error> {
        let mut pattern = Vec::new();
        for byte in prefix {
            if b"*?[]\\".contains(byte) {
                pattern.push(b'\\');
            }
            pattern.push(*byte);
        }
        pattern.push(b'*');
        let mut subscription = Subscription { named: Arc::clone(&self.named), pattern, connection: None };
        subscription.subscribe().await?;
        Ok(Events { cache: self.clone(), feed: Feed::new(subscription), to_key })
    }
}

impl<K> Events<K> {
    /// Waits for the next event. None is lost if this is cancelled.
    pub async fn next(&mut self) -> Result<Event<K>, Error> {
        self.feed.resume();
        StreamExt::next(self).await.expect("a subscription has no end")
    }
}

impl<K> Stream for Events<K> {
    type Item = Result<Event<K>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(event) = ready!(self.feed.poll(task)?) {
            if let Some(event) = event.with_key(self.to_key) {
                return Poll::Ready(Some(Ok(event)));
            }
        }
        Poll::Ready(None)
    }
}

impl Source for Subscription {
    type Item = Event<Vec<u8>>;

    async fn next(&mut self) -> Result<Option<Self::Item>, Error> {
        loop {
            let db = self.named.db().await?;
            let Some(connection) = self.connection.as_mut().filter(|connection| connection.db == db) else {
                return self.subscribe().await.map(|()| Some(Event::Missed));
            };
            match connection.receive(&self.named.host).await? {
                Some(Reply::Push(push)) => {
                    if let Some(event) = Event::of_push(&push) {
                        return Ok(Some(event));
                    }
                }
                _ => self.connection = None,
            }
        }
    }
}

impl Subscription {
    async fn subscribe(&mut self) -> Result<(), Error> {
        // A node that returns closes its subscribers whenever a member says that it has missed messages, which each may do twice.
        let members = self.named.host.state.cluster.map().members.len();
        for _ in 0..=2 * members {
            self.connection = self.connect().await?;
            if self.connection.is_some() {
                return Ok(());
            }
        }
        Err(Error::Unavailable(CLOSED.into()))
    }

    /// A subscribed connection; `None` if the node has closed it.
    async fn connect(&mut self) -> Result<Option<Connection>, Error> {
        let (host, db) = (&self.named.host, self.named.db().await?);
        if host.state.config.int(id::NOTIFY_KEYSPACE_EVENTS) & NEEDED_CLASSES != NEEDED_CLASSES {
            return Err(Error::EventsOff);
        }
        let mut connection = Connection::open(host, db, None);
        connection.send(&[
            Request::new("HELLO").arg("3"),
            Request::new("CLIENT").args(&["TRACKING", "ON", "BCAST", "PREFIX"]).arg(NO_PREFIX),
            Request::new("PSUBSCRIBE")
                .arg([format!("__keyspace@{db}__:").as_bytes(), &self.pattern].concat()),
        ]);
        while let Some(reply) = connection.receive(host).await? {
            match reply {
                Reply::Error(text) => return Err(Error::of_reply(&text)),
                Reply::Push(push) if matches!(&push[..], [Reply::Bulk(kind), ..] if kind == b"psubscribe") => {
                    return Ok(Some(connection));
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

impl Event<Vec<u8>> {
    fn with_key<K>(self, to_key: fn(&[u8]) -> Option<K>) -> Option<Event<K>> {
        match self {
            Event::Written(key) => to_key(&key).map(Event::Written),
            Event::Removed(key) => to_key(&key).map(Event::Removed),
            Event::Expired(key) => to_key(&key).map(Event::Expired),
            Event::Evicted(key) => to_key(&key).map(Event::Evicted),
            Event::Missed => Some(Event::Missed),
        }
    }

    /// The event that a push tells of, if any.
    fn of_push(push: &[Reply]) -> Option<Self> {
        let (channel, what) = match push {
            [_invalidate, Reply::Null] => return Some(Event::Missed),
            [_pmessage, _pattern, Reply::Bulk(channel), Reply::Bulk(what)] => (channel, what),
            _ => return None,
        };
        let key = channel.splitn(2, |byte| *byte == b':').nth(1)?.to_vec();
        match &what[..] {
            b"del" | b"rename_from" | b"move_from" => Some(Event::Removed(key)),
            b"expired" => Some(Event::Expired(key)),
            b"evicted" => Some(Event::Evicted(key)),
            b"expire" | b"persist" | b"tag" | b"new" | b"keymiss" => None,
            _ => Some(Event::Written(key)),
        }
    }
}

impl<K> fmt::Debug for Events<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").field("cache", &self.cache.name()).finish_non_exhaustive()
    }
}
