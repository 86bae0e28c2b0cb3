//! Reads and writes the keys of a server, or of a whole Redis Cluster, where it follows MOVED and ASK.

use super::indexes::{self, Described};
use super::redirection::{ASKING, Owners, Redirection};
use super::topology::{self, Shard};
use super::{Address, Client, ClientError, Endpoint, mentions};
use crate::state::keyspace::partition::slot;
use crate::state::unix_ms;
use crate::text::error_code::ErrorCode;
use shoal_protocol::resp::{Reply, parse_u64};
use std::collections::BTreeMap;

/// How often a key is asked for at the node to which the last one points.
const MAX_REDIRECTIONS: usize = 16;
/// The bytes that the values of one [`Deployment::dump`] should take, and the bounds of their number.
const BATCH_BYTES: usize = 4 << 20;
const FIRST_BATCH_KEYS: usize = 4;
const MAX_BATCH_KEYS: usize = 500;
/// So many databases are looked at even if INFO does not list them.
const USUAL_DATABASES: usize = 16;

/// A value as DUMP gives it.
pub(crate) struct Dump {
    pub(crate) payload: Vec<u8>,
    /// When the key expires, as Unix time in ms.
    pub(crate) expires_at: Option<i64>,
}

/// How far a walk over the keys of a database has come.
#[derive(Default)]
pub(crate) struct Cursor {
    /// The servers that are left, the present one last; `None` at the start.
    servers: Option<Vec<Address>>,
    at: u64,
}

struct Server {
    client: Client,
    /// The selected database, if it is known.
    db: Option<usize>,
}

/// A server, or the nodes of a cluster.
pub(crate) struct Deployment {
    /// How to connect. The address is that of the node that is first asked for the shards.
    pub(crate) endpoint: Endpoint,
    is_cluster: bool,
    /// Without a cluster, the server is the only one.
    shards: Vec<Shard>,
    /// By the places in `shards`.
    owners: Owners,
    servers: BTreeMap<Address, Server>,
    /// Whether PEXPIRETIME can be used, which Redis 6 lacks.
    tells_deadlines: bool,
    batch_keys: usize,
    /// How many connections have been given up, as they had failed or were closed.
    pub(crate) reconnections: usize,
}

impl Deployment {
    /// Connects, and finds out whether the server is a node of a cluster.
    pub(crate) async fn open(endpoint: Endpoint) -> Result<Deployment, ClientError> {
        let mut client = Client::connect(&endpoint).await?;
        let info = client.info().await?;
        let is_cluster = if info.is_shoal() {
            // Otherwise each node answers for all keys.
            let port = endpoint.address.port.to_string();
            client.directive("redirect").await?.is_some_and(|how| how == b"moved")
                || client.directive("cluster-client-port").await?.is_some_and(|own| own == port.as_bytes())
        } else {
            info.is_cluster()
        };
        let tells_deadlines = match client.call(["PEXPIRETIME", ""]).await? {
            Reply::Error(text) if ErrorCode::of(&text) == ErrorCode::NoAuth => {
                return Err(ClientError::Refused(text));
            }
            Reply::Error(text) => Redirection::is_like(&text),
            _ => true,
        };
        let mut deployment = Deployment {
            is_cluster,
            shards: vec![Shard { address: endpoint.address.clone(), ..Shard::default() }],
            owners: Owners::new(),
            servers: BTreeMap::new(),
            tells_deadlines,
            batch_keys: FIRST_BATCH_KEYS,
            reconnections: 0,
            endpoint,
        };
        deployment.refresh().await?;
        Ok(deployment)
    }

    /// Whether it is a cluster.
    pub(crate) fn is_cluster(&self) -> bool {
        self.is_cluster
    }

    /// The shards; a server that is no cluster is one, without slots.
    pub(crate) fn shards(&self) -> &[Shard] {
        &self.shards
    }

    /// The addresses of the primaries.
    pub(crate) fn primaries(&self) -> Vec<Address> {
        self.shards.iter().map(|shard| shard.address.clone()).collect()
    }

    /// Asks the nodes of a cluster for its shards, until one answers.
    pub(crate) async fn refresh(&mut self) -> Result<(), ClientError> {
        if !self.is_cluster {
            return Ok(());
        }
        let replicas =
            self.shards.iter().flat_map(|shard| &shard.replicas).map(|(_, address)| address.clone());
        let mut others: Vec<Address> = self.primaries().into_iter().chain(replicas).collect();
        others.retain(|other| *other != self.endpoint.address);
        let mut asked = self.endpoint.address.clone();
        self.shards = loop {
            match self.shards_told_by(&asked).await {
                Ok(shards) => break shards,
                Err(error) => asked = others.pop().ok_or(error)?,
            }
        };
        self.endpoint.address = asked;
        self.owners.learn(self.shards.iter().enumerate());
        Ok(())
    }

