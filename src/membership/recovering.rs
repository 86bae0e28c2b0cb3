//! CLUSTER RECOVER FORCE: the survivors of a lost majority become the cluster.
//!
//! The node that got the command surveys all members. Those that answer are the survivors, and promise to take part in no
//! other recovery meanwhile. The one with the latest log works out the new metadata (`cluster/recovery.rs`) and forces them
//! on the group (`cluster/consensus/forcing.rs`). The cluster keeps its identifier, so the survivors' files stay valid.

use super::leading::HEARTBEAT_INTERVAL;
use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::consensus::{Consensus, Progress};
use crate::cluster::metadata::{Member, NodeId, PARTITIONS};
use crate::cluster::recovery::{self, EXPELLED, Holding, Losses};
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::replication::Role;
use crate::transport::control;
use crate::worker::tasks::erased;
use serde::{Deserialize, Serialize};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

/// How long a member may take to answer a survey, unless leases are longer; and then to answer as it would a client.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a promise lasts after the survey's end, if it is not released.
const PROMISE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the reply waits for this node to serve again.
const SERVING_TIMEOUT: Duration = Duration::from_secs(10);

/// A request about a recovery.
#[derive(Serialize, Deserialize)]
enum Request {
    /// Answer with a [`Report`], and take part in no recovery but this one.
    Survey(u64),
    /// That recovery has ended.
    Release(u64),
    /// Lead that recovery, as your log is the latest. These members do not answer.
    Lead(u64, VecSet<NodeId>),
}

/// What a survivor tells about itself.
#[derive(Serialize, Deserialize)]
struct Report {
    progress: Progress,
    has_lease: bool,
    holdings: Vec<Option<Holding>>,
}

type Reports = VecMap<NodeId, Report>;

impl Membership {
    /// Carries out the CLUSTER RECOVERs of clients, one after the other.
    pub(super) async fn recover_for_admins(self: Rc<Self>) {
        loop {
            for done in self.state.cluster.recoveries.receive().await {
                let recovered = self.recover(fastrand::u64(1..), VecSet::new()).await;
                // The client's next request should find the cluster at work.
                let (cluster, until) = (&self.state.cluster, Instant::now() + SERVING_TIMEOUT);
                while recovered.is_ok()
                    && (!cluster.has_lease() || cluster.is_learning())
                    && Instant::now() < until
                {
                    sleep(HEARTBEAT_INTERVAL).await;
                }
                done(recovered.map_err(|why| why.to_string()));
            }
        }
    }

    /// Answers another survivor.
    pub(super) async fn answer_recovery(self: &Rc<Self>, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        match decode(payload)? {
            Request::Survey(number) => encode(&self.report(number).await.map_err(|why| why.to_string())),
            Request::Release(number) => {
                self.release(number);
                Ok(Vec::new())
            }
            Request::Lead(number, silent) => encode(&self.recover(number, silent).await?),
        }
    }

    /// Runs the recovery `number`, without asking the `silent` members; returns what it has done.
    async fn recover(self: &Rc<Self>, number: u64, mut silent: VecSet<NodeId>) -> Result<String, Failure> {
        let consensus = self.consensus().ok_or("this node has not been let into a cluster")?;
        let mut reports = Reports::new();
        let outcome = self.survey_and_force(&consensus, number, &mut silent, &mut reports).await;
        self.release(number);
        for node in reports.keys().filter(|node| **node != self.id()) {
            // A promise also ends by itself.
            let _ =
                timeout(PROBE_TIMEOUT, self.ask(*node, kind::RECOVER, &encode(&Request::Release(number))?))
                    .await;
        }
        outcome
    }

    async fn survey_and_force(
        self: &Rc<Self>,
        consensus: &Consensus,
        number: u64,
        silent: &mut VecSet<NodeId>,
        reports: &mut Reports,
    ) -> Result<String, Failure> {
        let mut until = None;
        loop {
            self.survey(consensus, number, silent, reports).await?;
            let last = reports[&self.id()].progress.last;
            let latest = reports.iter().max_by_key(|(_, report)| report.progress.last);
            let later = latest.filter(|(_, report)| report.progress.last > last).map(|(node, _)| *node);
            let is_leased = reports.values().any(|report| report.has_lease);
            // Which members vote is known from the latest log. In a cluster at work, that changes all the time.
            if (later.is_none() || is_leased) && consensus.is_quorum(|node| reports.contains_key(&node)) {
                return Err("most voters can be reached, so the cluster goes on by itself. CLUSTER FORGET removes nodes \
                            that are gone"
                    .into());
            }
            // Leases outlast their leader for a moment. One that is renewed shows a majority that this node does not reach.
            if is_leased {
                let longest = 2 * self.state.cluster.lease_time();
                if Instant::now() > *until.get_or_insert_with(|| Instant::now() + longest) {
                    return Err(
                        "a node still gets leases, so most voters are at work: see CLUSTER STATUS".into()
                    );
                }
                sleep(HEARTBEAT_INTERVAL).await;
            } else if let Some(node) = later {
                let request = encode(&Request::Lead(number, silent.clone()))?;
                return decode(&self.ask(node, kind::RECOVER, &request).await?);
            } else {
                return self.force(consensus, reports).await;
            }
        }
    }

