//! Finds a gateway's cluster by the addresses in `join`: at its start, and whenever no member of its map answers. All nodes may have
//! moved, or a new cluster may have taken the place of the old one.

use super::super::sponsoring::{Sponsorship, Wanted};
use super::super::{Failure, Membership, decode, encode, identity, kind};
use crate::cluster::joining::Prepared;
use crate::cluster::link::{Identity, Sender, Tls};
use crate::cluster::numbered::Numbered;
use crate::state::cluster::gateways::Abilities;
use crate::state::cluster::protection::requires_certificates;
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
    grant: Sponsorship,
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
        // An empty node that is asked founds a cluster, and then the members of its former one could not call it back (`wiped.rs`).
        let may_be_alone = seeds.len() == 1 && self.state.cluster.map().members.len() <= 1;
        let ask = async |seed: &String| {
            self.ask_seed(seed, may_be_alone).await.map_err(|why| format!("cannot join by {seed}: {why}"))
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

    /// Asks as a node without a cluster, which any cluster with the right secret admits. If the seed `may_be_alone`, it is asked
    /// even if it has no cluster.
    async fn ask_seed(&self, seed: &str, may_be_alone: bool) -> Result<Found, Failure> {
        let (address, hint) = self.find(seed).await?;
        // The members may have given up TLS since this gateway began to follow them.
        let mut tls = self.state.cluster.tls().filter(|_| requires_certificates(&self.state.config));
        loop {
            let asked = self.ask_at(&address, tls, may_be_alone).await;
            match asked.map_err(|why| format!("{address}: {why}{hint}"))? {
                Some(found) => return Ok(found),
                None => tls = self.state.cluster.tls(),
            }
        }
    }

    /// `None` if the member has to be asked again, with TLS.
    async fn ask_at(
        &self,
        address: &str,
        tls: Option<Tls>,
        may_be_alone: bool,
    ) -> Result<Option<Found>, Failure> {
        let Identity { node, incarnation, password, .. } =
            transport::identity(&self.state).ok_or("this gateway has no identity")?;
        let me = Identity { password, tls, ..identity(node, incarnation, (0, 0)) };
        let asking = async {
            let link = transport::connect(&self.state, address, None, Purpose::Control, &me).await?;
            if link.peer().cluster == 0 && !may_be_alone {
                return Err("it has no cluster yet, and this gateway expects one of several nodes. To use that node alone, \
                            start the gateway again with no other address in `join`"
                    .into());
            }
            let sender = link.sender();
            tokio::select! {
                biased;
                found = self.ask_over(&sender, me.tls.is_some()) => found,
                end = link.run(|_, _| {}) => Err(end.to_string().into()),
            }
        };
        timeout(ANSWER_TIMEOUT, asking).await.unwrap_or_else(|_| Err("no answer in time".into()))
    }

    async fn ask_over(&self, link: &Sender, is_encrypted: bool) -> Result<Option<Found>, Failure> {
        // The map has the digests of passwords, so this comes first. Earlier releases refuse the question.
        if !is_encrypted
            && link.request(kind::WANTS_TLS, &[]).await.is_ok_and(|answer| decode(&answer).unwrap_or(false))
        {
            self.state.follow_tls(true);
            if self.state.cluster.tls().is_some() {
                return Ok(None);
            }
        }
        let Prepared::Cluster(name, key) = decode(&link.request(kind::PREPARE, &[]).await?)? else {
            return Err("it has no cluster yet, as is usual while new nodes start together".into());
        };
        let asked_ns = self.now_ns();
        let wanted = Wanted { abilities: Numbered(Abilities::OWN), ..Wanted::default() };
        let grant = decode(&link.request(kind::SPONSOR, &encode(&wanted)?).await?)?;
        Ok(Some(Found { cluster: (name, key), grant, asked_ns }))
    }
}