    async fn shards_told_by(&mut self, address: &Address) -> Result<Vec<Shard>, ClientError> {
        let reply = self.call(address, &["CLUSTER", "NODES"]).await?;
        let shards = match &reply {
            Reply::Bulk(text) => topology::parse(&String::from_utf8_lossy(text), address),
            _ => None,
        };
        shards.ok_or_else(|| ClientError::unexpected("CLUSTER NODES", reply))
    }

    /// Sends a request that concerns no database to one server.
    pub(crate) async fn call(
        &mut self,
        address: &Address,
        request: &[impl AsRef<[u8]>],
    ) -> Result<Reply, ClientError> {
        self.server(address).await?.client.call(request).await
    }

    /// The search indexes that any primary has in database `db`; `None` if they have no search.
    pub(crate) async fn indexes(&mut self, db: usize) -> Result<Option<Described>, ClientError> {
        let mut all = Described::new();
        for address in self.primaries() {
            let Some(client) = self.select(&address, db).await? else { continue };
            // Redis shows the indexes of database 0 in all others.
            if db == 0 || client.info().await?.is_shoal() {
                match indexes::describe(client).await {
                    Err(ClientError::Refused(text)) if mentions(&text, "unknown command") => return Ok(None),
                    described => all.extend(described?),
                }
            }
        }
        Ok(Some(all))
    }

    /// The databases that have keys, and how many.
    pub(crate) async fn databases(&mut self) -> Result<BTreeMap<usize, u64>, ClientError> {
        let mut all = BTreeMap::new();
        for address in self.primaries() {
            let info = self.server(&address).await?.client.info().await?;
            let listed: Vec<usize> =
                info.fields().filter_map(|(name, _)| name.strip_prefix("db")?.parse().ok()).collect();
            for db in (0..USUAL_DATABASES).chain(listed.iter().copied().filter(|db| *db >= USUAL_DATABASES)) {
                let client = match self.select(&address, db).await {
                    Ok(Some(client)) => client,
                    Ok(None) => continue,
                    Err(ClientError::Refused(_)) if db > 0 && !listed.contains(&db) => continue,
                    Err(error) => return Err(error),
                };
                match client.call(["DBSIZE"]).await? {
                    Reply::Int(..=0) => {}
                    Reply::Int(keys) => *all.entry(db).or_default() += keys.unsigned_abs(),
                    other => return Err(ClientError::unexpected("DBSIZE", other)),
                }
            }
        }
        Ok(all)
    }

    /// The next keys of database `db`; `None` after the last. As with SCAN, a key may come twice.
    pub(crate) async fn scan(
        &mut self,
        db: usize,
        cursor: &mut Cursor,
    ) -> Result<Option<Vec<Vec<u8>>>, ClientError> {
        let servers = cursor.servers.get_or_insert_with(|| self.primaries());
        let Some(address) = servers.last() else { return Ok(None) };
        let keys;
        (cursor.at, keys) = match self.select(address, db).await? {
            Some(client) => scan(client, cursor.at).await?,
            None => (0, Vec::new()),
        };
        if cursor.at == 0 {
            servers.pop();
        }
        Ok(Some(keys))
    }

    /// How many keys to give [`Deployment::dump`] at a time, by the size of the last values.
    pub(crate) fn batch_keys(&self) -> usize {
        self.batch_keys
    }

