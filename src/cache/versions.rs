//! Versions: changing a value only if nobody else has. None of this reads the near cache.

use super::named::Changes;
use super::request::{Options, Request, integer, pair, string};
use super::{Auto, Cache, Codec, Error, value};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_protocol::resp::Reply;

/// The version of a value, which every change replaces. It is the number that `ITEM.GET` and memcached's `gets` show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Version(pub u64);

impl Version {
    /// The version of a key that does not exist.
    pub const MISSING: Version = Version(0);
}

/// The answer of [`Cache::get_if_newer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Newer<T> {
    /// The key still has the given version.
    Unchanged,
    /// The key has this value and this version.
    Changed(T, Version),
    /// There is no such key.
    Missing,
}

impl<T> Newer<T> {
    pub(super) fn changed(self) -> Option<(T, Version)> {
        match self {
            Newer::Changed(value, version) => Some((value, version)),
            Newer::Unchanged | Newer::Missing => None,
        }
    }
}

/// What [`modify`](crate::Cache::modify) does to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op<V> {
    /// Store this value.
    Set(V),
    /// Remove the key.
    Remove,
    /// Leave it as it is.
    Keep,
}

impl Cache {
    /// The value of `key` and its version.
    pub async fn get_versioned<T: DeserializeOwned>(&self, key: &str) -> Result<Option<(T, Version)>, Error> {
        Ok(self.get_if_newer(key, Version::MISSING).await?.changed())
    }

    /// The value of `key`, unless it still has the version `known`.
    pub async fn get_if_newer<T: DeserializeOwned>(
        &self,
        key: &str,
        known: Version,
    ) -> Result<Newer<T>, Error> {
        self.read_newer(key.as_bytes(), known, value::decode).await
    }

    pub(super) async fn read_newer<T>(
        &self,
        key: &[u8],
        known: Version,
        decode: impl Fn(&[u8]) -> Result<T, Error>,
    ) -> Result<Newer<T>, Error> {
        Ok(match self.read_newer_bytes(key, known).await? {
            Newer::Changed(bytes, version) => Newer::Changed(decode(&bytes)?, version),
            Newer::Unchanged => Newer::Unchanged,
            Newer::Missing => Newer::Missing,
        })
    }

    async fn read_newer_bytes(&self, key: &[u8], known: Version) -> Result<Newer<Vec<u8>>, Error> {
        let reply = self.named.read(Request::new("ITEM.GET").arg(key).arg("IFNEWER").number(known.0)).await?;
        if reply == Reply::Null {
            return Ok(Newer::Missing);
        }
        let [bytes, version] = pair(reply)?;
        let Some(bytes) = string(bytes)? else { return Ok(Newer::Unchanged) };
        Ok(Newer::Changed(bytes, Version(integer(version)? as u64)))
    }

    /// Stores `value` at `key` if that has the `expected` version, and returns the new one; else [`Error::Conflict`].
    /// The key keeps its lifetime and its tags, unless `options` has others.
    pub async fn set_if_version<T: Serialize + ?Sized>(
        &self,
        key: &str,
        expected: Version,
        value: &T,
        options: &Options,
    ) -> Result<Version, Error> {
        self.store(key.as_bytes(), expected, value::encode(value)?, options).await
    }

    /// Replaces the value of `key` by what `change` makes of it, and returns that. If somebody else changes the key in
    /// between, `change` is called again with their value. The key keeps its lifetime and its tags, unless `options`
    /// has others.
    pub async fn update<T: Serialize + DeserializeOwned>(
        &self,
        key: &str,
        options: &Options,
        change: impl FnMut(Option<T>) -> T,
    ) -> Result<T, Error> {
        self.replace(key.as_bytes(), &Auto, options, change).await
    }

    /// [`Cache::update`] for any key and `codec`.
    pub(super) async fn replace<T>(
        &self,
        key: &[u8],
        codec: &impl Codec<T>,
        options: &Options,
        mut change: impl FnMut(Option<T>) -> T,
    ) -> Result<T, Error> {
        match self.modify(key, codec, options, |old| Op::Set(change(old))).await? {
            Op::Set(new) => Ok(new),
            Op::Remove | Op::Keep => unreachable!("only a value was offered"),
        }
    }

    /// Does to `key` what `choose` says for its value, until nobody has changed that in between.
    pub(super) async fn modify<T>(
        &self,
        key: &[u8],
        codec: &impl Codec<T>,
        options: &Options,
        mut choose: impl FnMut(Option<T>) -> Op<T>,
    ) -> Result<Op<T>, Error> {
        self.named.host.check_process()?;
        let _turn = self.named.updates.take(key).await;
        loop {
            let (old, version) = self.read_newer_bytes(key, Version::MISSING).await?.changed().unzip();
            let op =
                choose(old.as_deref().map(|bytes| codec.decode(bytes)).transpose().map_err(Error::Decode)?);
            let done = match op {
                Op::Set(ref new) => {
                    let bytes = codec.encode(new).map_err(Error::Encode)?;
                    self.store(key, version.unwrap_or(Version::MISSING), bytes, options).await.map(drop)
                }
                Op::Remove if let Some(old) = &old => self.remove_if_equal(key, old).await,
                Op::Remove | Op::Keep => Ok(()),
            };
            if !matches!(done, Err(Error::Conflict)) {
                return done.map(|()| op);
            }
        }
    }

    async fn remove_if_equal(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let request = Request::new("DELEX").arg(key).arg("IFEQ").arg(value);
        let removed = integer(self.named.write(request, Changes::Key(key)).await?)?;
        if removed == 1 { Ok(()) } else { Err(Error::Conflict) }
    }

    /// Stores `value` if `key` has the `expected` version.
    pub(super) async fn store(
        &self,
        key: &[u8],
        expected: Version,
        value: Vec<u8>,
        options: &Options,
    ) -> Result<Version, Error> {
        self.named.check_size(&value).await?;
        let request = Request::new("ITEM.SET").arg(key).number(expected.0).arg(value).options(options);
        Ok(Version(integer(self.named.write(request, Changes::Key(key)).await?)? as u64))
    }
}
