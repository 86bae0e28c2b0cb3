//! A session store for tower-sessions.

use super::{Cache, Error, Options};
use crate::state::unix_ms;
use async_trait::async_trait;
use std::time::Duration;
use tower_sessions::session::{Id, Record};
use tower_sessions::session_store::{self, Result};

/// Keeps the sessions of [`tower_sessions`] in a cache, as JSON under the keys `session:<id>`. It needs the feature
/// `tower-sessions`.
///
/// With `tombstone` set for the cache, a slow request cannot bring a session back after a logout. Give it a handle
/// without a near cache, so that a logout holds at all nodes at once.
///
/// ```
/// # let mut config = shoal::config::Config::default();
/// # config.set("port", "0")?;
/// # config.set("memcached-port", "0")?;
/// config.set("cache", "sessions db=1 policy=noeviction tombstone=10s")?;
/// let node = shoal::Node::start(config)?;
/// let store = shoal::cache::SessionStore::new(node.cache("sessions"));
/// let app: axum::Router = axum::Router::new().layer(tower_sessions::SessionManagerLayer::new(store));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct SessionStore {
    cache: Cache,
}

impl SessionStore {
    /// A store in `cache`.
    pub fn new(cache: Cache) -> SessionStore {
        SessionStore { cache }
    }
}

#[async_trait]
impl tower_sessions::SessionStore for SessionStore {
    async fn create(&self, record: &mut Record) -> Result<()> {
        while !self.cache.add(&key(&record.id), record, &options(record)).await? {
            record.id = Id::default();
        }
        Ok(())
    }

    async fn save(&self, record: &Record) -> Result<()> {
        Ok(self.cache.set_with(&key(&record.id), record, &options(record)).await?)
    }

    async fn load(&self, id: &Id) -> Result<Option<Record>> {
        // With `sliding` or `stale`, the key may outlive the session.
        Ok(self.cache.get(&key(id)).await?.filter(|record| left_ms(record) > 0))
    }

    async fn delete(&self, id: &Id) -> Result<()> {
        self.cache.remove(&key(id)).await?;
        Ok(())
    }
}

fn key(id: &Id) -> String {
    format!("session:{id}")
}

fn left_ms(record: &Record) -> i64 {
    (record.expiry_date.unix_timestamp_nanos() / 1_000_000) as i64 - unix_ms()
}

fn options(record: &Record) -> Options {
    Options::new().ttl(Duration::from_millis(left_ms(record).max(1) as u64))
}

impl From<Error> for session_store::Error {
    fn from(error: Error) -> session_store::Error {
        match error {
            Error::Encode(source) => session_store::Error::Encode(source.to_string()),
            Error::Decode(source) => session_store::Error::Decode(source.to_string()),
            other => session_store::Error::Backend(other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;
    use crate::config::Config;
    use tower_sessions::SessionStore as _;
    use tower_sessions::cookie::time::OffsetDateTime;

    #[tokio::test]
    async fn sessions_are_unique_expire_and_stay_deleted() {
        let mut config = Config::default();
        let cache = "sessions db=1 ttl=1h sliding=yes tombstone=1m";
        for (name, value) in [("port", "0"), ("memcached-port", "0"), ("workers", "1"), ("cache", cache)] {
            config.set(name, value).unwrap();
        }
        let node = Node::start(config).unwrap();
        let store = SessionStore::new(node.cache("sessions"));
        let (now, minute) = (OffsetDateTime::now_utc(), Duration::from_secs(60));
        let data = [("user".to_string(), "ada".into())].into();
        let mut record = Record { id: Id(i128::MIN), data, expiry_date: now + minute };
        let mut twin = record.clone();
        store.create(&mut record).await.unwrap();
        store.create(&mut twin).await.unwrap();
        assert!(record.id == Id(i128::MIN) && twin.id != record.id);
        assert_eq!(store.load(&record.id).await.unwrap().as_ref(), Some(&record));

        twin.expiry_date = now - minute;
        store.save(&twin).await.unwrap();
        assert_eq!(store.load(&twin.id).await.unwrap(), None);

        store.delete(&record.id).await.unwrap();
        store.save(&record).await.unwrap();
        assert_eq!(store.load(&record.id).await.unwrap(), None);

        node.stop();
        assert!(matches!(store.load(&record.id).await, Err(session_store::Error::Backend(_))));
    }
}