    /// Asks all members but the `silent` ones, and adds each to those or to the `reports`.
    async fn survey(
        self: &Rc<Self>,
        consensus: &Consensus,
        number: u64,
        silent: &mut VecSet<NodeId>,
        reports: &mut Reports,
    ) -> Result<(), Failure> {
        let map = consensus.latest_metadata()?;
        if !map.members.contains_key(&self.id()) {
            return Err("this node is no member: send the command to another one".into());
        }
        reports.insert(self.id(), self.report(number).await?);
        let mut asking = JoinSet::new();
        for member in map.members.into_values().filter(|it| it.id != self.id() && !silent.contains(&it.id)) {
            let this = Rc::clone(self);
            asking.spawn_local(erased(async move { (this.report_of(&member, number).await, member) }));
        }
        let mut outcome = Ok(());
        for (report, member) in asking.join_all().await {
            match report {
                Ok(Some(report)) => drop(reports.insert(member.id, report)),
                Ok(None) => {
                    reports.remove(&member.id);
                    silent.insert(member.id);
                }
                Err(why) => outcome = Err(format!("node {}: {why}", member.name()).into()),
            }
        }
        outcome
    }

    /// The report of `member`; `None` if it is gone. It is an error if it runs but cannot take part.
    async fn report_of(&self, member: &Member, number: u64) -> Result<Option<Report>, Failure> {
        let (address, request) = (member.cluster_address(), encode(&Request::Survey(number))?);
        let asked = self.links.ask(&address, Some(member.id), kind::RECOVER, &request);
        let began = Instant::now();
        match timeout(SURVEY_TIMEOUT.max(self.state.cluster.lease_time()), asked).await {
            Ok(Ok(answer)) => return Ok(Some(decode::<Result<Report, String>>(&answer)??)),
            Ok(Err(error)) if control::Expelled::is_cause_of(&error) => return Err(EXPELLED.into()),
            Ok(Err(_)) if began.elapsed() < PROBE_TIMEOUT => return Ok(None),
            _ => {}
        }
        // A node answers clients, but no other nodes, while it loads its data.
        let tls = self.state.cluster.identity().and_then(|identity| identity.tls);
        let address = format!("{}:{}", member.host, member.client_port(tls.is_some()));
        match timeout(PROBE_TIMEOUT, control::nodes(&self.state, &address, "", tls.as_ref())).await {
            Ok(Ok(answer)) if !answer.is_empty() => {
                Err("it runs but does not answer other nodes, and may be loading its data: wait for it, or stop it".into())
            }
            _ => Ok(None),
        }
    }

    /// This node's report, and its promise, for the recovery `number`.
    async fn report(&self, number: u64) -> Result<Report, Failure> {
        // A node answers a moment before it has opened its file.
        let until = Instant::now() + PROBE_TIMEOUT;
        while self.consensus().is_none() && Instant::now() < until {
            sleep(HEARTBEAT_INTERVAL).await;
        }
        let consensus = self.consensus().ok_or("it is starting: ask again")?;
        let now = Instant::now();
        if self.promise.get().is_some_and(|(other, until)| other != number && now < until) {
            return Err("another CLUSTER RECOVER is under way".into());
        }
        self.promise.set(Some((number, now + self.state.cluster.lease_time() + PROMISE_TIMEOUT)));
        // A command may hold a partition for long, and this thread renews leases.
        let state = Arc::clone(&self.state);
        let holdings = spawn_blocking(move || (0..=u8::MAX).map(|at| holding(&state, at)).collect()).await?;
        Ok(Report { progress: consensus.progress(), has_lease: self.state.cluster.has_lease(), holdings })
    }

    fn release(&self, number: u64) {
        self.promise.set(self.promise.get().filter(|(other, _)| *other != number));
    }

    /// Makes the nodes that have given `reports` the cluster.
    async fn force(&self, consensus: &Consensus, reports: &Reports) -> Result<String, Failure> {
        let mut map = consensus.latest_metadata()?;
        let gone = map.members.values().filter(|member| !reports.contains_key(&member.id));
        let gone: Vec<String> = gone.map(Member::name).collect();
        let survivors = reports.iter().map(|(node, report)| (*node, report.holdings.clone())).collect();
        let Losses { empty, stale } = recovery::recover(&mut map, &survivors)?;
        let all: Vec<Progress> = reports.values().map(|report| report.progress).collect();
        consensus.force(&map, &all).await?;
        let summary = format!(
            "the cluster goes on with {} of its {} nodes. Of {PARTITIONS} partitions, {empty} begin anew, empty, and {stale} \
             go on from a copy that was not in sync",
            map.members.len(),
            map.members.len() + gone.len()
        );
        tracing::warn!(
            "CLUSTER RECOVER: {summary}. These nodes are no members any more: {}",
            gone.join(", ")
        );
        Ok(summary)
    }
}

/// This node's copy of partition `number`, if that is complete.
fn holding(state: &State, number: u8) -> Option<Holding> {
    let Some(partition) = state.keyspace.enter_unless_scripted(number) else {
        // Scripts run on the primary.
        return Some(Holding { last: (u64::MAX, 0), epoch: u64::MAX });
    };
    let own = partition.replication.as_deref()?;
    let is_complete =
        own.is_whole && (own.restored.is_some() || own.role != Role::None) || partition.has_fallback();
    let epoch = if own.restored.is_some() { own.made_in } else { own.epoch };
    is_complete.then_some(Holding { last: (own.made_in, own.sequence), epoch })
}
