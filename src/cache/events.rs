//! Change events: a subscription to the cache's keyspace notifications.
//!
//! These say nothing of flushes and of what a failed link has lost. Client tracking in broadcast mode does, so the
//! connection also tracks a prefix that no text has.

use super::connection::Connection;
use super::named::{CLOSED, Named};
use super::request::{Request, name};
use super::{Cache, Error};
use crate::config::{id, notify};
use shoal_protocol::resp::Reply;
use std::fmt;
use std::sync::Arc;

const NEEDED_CLASSES: i64 =
    notify::KEYSPACE | notify::GENERIC | notify::STRING | notify::EXPIRED | notify::EVICTED;
/// No UTF-8 begins like this.
const NO_PREFIX: &[u8] = b"\xff\xff";

/// What has happened to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The key was created, or has another value.
    Written(String),
    /// The key was removed.
    Removed(String),
    /// The key has expired.
    Expired(String),
    /// The key was evicted.
    Evicted(String),
    /// Any key may have changed without an event: a database was flushed, a link to another node has ended or begun, or
    /// more events were left unread than `client-output-buffer-limit pubsub` allows.
    Missed,
}

/// The events of a cache, from all nodes.
pub struct Events {
    named: Arc<Named>,
    pattern: String,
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
        let escaped =
            prefix.chars().flat_map(|c| "*?[]\\".contains(c).then_some('\\').into_iter().chain([c]));
        let pattern = escaped.chain(['*']).collect();
        let mut events = Events { named: Arc::clone(&self.named), pattern, connection: None };
        events.subscribe().await?;
        Ok(events)
    }
}

impl Events {
    /// Waits for the next event. None is lost if this is cancelled.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            let db = self.named.db().await?;
            let Some(connection) = self.connection.as_mut().filter(|connection| connection.db == db) else {
                return self.subscribe().await.map(|()| Event::Missed);
            };
            match connection.receive(&self.named.host).await? {
                Some(Reply::Push(push)) => {
                    if let Some(event) = Event::of_push(&push) {
                        return Ok(event);
                    }
                }
                _ => self.connection = None,
            }
        }
    }

    async fn subscribe(&mut self) -> Result<(), Error> {
        let (host, db) = (&self.named.host, self.named.db().await?);
        if host.state.config.int(id::NOTIFY_KEYSPACE_EVENTS) & NEEDED_CLASSES != NEEDED_CLASSES {
            return Err(Error::EventsOff);
        }
        let mut connection = Connection::open(host, db, None);
        connection.send(&[
            Request::new("HELLO").arg("3"),
            Request::new("CLIENT").args(&["TRACKING", "ON", "BCAST", "PREFIX"]).arg(NO_PREFIX),
            Request::new("PSUBSCRIBE").arg(format!("__keyspace@{db}__:{}", self.pattern)),
        ]);
        loop {
            match connection.receive(host).await?.ok_or_else(|| Error::Unavailable(CLOSED.into()))? {
                Reply::Error(text) => return Err(Error::of_reply(&text)),
                Reply::Push(push) if matches!(&push[..], [Reply::Bulk(kind), ..] if kind == b"psubscribe") => {
                    break;
                }
                _ => {}
            }
        }
        self.connection = Some(connection);
        Ok(())
    }
}

impl Event {
    /// The event that a push tells of, if any.
    fn of_push(push: &[Reply]) -> Option<Event> {
        let (channel, what) = match push {
            [_invalidate, Reply::Null] => return Some(Event::Missed),
            [_pmessage, _pattern, Reply::Bulk(channel), Reply::Bulk(what)] => (channel, what),
            _ => return None,
        };
        let key = name(channel.splitn(2, |byte| *byte == b':').nth(1)?);
        match &what[..] {
            b"del" | b"rename_from" | b"move_from" => Some(Event::Removed(key)),
            b"expired" => Some(Event::Expired(key)),
            b"evicted" => Some(Event::Evicted(key)),
            b"expire" | b"persist" | b"tag" | b"new" | b"keymiss" => None,
            _ => Some(Event::Written(key)),
        }
    }
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").field("cache", &self.named.name).finish_non_exhaustive()
    }
}
