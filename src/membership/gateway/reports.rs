//! A gateway's contact with the members other than its sponsor: it reports to all, and answers their questions.
//!
//! The reports also keep a link to each member open, so a change of sponsor needs no handshake.

use super::super::{Failure, Membership, decode, encode, kind};
use crate::broadcast::survey;
use crate::cluster::metadata::{Member, NodeId};
use crate::config::id;
use crate::ordered::VecMap;
use crate::server::jobs::Job;
use crate::state::cluster::gateways::{Profile, Question};
use crate::state::cluster::load::Load;
use crate::transaction::participant;
use crate::transport::names::Host;
use crate::worker::tasks::spawn_local;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a failure. A member that does not hear of this gateway takes its transactions for abandoned.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Membership {
    /// Keeps one task for the process of each member that is up.
    pub(super) async fn report_to_members(self: Rc<Self>) {
        let cluster = &self.state.cluster;
        let mut tasks: VecMap<(NodeId, u64), JoinHandle<()>> = VecMap::new();
        loop {
            let map = cluster.map();
            tasks.retain(|(node, process), task| {
                map.runs(*node, *process) || {
                    task.abort();
                    false
                }
            });
            for member in map.members.values().filter(|member| map.is_up(member.id)) {
                let begin = || spawn_local(Rc::clone(&self).report_to(member.clone()));
                tasks.entry((member.id, member.incarnation)).or_insert_with(begin);
            }
            cluster.newer(map.version).await;
        }
    }

    async fn report_to(self: Rc<Self>, member: Member) {
        let (cluster, mut address) = (&self.state.cluster, None);
        loop {
            if address.is_none() {
                address = self.address_as_seen_by(&member).await;
            }
            let profile = self.profile_at(address.clone().unwrap_or_default());
            let reporting = async { self.ask(member.id, kind::REPORT, &encode(&profile)?).await };
            let reported: Result<Result<_, Failure>, _> = timeout(2 * cluster.lease_time(), reporting).await;
            match &reported {
                Ok(Ok(_)) => cluster.contact.reached(member.id),
                // A link that cannot be opened is recorded with its own reason.
                Ok(Err(_)) => {}
                Err(_) => cluster.contact.failed(member.id, "it does not answer".into(), self.now_ns()),
            }
            sleep(if matches!(reported, Ok(Ok(_))) { REPORT_INTERVAL } else { RETRY_DELAY }).await;
        }
    }

    async fn address_as_seen_by(&self, member: &Member) -> Option<String> {
        let Member { mut host, port, .. } = self.me.borrow().clone();
        if host.is_empty() {
            host = self.own_address(Host::Node, &member.cluster_address()).await.ok()?.to_string();
        }
        Some(if port == 0 { host } else { format!("{host}:{port}") })
    }

    fn profile_at(&self, address: String) -> Profile {
        let Load { clients, requests_per_s, used_bytes, .. } = Load::of(&self.state);
        let zone = self.state.config.text(id::AVAILABILITY_ZONE).to_string();
        Profile {
            address,
            zone,
            version: env!("CARGO_PKG_VERSION").into(),
            clients,
            requests_per_s,
            used_bytes,
        }
    }

    /// Answers a member. This thread does so even while the workers are busy.
    pub(in crate::membership) async fn answer_member(&self, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        match decode(payload)? {
            Question::News => {
                self.state.cluster.sponsor.urgent.increase();
                Ok(Vec::new())
            }
            Question::Probe => Ok(Vec::new()),
            Question::IsRunning(number) => encode(&participant::is_running(&self.state, number)),
            Question::Survey(question) => {
                let (done, answer) = tokio::sync::oneshot::channel();
                self.jobs.hand_out(Job::Survey(survey::Asked { question, done }));
                Ok(answer.await?)
            }
        }
    }
}
