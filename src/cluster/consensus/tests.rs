use super::*;
use crate::metadata::samples::member;
use crate::metadata::{Refusal, Setting};
use parking_lot::Mutex;
use shoal_base::ordered::VecSet;
use shoal_testkit::TempDir;
use std::collections::{HashMap, HashSet};

mod files;
mod links;
mod membership;
mod resizing;
mod slow;

const CLUSTER: u64 = 77;

/// A network within the process, which can be cut and lose messages.
#[derive(Clone, Default)]
struct Net {
    state: Arc<Mutex<NetState>>,
}

#[derive(Default)]
struct NetState {
    nodes: HashMap<NodeId, Consensus>,
    killed: HashSet<NodeId>,
    /// Pairs of sender and receiver between which no message passes.
    cut: HashSet<(NodeId, NodeId)>,
    /// The percentage of messages that are lost.
    lost: u32,
    /// Entries after this one are not delivered.
    last_index: Option<u64>,
    /// How long a message takes in each direction, and how much longer for each byte.
    delay: Duration,
    delay_per_byte: Duration,
    /// The bytes of all requests.
    sent: usize,
    /// The kinds of all requests.
    kinds: Vec<u8>,
}

#[derive(Clone)]
struct Wire {
    net: Net,
    from: NodeId,
}

impl Net {
    fn passes(&self, from: NodeId, to: NodeId) -> bool {
        let state = self.state.lock();
        !state.cut.contains(&(from, to)) && fastrand::u32(..100) >= state.lost
    }

    /// Cuts `nodes` off from all others.
    fn isolate(&self, nodes: &[NodeId]) {
        for other in 1..=9 {
            for node in nodes.iter().copied().filter(|_| !nodes.contains(&other)) {
                self.state.lock().cut.extend([(node, other), (other, node)]);
            }
        }
    }

    fn heal(&self) {
        self.state.lock().cut.clear();
    }
}

impl Transport for Wire {
    async fn call(&self, to: NodeId, _: &str, kind: u8, payload: Vec<u8>) -> io::Result<Vec<u8>> {
        let (delay, per_byte) = {
            let mut state = self.net.state.lock();
            state.sent += payload.len();
            state.kinds.push(kind);
            (state.delay, state.delay_per_byte)
        };
        tokio::time::sleep(Duration::from_micros(200) + delay + per_byte * payload.len() as u32).await;
        let node = {
            let state = self.net.state.lock();
            // Messages of a killed node arrive before its end is noticed, or never.
            let node = state.nodes.get(&to).filter(|_| !state.killed.contains(&self.from));
            node.cloned().ok_or(io::ErrorKind::ConnectionRefused)?
        };
        if let (APPEND, Some(last)) = (kind, self.net.state.lock().last_index) {
            let request: openraft::raft::AppendEntriesRequest<Types> = decode(&payload)?;
            if request.entries.iter().any(|entry| entry.log_id.index > last) {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
        }
        if !self.net.passes(self.from, to) {
            return std::future::pending().await;
        }
        let answer = node.handle(kind, &payload).await;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        if !self.net.passes(to, self.from) {
            return std::future::pending().await;
        }
        answer
    }
}

/// A cluster in one process, with a directory for each node.
struct Cluster {
    net: Net,
    root: TempDir,
    config: Config,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.net.state.lock().nodes.clear();
    }
}

fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(Duration::from_secs(60), test).await.unwrap() })
}

