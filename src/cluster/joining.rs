//! Finding a cluster to join: a node asks the members named by `join`, one after another, until one answers.
//!
//! If every node names others, as is best, and all start from scratch, they would wait for each other
//! forever. So waiting nodes tell each other the first node that they know of ([`BootstrapState`]), which founds the
//! cluster. Only the founder keeps its data, so the first is the one with the latest [`Backup`], and among equals the one
//! with the lowest identifier.

use super::metadata::{Member, Metadata, NodeId};
use serde::{Deserialize, Serialize};
use shoal_base::ordered::VecSet;
use shoal_base::text::address::{Address, DEFAULT_PORT};
use std::cmp::Reverse;

/// How long a node must hear nothing new before it founds the cluster that all wait for, in ns.
const FOUNDING_DELAY_NS: u64 = 3_000_000_000;

/// A node that waits for a cluster: its identifier, and the address at which it listens for others.
pub type Waiting = (NodeId, String);

/// The data with which a new node has started. Later data is greater, and the default stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Backup {
    /// Without keys, it may still have caches and libraries.
    pub has_keys: bool,
    /// When it was saved, as Unix time in s.
    pub saved_s: u64,
    /// Equal for copies of one file.
    pub fingerprint: u64,
}

/// The answer to a node that wants to join the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Prepared {
    /// The cluster's identifier, and what its members prove to each other.
    Cluster(u64, u128),
    /// This node waits for a cluster itself.
    Waits {
        /// The first waiting node that it knows of.
        first: Waiting,
        /// Whether all nodes that it names are waiting, too.
        among_waiting: bool,
    },
}

/// After this many unanswered calls in a row, the first waiting node counts as gone.
const PATIENCE: usize = 10;

/// What a waiting node knows of other waiting nodes.
pub struct BootstrapState {
    me: Waiting,
    first: Waiting,
    own_backup: Backup,
    first_backup: Backup,
    /// How many calls in a row the first node has not answered.
    failures: usize,
    /// Nodes that are gone, which others may still report.
    gone: VecSet<NodeId>,
    /// Since when it has known the first node, and all nodes it names have been waiting.
    since_ns: u64,
    among_waiting: bool,
}

impl BootstrapState {
    /// The state of a node that has been waiting since `now_ns`.
    #[cfg(test)]
    pub(crate) fn new(me: Waiting, now_ns: u64) -> BootstrapState {
        BootstrapState::with_backup(me, Backup::default(), now_ns)
    }

    /// The same for a node that has started with the data `own`.
    pub fn with_backup(me: Waiting, own: Backup, now_ns: u64) -> BootstrapState {
        BootstrapState {
            first: me.clone(),
            me,
            own_backup: own,
            first_backup: own,
            failures: 0,
            gone: VecSet::new(),
            since_ns: now_ns,
            among_waiting: false,
        }
    }

    /// The backup of the first node.
    pub fn first_backup(&self) -> Backup {
        self.first_backup
    }

    /// The waiting node that is to found the cluster.
    pub fn first(&self) -> &Waiting {
        &self.first
    }

    /// Takes note of another waiting node, which has started without data.
    #[cfg(test)]
    pub(crate) fn hear(&mut self, other: Waiting, now_ns: u64) {
        self.hear_with(other, Backup::default(), now_ns);
    }

    /// Takes note of another waiting node, and of its `backup`.
    pub fn hear_with(&mut self, other: Waiting, backup: Backup, now_ns: u64) {
        let first = (Reverse(self.first_backup), self.first.0);
        if (Reverse(backup), other.0) < first && !self.gone.contains(&other.0) {
            self.put_first(other, backup, now_ns);
        }
    }

    fn put_first(&mut self, node: Waiting, backup: Backup, now_ns: u64) {
        self.first = node;
        self.failures = 0;
        self.since_ns = now_ns;
        self.first_backup = backup;
    }

    /// Records whether the first node answered.
    pub fn note_first(&mut self, answers: bool, now_ns: u64) {
        self.failures = if answers { 0 } else { self.failures + 1 };
        if self.failures == PATIENCE {
            self.gone.insert(self.first.0);
            self.put_first(self.me.clone(), self.own_backup, now_ns);
        }
    }

    /// The answer to other waiting nodes.
    pub fn answer(&self) -> Prepared {
        Prepared::Waits { first: self.first.clone(), among_waiting: self.among_waiting }
    }

    /// Records how the nodes that this node names have answered; returns whether to found the cluster.
    /// `waiting` says whether all of them are waiting, `settled` whether all nodes that these name are
    /// waiting, too. A node that does not answer may belong to an existing cluster.
    pub fn note_round(&mut self, waiting: bool, settled: bool, now_ns: u64) -> bool {
        self.among_waiting = waiting;
        if !(waiting && settled) {
            self.since_ns = now_ns;
        }
        // A node that seemed gone may be back and consider itself the first: it gets time to found the
        // cluster.
        let wait_ns = if self.gone.is_empty() { FOUNDING_DELAY_NS } else { 2 * FOUNDING_DELAY_NS };
        self.first == self.me && now_ns - self.since_ns >= wait_ns
    }
}