    /// The values of `keys` in database `db`.
    pub(crate) async fn dump(
        &mut self,
        db: usize,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Option<Dump>>, ClientError> {
        let expiry = if self.tells_deadlines { "PEXPIRETIME" } else { "PTTL" };
        let since_ms = if self.tells_deadlines { 0 } else { unix_ms() };
        let mut dumps = Vec::with_capacity(keys.len());
        for replies in self.ask(db, keys, ["DUMP", expiry]).await? {
            dumps.push(match replies {
                // The key may go between the two requests.
                [Reply::Null, _] | [_, Reply::Int(-2)] => None,
                [Reply::Bulk(payload), Reply::Int(ms)] => {
                    Some(Dump { payload, expires_at: (ms >= 0).then(|| ms.saturating_add(since_ms)) })
                }
                [other, _] => return Err(ClientError::unexpected("DUMP", other)),
            });
        }
        let bytes: usize = dumps.iter().flatten().map(|dump| dump.payload.len()).sum();
        let fitting = BATCH_BYTES * keys.len() / bytes.max(1);
        self.batch_keys = fitting.clamp(1, MAX_BATCH_KEYS.min(self.batch_keys * 2));
        Ok(dumps)
    }

    /// Those of `keys` that database `db` lacks.
    pub(crate) async fn lacking(
        &mut self,
        db: usize,
        keys: Vec<Vec<u8>>,
    ) -> Result<Vec<Vec<u8>>, ClientError> {
        let replies = self.ask(db, &keys, ["EXISTS"]).await?;
        Ok(keys
            .into_iter()
            .zip(replies)
            .filter(|(_, [reply])| *reply != Reply::Int(1))
            .map(|(key, _)| key)
            .collect())
    }

    /// For each key, the replies to `commands` on it, none of which is an error. They are null if there is no such
    /// database.
    async fn ask<const N: usize>(
        &mut self,
        db: usize,
        keys: &[Vec<u8>],
        commands: [&str; N],
    ) -> Result<Vec<[Reply; N]>, ClientError> {
        let queue =
            |client: &mut Client, at: usize, nth: usize| client.queue([commands[nth].as_bytes(), &keys[at]]);
        let all: Vec<[Reply; N]> = self.run(db, keys, queue).await?;
        match all.iter().flatten().find(|reply| matches!(reply, Reply::Error(_))) {
            Some(Reply::Error(text)) => Err(ClientError::Refused(text.clone())),
            _ => Ok(all),
        }
    }

    /// For each key, the replies to `N` requests at the server that has it. `queue` is given the place of the key and the
    /// number of the request. They are null if there is no such database.
    pub(crate) async fn run<const N: usize>(
        &mut self,
        db: usize,
        keys: &[impl AsRef<[u8]>],
        queue: impl Fn(&mut Client, usize, usize),
    ) -> Result<Vec<[Reply; N]>, ClientError> {
        let mut all: Vec<[Reply; N]> = keys.iter().map(|_| std::array::from_fn(|_| Reply::Null)).collect();
        // For each server, the places of its keys, and whether they need ASKING.
        let mut left: BTreeMap<Address, Vec<(usize, bool)>> = BTreeMap::new();
        let mut by_shard = vec![Vec::new(); self.shards.len()];
        for (at, key) in keys.iter().enumerate() {
            by_shard[self.owners.of(slot(key.as_ref()))].push((at, false));
        }
        for (shard, places) in self.shards.iter().zip(by_shard).filter(|(_, places)| !places.is_empty()) {
            left.entry(shard.address.clone()).or_default().extend(places);
        }
        let mut has_moved = false;
        for _ in 0..MAX_REDIRECTIONS {
            for (address, places) in std::mem::take(&mut left) {
                let Some(client) = self.select(&address, db).await? else { continue };
                for (&(at, is_asking), nth) in
                    places.iter().flat_map(|place| (0..N).map(move |nth| (place, nth)))
                {
                    if is_asking {
                        client.queue([ASKING]);
                    }
                    queue(client, at, nth);
                }
                let mut replies = client.replies().await?.into_iter();
                for (at, is_asking) in places {
                    all[at] = std::array::from_fn(|_| replies.nth(is_asking.into()).unwrap_or(Reply::Null));
                    if let Some(Reply::Error(text)) =
                        all[at].iter().find(|reply| matches!(reply, Reply::Error(_)))
                        && let Some(Redirection { to, is_ask }) =
                            Redirection::parse(text, slot(keys[at].as_ref()), &address)
                    {
                        left.entry(to).or_default().push((at, is_ask));
                        has_moved |= !is_ask;
                    }
                }
            }
            if left.is_empty() {
                if has_moved {
                    self.refresh().await?;
                }
                return Ok(all);
            }
        }
        Err(ClientError::Garbled("a key from node to node without end".into()))
    }

    /// The connection to a server, with database `db` selected; `None` if it has no such database.
    async fn select(&mut self, address: &Address, db: usize) -> Result<Option<&mut Client>, ClientError> {
        let server = self.server(address).await?;
        if server.db != Some(db) {
            server.db = None;
            match server.client.call(["SELECT", &db.to_string()]).await? {
                Reply::Error(text) if mentions(&text, "out of range") || mentions(&text, "cluster mode") => {
                    return Ok(None);
                }
                Reply::Error(text) if db > 0 => return Err(ClientError::Refused(text)),
                // A server that refuses SELECT has never left database 0.
                _ => server.db = Some(db),
            }
        }
        Ok(Some(&mut server.client))
    }

    /// The connection to a server; a new one if the last has failed or has been closed.
    async fn server(&mut self, address: &Address) -> Result<&mut Server, ClientError> {
        let is_usable = |server: &mut Server| server.client.is_answered() && server.client.is_quiet();
        if !self.servers.get_mut(address).is_some_and(is_usable) {
            self.reconnections += usize::from(self.servers.remove(address).is_some());
            let mut client =
                Client::connect(&Endpoint { address: address.clone(), ..self.endpoint.clone() }).await?;
            client.max_reply_bytes = u32::MAX as usize;
            self.servers.insert(address.clone(), Server { client, db: Some(0) });
        }
        Ok(self.servers.get_mut(address).expect("it was there or has been added"))
    }
}

/// One step of SCAN: the next cursor, and keys.
pub(crate) async fn scan(client: &mut Client, cursor: u64) -> Result<(u64, Vec<Vec<u8>>), ClientError> {
    let mut reply = client.call(["SCAN", &cursor.to_string(), "COUNT", "500"]).await?;
    if let Reply::Array(parts) = &mut reply
        && let [Reply::Bulk(next), Reply::Array(keys)] = &mut parts[..]
        && let Some(next) = parse_u64(next)
    {
        let keys = keys.drain(..).filter_map(|key| if let Reply::Bulk(key) = key { Some(key) } else { None });
        return Ok((next, keys.collect()));
    }
    Err(ClientError::unexpected("SCAN", reply))
}
