//! Tests of network partitions: nodes in separate network namespaces, connected by a bridge, some of whose
//! links are blocked for a while.
//!
//! `histories/registers.rs` checks what clients read and write meanwhile.
//!
//! The tests need permission to create network namespaces (root); without it they print a message and do
//! nothing.

use shoal_testkit::network::{NODES, Network};

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::eventually;
use crate::harness::network::{PORT, cluster, start, start_at};

/// Enough keys for each node to serve some.
const KEYS: usize = 40;

/// A founder that is first reached from its own machine must not announce 127.0.0.1 to all members.
#[test]
fn nodes_of_one_machine_are_found_by_those_of_another() {
    let Some(network) = Network::new() else {
        return shoal_testkit::skip("this user may not make network namespaces");
    };
    let founder = start_at(&network, 0, "*", PORT, None);
    let neighbour = start_at(&network, 0, "*", PORT + 1, Some(&format!("127.0.0.1:{PORT}")));
    let mut cluster = Cluster { nodes: vec![founder, neighbour] };
    cluster.settle(2);
    assert!(cluster.status().contains(" 127.0.0.1:"), "{}", cluster.status());
    cluster.nodes.push(start(&network, 1, Some(0)));
    cluster.settle(3);
    assert!(!cluster.status().contains(" 127.0.0.1:"), "{}", cluster.status());
}

mod long {
    use super::*;

    /// The clients of both nodes must get answers for each other's keys while the network is cut.
    #[test]
    fn nodes_that_do_not_reach_each_other_are_linked_through_a_third() {
        let Some(network) = Network::new() else {
            return shoal_testkit::skip("this user may not make network namespaces");
        };
        let cluster = cluster(&network);
        let call = |node: usize, commands: &[&str]| {
            let mut client = cluster.nodes[node].connect();
            for (command, key) in commands.iter().flat_map(|command| (0..KEYS).map(move |key| (command, key)))
            {
                let reply = client.line(&format!("{command} relayed:{key}")).expect("a reply");
                assert!(!reply.is_error(), "{command} at node {node}: {reply}\n{}", cluster.logs());
            }
        };
        // The first pair does not include the leader, the second one does.
        for (one, other) in [(1, 2), (0, 1)] {
            let cuts = [(one, other), (other, one)];
            cuts.iter().for_each(|(from, to)| network.cut(*from, *to));
            [one, other].iter().for_each(|node| call(*node, &["GET", "INCR"]));
            cuts.iter().for_each(|(from, to)| network.heal(*from, *to));
            cluster.settle(NODES);
        }
        // A change is made, but its answer is lost on the direct way.
        let count = format!("INCR {}", key_at(&cluster.nodes[2], "once"));
        let mut client = cluster.nodes[1].connect();
        assert_eq!(client.line(&count).expect("a reply").int(), Some(1));
        network.cut(2, 1);
        assert_eq!(client.line(&count).expect("a reply").int(), Some(2), "{}", cluster.logs());
        network.heal(2, 1);
        cluster.settle(NODES);
        let mut client = cluster.nodes[2].connect();
        for key in 0..KEYS {
            let reply = client.line(&format!("GET relayed:{key}")).expect("a reply");
            assert_eq!(reply.text(), Some(&b"4"[..]));
        }
    }

    /// How many connections the namespace of `node` has tried to open.
    fn attempts(node: &shoal_testkit::Server) -> u64 {
        let counts = std::fs::read_to_string(format!("/proc/{}/net/snmp", node.pid())).expect("it runs");
        let tcp = Vec::from_iter(counts.lines().filter(|line| line.starts_with("Tcp:")));
        let mut fields = tcp[0].split(' ').zip(tcp[1].split(' '));
        fields
            .find(|(name, _)| *name == "ActiveOpens")
            .and_then(|(_, count)| count.parse().ok())
            .expect("a count")
    }

    /// The links of a node that is cut off must back off, both directly and through each relay.
    #[test]
    fn a_silent_network_is_not_flooded() {
        let Some(network) = Network::new() else {
            return shoal_testkit::skip("this user may not make network namespaces");
        };
        let cluster = cluster(&network);
        let (before, began) = (attempts(&cluster.nodes[0]), std::time::Instant::now());
        let cuts = [(0, 1), (0, 2), (1, 0), (2, 0)];
        cuts.iter().for_each(|(from, to)| network.cut(*from, *to));
        eventually("it notices", || cluster.logs().contains("this node is cut off"));
        let made = attempts(&cluster.nodes[0]) - before;
        assert!(made < 80 + 10 * began.elapsed().as_secs(), "{made} attempts in {:?}", began.elapsed());
        cuts.iter().for_each(|(from, to)| network.heal(*from, *to));
        cluster.settle(NODES);
    }

    /// If links ended with the cut, requests that cannot be repeated would fail, and copies would be given up and made anew.
    #[test]
    fn links_outlive_a_cut_between_two_nodes() {
        let Some(network) = Network::new() else {
            return shoal_testkit::skip("this user may not make network namespaces");
        };
        let cluster = cluster(&network);
        // An answer of this size is not recorded, and so could not be asked for again.
        let value = |turn: usize| turn.to_string().repeat(100_000);
        let key = key_at(&cluster.nodes[2], "large");
        let mut client = cluster.nodes[1].connect();
        let mut swap = |turn: usize| {
            let before = client.call(&["GETSET", &key, &value(turn)]).expect("a reply");
            let is_right = turn == 0 || before.text() == Some(value(turn - 1).as_bytes());
            assert!(is_right, "turn {turn}: {before:.200}\n{}", cluster.logs());
        };
        let is_relayed = || {
            let status = cluster.nodes[1].connect().line("CLUSTER STATUS").expect("a reply");
            status.to_string().contains("reached only through another node")
        };
        swap(0);
        for (turn, (from, to)) in [(1, (2, 1)), (3, (1, 2))] {
            network.cut(from, to);
            swap(turn);
            eventually("the relay is reported", is_relayed);
            network.heal(from, to);
            eventually("the links are direct again", || !is_relayed());
            swap(turn + 1);
        }
    }
}