async fn until<T>(what: &str, mut holds: impl FnMut() -> Option<T>) -> T {
    let holding = async {
        loop {
            if let Some(found) = holds() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(20), holding).await.unwrap_or_else(|_| panic!("not soon: {what}"))
}

impl Cluster {
    fn new() -> Cluster {
        Cluster { net: Net::default(), root: TempDir::new().unwrap(), config: Config::default() }
    }

    fn directory(&self, id: NodeId) -> std::path::PathBuf {
        self.root.join(id.to_string())
    }

    async fn open(&self, id: NodeId) -> Result<Consensus, StoreError> {
        let me = Owner { cluster: CLUSTER, node: id, key: 0 };
        let wire = Wire { net: self.net.clone(), from: id };
        self.net.state.lock().killed.remove(&id);
        let node = Consensus::open(&self.directory(id), me, self.config.clone(), wire).await?;
        self.net.state.lock().nodes.insert(id, node.clone());
        Ok(node)
    }

    /// Founds a cluster on node 1; the others join and vote.
    async fn of(nodes: u64) -> (Cluster, Vec<Consensus>) {
        Cluster::new().found(nodes).await
    }

    async fn found(self, nodes: u64) -> (Cluster, Vec<Consensus>) {
        let first = self.open(1).await.unwrap();
        first.initialise("1").await.unwrap();
        assert!(matches!(first.initialise("1").await, Err(ProposeError::Refused(_))));
        self.leader().await;
        let found = Change::Found { cluster: CLUSTER, member: member(1), copies: 2 };
        assert_eq!(first.propose(found).await, Ok(Outcome::Changed));
        let mut all = vec![first];
        for id in 2..=nodes {
            all.push(self.open(id).await.unwrap());
            all[0].add_learner(id, &id.to_string()).await.unwrap();
            all[0].add_learner(id, &id.to_string()).await.unwrap();
        }
        all[0].set_voters((1..=nodes).collect()).await.unwrap();
        assert_eq!(
            all[0].propose(Change::Admit { member: member(2), replaces: 0 }).await,
            Ok(Outcome::Changed)
        );
        (self, all)
    }

    /// The leader that a quorum follows.
    async fn leader(&self) -> Consensus {
        until("a leader", || {
            let nodes: Vec<Consensus> = self.net.state.lock().nodes.values().cloned().collect();
            nodes.into_iter().find(|node| {
                let status = node.inner.status.borrow();
                status.role == Role::Leader && status.leader == Some(node.me())
            })
        })
        .await
    }

    /// Has a new `change` committed, by whichever node leads. On a busy machine, one election may follow another.
    async fn agree(&self, change: Change) {
        let mut may_have_happened = false;
        loop {
            match self.leader().await.propose(change.clone()).await {
                Err(ProposeError::NotLeader { .. }) => tokio::task::yield_now().await,
                Err(ProposeError::Unknown(_)) => may_have_happened = true,
                Ok(Outcome::Unchanged) if may_have_happened => return,
                outcome => return assert_eq!(outcome, Ok(Outcome::Changed)),
            }
        }
    }

    /// Stops a node without notice.
    async fn kill(&self, id: NodeId) {
        let node = {
            let mut state = self.net.state.lock();
            state.killed.insert(id);
            state.nodes.remove(&id)
        };
        node.unwrap().shutdown().await;
    }
}

async fn copies(node: &Consensus, expected: usize) {
    let metadata = node.metadata();
    until("the metadata is there", || (metadata.borrow().copies == expected).then_some(())).await;
}

#[test]
fn three_nodes_agree_and_a_killed_leader_is_replaced_with_nothing_lost() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        for number in 3..=30 {
            assert_eq!(nodes[0].propose(Change::Copies(number)).await, Ok(Outcome::Changed));
        }
        assert_eq!(nodes[0].propose(Change::Copies(30)).await, Ok(Outcome::Unchanged));
        let refused = nodes[0].propose(Change::Down(9)).await;
        assert_eq!(refused, Ok(Outcome::Refused(Refusal::Unknown)));
        for node in &nodes {
            copies(node, 30).await;
        }
        let status = nodes[1].status().borrow().clone();
        assert_eq!((status.role, status.leader), (Role::Follower, Some(1)));
        assert_eq!(status.voters, VecSet::from([1, 2, 3]));
        let asked = nodes[1].propose(Change::Copies(9)).await;
        assert_eq!(asked, Err(ProposeError::NotLeader { leader: Some(1) }));
        for round in 0..2 {
            let old = cluster.leader().await.me();
            cluster.kill(old).await;
            let begun = Instant::now();
            let next = cluster.leader().await;
            let took = begun.elapsed();
            println!("a new leader after {took:?}");
            assert_ne!(next.me(), old);
            cluster.agree(Change::Copies(31 + round)).await;
            copies(&next, 31 + round).await;
            assert_eq!(next.metadata().borrow().members.len(), 2);
            let back = cluster.open(old).await.unwrap();
            copies(&back, 31 + round).await;
            assert_eq!(*back.metadata().borrow(), *next.metadata().borrow());
        }
    });
}

