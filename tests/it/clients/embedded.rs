//! Tests of a node embedded in another program.

use crate::harness::asking::reply_text;
use shoal::Node;
use shoal::config::Config;
use shoal_testkit::TempDir;
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use std::time::{Duration, Instant};

/// A connection from within the program.
struct Inside(Client);

impl Inside {
    fn to(node: &Node) -> Inside {
        Inside(Client::over(node.connect().expect("the node runs")))
    }

    fn reply_text(&mut self, line: &str) -> String {
        reply_text(&mut self.0, line)
    }
}

fn node(directives: &[(&str, &str)]) -> Node {
    let mut config = Config::default();
    for (name, value) in [("memcached-port", "0"), ("workers", "1")].iter().chain(directives) {
        config.set(name, value).expect("a directive");
    }
    Node::start(config).expect("it starts")
}

#[test]
fn a_program_asks_its_own_node_without_a_port() {
    let node = node(&[("port", "0")]);
    assert!(node.addresses().is_empty());
    let (mut one, mut other) = (Inside::to(&node), Inside::to(&node));
    assert_eq!(one.reply_text("SET greeting hello"), "OK");
    assert_eq!(other.reply_text("GET greeting"), "hello");
    assert!(other.reply_text("CLIENT LIST").contains("addr=embedded:0"));
    node.leave();
    assert!(one.0.closes());
}

#[test]
fn members_in_programs_share_one_cache_and_take_over_from_each_other() {
    let port = || free_port().expect("a port").to_string();
    let (door, base) = (port(), TempDir::new().expect("a directory"));
    let member = |name: &str, port: &str, cluster_port: &str, join: &str| {
        let dir = base.join(name);
        std::fs::create_dir_all(&dir).expect("a directory");
        let dir = dir.to_str().expect("a plain name");
        node(&[("port", port), ("cluster-port", cluster_port), ("dir", dir), ("join", join)])
    };
    let first = member("first", &door, &port(), "");
    assert_eq!(Inside::to(&first).reply_text("SET session alive"), "OK");
    let second = member("second", &port(), &port(), &format!("127.0.0.1:{door}"));
    let mut inside = Inside::to(&second);
    let until = Instant::now() + Duration::from_secs(60);
    while !inside.reply_text("CLUSTER STATUS").contains("left to do: nothing") {
        assert!(Instant::now() < until, "{}", inside.reply_text("CLUSTER STATUS"));
        std::thread::sleep(Duration::from_millis(50));
    }
    first.leave();
    assert_eq!(inside.reply_text("GET session"), "alive");
    second.leave();
}
