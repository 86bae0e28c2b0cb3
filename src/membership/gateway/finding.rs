//! Finds a gateway's cluster by the addresses in `join`: at its start, and whenever no member of its map answers. All nodes may have
//! moved, or a new cluster may have taken the place of the old one.

use super::super::sponsoring::{Grant, Wanted};
use super::super::{Failure, Membership, decode, encode, identity, kind};
use crate::cluster::joining::Prepared;
use crate::cluster::link::{Identity, Sender};
use crate::transport::control::ANSWER_TIMEOUT;
use crate::transport::{self, Purpose};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The pause between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// For how long no member must have answered, in ns.
const SILENCE_NS: u64 = 2_000_000_000;
/// How much longer they get before another cluster is followed. They may be coming back together with the network.
const LAST_CHANCE: Duration = Duration::from_secs(1);
/// How often the log repeats why no cluster is found, in ns.
const LOG_INTERVAL_NS: u64 = 10_000_000_000;

/// What a member has answered to a gateway that knows nothing.
struct Found {
    /// The name of its cluster, and the key.
    cluster: (u64, u128),
    grant: Grant,
    asked_ns: u64,
}

impl Membership {
    pub(super) async fn find_cluster(self: Rc<Self>, seeds: Vec<String>) {
        let (cluster, asks) = (&self.state.cluster, seeds.join(" "));
        cluster.contact.joining(&asks, "", self.now_ns());
        let mut quiet_until_ns = 0;
        loop {
            if self.is_lost()
                && let Err(why) = self.follow_any(&seeds).await
            {
                if !cluster.map().is_founded() {
                    cluster.contact.joining(&asks, &why.to_string(), self.now_ns());
                }
                if self.is_lost() && self.now_ns() >= quiet_until_ns {
                    quiet_until_ns = self.now_ns() + LOG_INTERVAL_NS;
                    tracing::warn!("{why}; it is tried again");
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn is_lost(&self) -> bool {
        !self.state.cluster.map().is_founded() || self.now_ns() - self.heard.answer_ns.get() > SILENCE_NS
    }

    /// Takes the map from the first of the `seeds` that has one.
    async fn follow_any(self: &Rc<Self>, seeds: &[String]) -> Result<(), Failure> {
        let ask = async |seed: &String| {
            self.ask_seed(seed).await.map_err(|why| format!("cannot join by {seed}: {why}"))
        };
        let (mut asked, mut failures) = (FuturesUnordered::from_iter(seeds.iter().map(ask)), Vec::new());
        while let Some(found) = asked.next().await {
            match found {
                Ok(found) => return self.follow(found).await,
                Err(why) => failures.push(why),
            }
        }
        Err(failures.join("; ").into())
    }

    async fn follow(self: &Rc<Self>, found: Found) -> Result<(), Failure> {
        let before = self.state.cluster.map().cluster;
        if ![0, found.cluster.0].contains(&before) {
            sleep(LAST_CHANCE).await;
            if !self.is_lost() {
                return Ok(());
            }
            tracing::warn!(
                "no member of cluster {before:016x} answers, and `join` leads to cluster {:016x}: this gateway follows that",
                found.cluster.0
            );
            self.start_over().await;
        }
        self.identify(found.cluster);
        // Only its map matters here, as the lease comes from a sponsor.
        let _ = self.take_grant(found.grant, found.asked_ns).await;
        self.heard.answer_ns.set(self.now_ns());
        self.state.cluster.sponsor.urgent.increase();
        Ok(())
    }

    /// Asks as a node without a cluster, which any cluster with the right secret admits.
    async fn ask_seed(&self, seed: &str) -> Result<Found, Failure> {
        let (address, hint) = self.find(seed).await?;
        let Identity { node, incarnation, password, tls, .. } =
            transport::identity(&self.state).ok_or("this gateway has no identity")?;
        let me = Identity { password, tls, ..identity(node, incarnation, (0, 0)) };
        let asking = async {
            let link = transport::connect(&self.state, &address, None, Purpose::Control, &me).await?;
            let sender = link.sender();
            tokio::select! {
                biased;
                found = self.ask_over(&sender) => found,
                end = link.run(|_, _| {}) => Err(end.to_string().into()),
            }
        };
        let found = timeout(ANSWER_TIMEOUT, asking).await.unwrap_or_else(|_| Err("no answer in time".into()));
        found.map_err(|why| format!("{address}: {why}{hint}").into())
    }

    async fn ask_over(&self, link: &Sender) -> Result<Found, Failure> {
        let Prepared::Cluster(name, key) = decode(&link.request(kind::PREPARE, &[]).await?)? else {
            return Err("it has no cluster yet, as is usual while new nodes start together".into());
        };
        let asked_ns = self.now_ns();
        let grant = decode(&link.request(kind::SPONSOR, &encode(&Wanted::default())?).await?)?;
        Ok(Found { cluster: (name, key), grant, asked_ns })
    }
}