/// A calm leader sends proofs anyway, so it need not also send the library's heartbeats ten times a second.
#[test]
fn a_calm_leader_sends_fewer_heartbeats_than_proofs() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        for node in &nodes {
            node.fit_timeouts(5000);
            node.calm().set_rest(Duration::from_millis(50));
        }
        cluster.net.state.lock().kinds.clear();
        let count = |kind: u8| cluster.net.state.lock().kinds.iter().filter(|sent| **sent == kind).count();
        until("proofs outnumber heartbeats", || (6..count(PROOF)).contains(&count(APPEND)).then_some(()))
            .await;
        assert_eq!(count(VOTE), 0);
    });
}

/// Without a leader, no replica can be removed from the in-sync set. Writes would wait for replicas that are gone for
/// as long as the killed leader merely counts as silent.
#[test]
fn a_leader_whose_process_is_gone_is_replaced_before_the_election_timeout() {
    run(async {
        let mut cluster = Cluster::new();
        // Longer than the test may take.
        (cluster.config.election_min_ms, cluster.config.election_max_ms) = (90_000, 120_000);
        let (cluster, nodes) = cluster.found(3).await;
        let before = nodes[0].status().borrow().term;
        // A single member that believes the leader is gone deposes no leader.
        nodes[1].note_gone(1);
        nodes[1].note_gone(3);
        assert_eq!(nodes[0].propose(Change::Copies(3)).await, Ok(Outcome::Changed));
        for node in &nodes {
            copies(node, 3).await;
        }
        assert_eq!(nodes[0].status().borrow().term, before);
        cluster.kill(1).await;
        nodes[1..].iter().for_each(|node| node.note_gone(1));
        let next = cluster.leader().await;
        assert_eq!(next.propose(Change::Copies(4)).await, Ok(Outcome::Changed));
    });
}

/// The messages of such a leader do arrive, but its answers come too late for leases. While it leads, no node serves anything.
#[test]
fn a_leader_that_is_too_far_away_is_replaced() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        // A single member that is far away deposes no leader.
        nodes[1].note_distance(1, true);
        tokio::time::sleep(Duration::from_millis(2 * cluster.config.election_max_ms)).await;
        assert_eq!(nodes[0].status().borrow().role, Role::Leader);
        nodes[2].note_distance(1, true);
        let leads = |node: &&Consensus| node.status().borrow().role == Role::Leader;
        until("another leader", || nodes[1..].iter().find(leads).map(Consensus::me)).await;
    });
}

/// Members must vote before the library's lease for the dead leader ends, as writes wait for replicas that are gone
/// until there is a new leader.
#[test]
fn a_leader_whose_process_is_gone_is_replaced_before_its_lease_has_ended() {
    run(async {
        let mut fastest = Duration::MAX;
        for (round, count) in [3, 5, 3, 5, 3].into_iter().enumerate() {
            let (cluster, nodes) = Cluster::of(count).await;
            // A quorum has just heard from the leader.
            assert_eq!(nodes[0].propose(Change::Copies(3 + round)).await, Ok(Outcome::Changed));
            let heard = Instant::now();
            cluster.kill(1).await;
            nodes[1..].iter().for_each(|node| node.note_gone(1));
            let next = cluster.leader().await;
            let took = heard.elapsed();
            println!("of {count}: node {} leads after {took:?}", next.me());
            assert_eq!(next.propose(Change::Copies(9)).await, Ok(Outcome::Changed));
            fastest = fastest.min(took);
        }
        assert!(fastest < Duration::from_millis(75), "{fastest:?}");
    });
}

#[test]
fn a_minority_commits_nothing_and_is_corrected() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        nodes[0].confirm_quorum().await.unwrap();
        assert!(matches!(nodes[1].confirm_quorum().await, Err(ConfirmError::NotLeader { leader: Some(1) })));
        let term = nodes[0].status().borrow().term;
        assert_eq!((nodes[0].confirm_term().await, nodes[1].confirm_term().await), (Some(term), None));
        cluster.net.isolate(&[1]);
        assert_eq!(nodes[0].confirm_term().await, None);
        let begun = Instant::now();
        assert_eq!(nodes[0].confirm_quorum().await, Err(ConfirmError::NoQuorum));
        assert!(begun.elapsed() < Duration::from_millis(1000), "{:?}", begun.elapsed());
        let lost = {
            let node = nodes[0].clone();
            tokio::spawn(async move { node.propose(Change::Copies(50)).await })
        };
        let next = until("another leader", || {
            nodes[1..].iter().find(|node| node.status().borrow().leader == Some(node.me())).cloned()
        })
        .await;
        let mut status = nodes[0].status();
        timeout(Duration::from_secs(2), status.wait_for(|status| status.leader.is_none()))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(next.propose(Change::Copies(3)).await, Ok(Outcome::Changed));
        next.confirm_quorum().await.unwrap();
        assert_ne!(nodes[0].metadata().borrow().copies, 3);
        cluster.net.heal();
        // The old leader may still believe that it leads, but the others have voted for another member since.
        assert_eq!(nodes[0].confirm_term().await, None);
        copies(&nodes[0], 3).await;
        // The change was in the log of the old leader, from where it might have reached other nodes.
        assert!(matches!(lost.await.unwrap(), Err(ProposeError::Unknown(_))));
        for node in &nodes {
            assert_eq!(node.metadata().borrow().copies, 3);
        }
    });
}

