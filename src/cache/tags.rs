//! Tags: finding and removing keys by what they depend on.

use super::named::Changes;
use super::request::{Request, array, integer, name, string};
use super::{Cache, Error};
use shoal_protocol::resp::Reply;

/// Which keys several tags select.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Match {
    /// Those that have at least one of the tags.
    Any,
    /// Those that have all of them.
    All,
}

impl Cache {
    /// The tags of `key`, sorted; none if there is no such key.
    pub async fn tags(&self, key: &str) -> Result<Vec<String>, Error> {
        self.tags_of(key.as_bytes()).await
    }

    pub(super) async fn tags_of(&self, key: &[u8]) -> Result<Vec<String>, Error> {
        strings(self.named.read(Request::new("TAG.GET").arg(key)).await?).map(names)
    }

    /// Replaces the tags of `key`; returns whether it exists.
    pub async fn set_tags(&self, key: &str, tags: &[&str]) -> Result<bool, Error> {
        self.retag(key.as_bytes(), tags).await
    }

    pub(super) async fn retag(&self, key: &[u8], tags: &[&str]) -> Result<bool, Error> {
        let request = Request::new("TAG.SET").arg(key).args(tags);
        Ok(integer(self.named.write(request, Changes::Key(key)).await?)? == 1)
    }

    /// The keys with any or all of `tags`, from all nodes and in no order. An empty list of tags selects no key.
    pub async fn keys_tagged(&self, how: Match, tags: &[&str]) -> Result<Vec<String>, Error> {
        self.select(how, tags).await.map(names)
    }

    pub(super) async fn select(&self, how: Match, tags: &[&str]) -> Result<Vec<Vec<u8>>, Error> {
        if tags.is_empty() {
            return self.named.db().await.map(|_| Vec::new());
        }
        strings(self.named.read(selection("TAG.KEYS", how, tags)).await?)
    }

    /// Removes the keys with any or all of `tags` on all nodes; returns how many they were. An empty list of tags
    /// selects no key.
    pub async fn remove_tagged(&self, how: Match, tags: &[&str]) -> Result<u64, Error> {
        if tags.is_empty() {
            return self.named.db().await.map(|_| 0);
        }
        Ok(integer(self.named.write(selection("TAG.DEL", how, tags), Changes::Any).await?)? as u64)
    }
}

fn selection(command: &str, how: Match, tags: &[&str]) -> Request {
    let how = match how {
        Match::Any => "ANY",
        Match::All => "ALL",
    };
    Request::new(command).arg(how).args(tags)
}

fn strings(reply: Reply) -> Result<Vec<Vec<u8>>, Error> {
    array(reply)?.into_iter().map(|item| Ok(string(item)?.unwrap_or_default())).collect()
}

fn names(all: Vec<Vec<u8>>) -> Vec<String> {
    all.iter().map(|bytes| name(bytes)).collect()
}