/// The address at which `node` listens for other members.
pub fn address_of(map: &Metadata, node: NodeId) -> Option<String> {
    map.members.get(&node).map(Member::cluster_address)
}

/// The cluster address of the member that `seed` names, as far as the name tells: a client address,
/// optionally followed by `@` and the port for other nodes. Without that, the default port is assumed, which
/// may be wrong.
pub fn named(seed: &str) -> Option<String> {
    if let Some((client, cluster_port)) = seed.split_once('@') {
        return Some(format!("{}:{cluster_port}", Address::host_of(client)));
    }
    let Address { host, port } = Address::parse(seed).or_else(|| Address::parse_or(seed, DEFAULT_PORT))?;
    Some(format!("{host}:{}", port.checked_add(10000)?))
}

/// The cluster address of the member that `seed` names, according to its answer to CLUSTER NODES.
pub fn told(seed: &str, nodes: &str) -> Option<String> {
    let host = Address::host_of(seed);
    let me =
        nodes.lines().find(|line| line.split(' ').nth(2).is_some_and(|flags| flags.contains("myself")))?;
    let (_, port) = me.split(' ').nth(1)?.split_once('@')?;
    let port: u16 = port.split(',').next()?.parse().ok()?;
    (port != 0).then(|| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_of_those_who_wait_for_each_other_founds_the_cluster() {
        let name = |node: NodeId| (node, format!("node{node}"));
        let mut all: Vec<BootstrapState> = [3, 1, 2].map(|node| BootstrapState::new(name(node), 0)).into();
        let mut founders = Vec::new();
        for round in 1..=50 {
            let now_ns = round * 100_000_000;
            // Each node names the next one; one of them is down at first.
            for at in 0..all.len() {
                let other = (at + 1) % all.len();
                let (asks, is_up) = (all[at].first().clone(), at != 2 || round > 10);
                let Prepared::Waits { first, among_waiting } = all[other].answer() else {
                    panic!("all wait")
                };
                if is_up {
                    all[other].hear(asks, now_ns);
                    all[at].hear(first, now_ns);
                }
                if all[at].note_round(is_up, is_up && among_waiting, now_ns) {
                    founders.push((round, all[at].me.0));
                }
            }
        }
        assert_eq!(founders.first().map(|(_, node)| *node), Some(1));
        assert!(founders.iter().all(|(round, node)| *node == 1 && *round >= 40), "{founders:?}");
    }

    /// The node that all would have found the cluster, after each has asked the next for some rounds.
    fn agreed_founder(backups: [Backup; 3]) -> NodeId {
        let mut all = Vec::new();
        for (node, backup) in (1..).zip(backups) {
            all.push(BootstrapState::with_backup((node, String::new()), backup, 0));
        }
        for at in 0..12 {
            for (from, to) in [(at % 3, (at + 1) % 3), ((at + 1) % 3, at % 3)] {
                let (first, backup) = (all[from].first().clone(), all[from].first_backup());
                all[to].hear_with(first, backup, 0);
            }
        }
        assert!(all.iter().all(|state| state.first() == all[0].first()));
        all[0].first().0
    }

    #[test]
    fn the_node_with_the_latest_keys_founds_the_cluster() {
        let none = Backup::default();
        let saved = |has_keys, saved_s| Backup { has_keys, saved_s, fingerprint: 7 };
        assert_eq!(agreed_founder([none, none, none]), 1);
        assert_eq!(agreed_founder([none, none, saved(true, 5)]), 3);
        assert_eq!(agreed_founder([saved(true, 5), saved(true, 6), saved(false, 9)]), 2);
        assert_eq!(agreed_founder([none, saved(true, 5), saved(true, 5)]), 2);
    }

    #[test]
    fn vanished_node_founds_no_cluster() {
        let mut vigil = BootstrapState::new((2, "node2".into()), 0);
        vigil.hear((1, "node1".into()), 1);
        (0..PATIENCE).for_each(|_| vigil.note_first(false, 2));
        vigil.hear((1, "node1".into()), 3);
        assert_eq!(vigil.first().0, 2);
        assert!(!vigil.note_round(true, true, 2 + FOUNDING_DELAY_NS));
        assert!(vigil.note_round(true, true, 2 + 2 * FOUNDING_DELAY_NS));
    }

    #[test]
    fn a_seed_names_where_it_listens_for_others() {
        assert_eq!(named("a:7000").as_deref(), Some("a:17000"));
        assert_eq!(named("a:7000@7500").as_deref(), Some("a:7500"));
        assert_eq!(named("[::1]:7000").as_deref(), Some("::1:17000"), "as the map has it");
        assert_eq!(named("a").as_deref(), Some("a:16379"));
        assert_eq!((named("a:60000"), named("a:x")), (None, None));
        let nodes = "f00 10.0.0.1:1@2 master - 0 0 1 connected\nba5 10.0.0.2:7000@7501,name myself,master - 0 0 1 connected 0-5\n";
        assert_eq!(told("a:7000", nodes).as_deref(), Some("a:7501"));
        for unclear in
            ["", "ba5 10.0.0.2:7000@0 myself,master", "ba5 10.0.0.2:7000 myself", "myself", "-NOAUTH no"]
        {
            assert_eq!(told("a:7000", unclear), None);
        }
    }
}