/// Raft gives each message little time, so all that a returning node lacks must not be sent in one.
#[test]
fn a_member_that_lacks_large_changes_catches_up() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        cluster.net.isolate(&[3]);
        let leader = until("a leader", || {
            nodes[..2].iter().find(|node| node.status().borrow().leader == Some(node.me()))
        })
        .await;
        for number in 0..60 {
            let library = Setting::Library(format!("lib{}", number % 2));
            let set = Change::Set(vec![(library, Some(vec![number; 50_000]))]);
            assert!(matches!(leader.propose(set).await, Ok(Outcome::Set(_))));
        }
        cluster.net.heal();
        let begun = Instant::now();
        until("it has all changes", || {
            (nodes[2].metadata().borrow().version == leader.metadata().borrow().version).then_some(())
        })
        .await;
        println!("after {:?}", begun.elapsed());
    });
}

/// Without pre-votes, a node that returns after an isolation has raised its term, and deposes the leader.
#[test]
fn returning_member_does_not_depose_the_leader() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        // The other nodes may have elected a leader without node 3.
        let term = nodes[2].status().wait_for(|status| status.leader.is_some()).await.unwrap().term;
        cluster.net.isolate(&[3]);
        tokio::time::sleep(Duration::from_millis(2500)).await;
        assert_eq!(nodes[2].status().borrow().term, term);
        // On a busy machine, the others may have elected a new leader in the meantime.
        let leads = |node: &&Consensus| node.status().borrow().leader == Some(node.me());
        let leader = until("a leader", || nodes[..2].iter().find(leads).cloned()).await;
        let before = leader.status().borrow().clone();
        cluster.net.heal();
        assert_eq!(leader.propose(Change::Copies(3)).await, Ok(Outcome::Changed));
        copies(&nodes[2], 3).await;
        let after = leader.status().borrow().clone();
        assert_eq!((after.term, after.leader), (before.term, before.leader));
    });
}

#[test]
fn a_lossy_network_delays_and_loses_nothing() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        cluster.net.state.lock().lost = 10;
        for number in 3..=20 {
            loop {
                let leader = cluster.leader().await;
                match leader.propose(Change::Copies(number)).await {
                    Ok(Outcome::Changed | Outcome::Unchanged) => break,
                    Ok(outcome) => panic!("{outcome:?}"),
                    Err(ProposeError::NotLeader { .. } | ProposeError::Unknown(_)) => {}
                    Err(error) => panic!("{error}"),
                }
            }
        }
        cluster.net.state.lock().lost = 0;
        for node in &nodes {
            copies(node, 20).await;
        }
    });
}

#[test]
fn messages_that_make_no_sense_are_refused() {
    run(async {
        let (_cluster, nodes) = Cluster::new().found(1).await;
        let mut random = fastrand::Rng::with_seed(3);
        for _ in 0..2000 {
            let kind = [PRE_VOTE, VOTE, APPEND, SNAPSHOT, 7][random.usize(..5)];
            let mut bytes: Vec<u8> = (0..random.usize(..60)).map(|_| random.u8(..)).collect();
            if kind == PRE_VOTE {
                // A well-formed message is answered.
                bytes.truncate(1);
            } else if let Some(first) = bytes.first_mut() {
                *first = 9;
            }
            assert!(nodes[0].handle(kind, &bytes).await.is_err());
        }
        nodes[0].confirm_quorum().await.unwrap();
    });
}
