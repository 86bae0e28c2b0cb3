//! Tests of the typed API, with nodes in the test's own process.

mod built;
mod cluster;
mod compute;
mod hosts;
mod items;
mod single;
mod values;

use crate::harness::asking::reply_to;
use crate::harness::text_or_notation;
use shoal::Node;
use shoal::config::Config;
use shoal_testkit::resp::Client;
use std::time::{Duration, Instant};

const MINUTE: Duration = Duration::from_secs(60);

/// Starts a node that has no ports unless `directives` give it some, and the cache `shop` in database 1.
fn node(directives: &[(&str, &str)]) -> Node {
    node_from(Config::default(), directives)
}

fn node_from(mut config: Config, directives: &[(&str, &str)]) -> Node {
    let usual = [("port", "0"), ("memcached-port", "0"), ("workers", "1"), ("cache", "shop db=1")];
    for (name, value) in usual.iter().chain(directives) {
        config.set(name, value).expect("a directive");
    }
    Node::start(config).expect("it starts")
}

/// An ordinary client of `shop`, logged in if the node has the password `secret`.
fn client(node: &Node) -> Client {
    let mut client = Client::over(node.connect().expect("the node runs"));
    client.line("AUTH secret").expect("a reply");
    client.line("SELECT 1").expect("a reply");
    client
}

/// The reply that a [`client`] gets to `line`: its text, or else its notation.
fn plain_reply(node: &Node, line: &str) -> String {
    text_or_notation(&reply_to(&mut client(node), line))
}

/// The number after `name:` in INFO.
fn figure(node: &Node, name: &str) -> u64 {
    let info = plain_reply(node, "INFO");
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect(name)
}

async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !holds().await {
        assert!(start.elapsed() < MINUTE, "{what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(MINUTE, work).await.expect("it does not hang")
}

/// Waits until `count` requests wait for the lock of `key`.
async fn await_waiters(node: &Node, key: &str, count: usize) {
    let waiters = || {
        let locks = client(node).line("ITEM.LOCKS").expect("a reply");
        let lock = locks.items().iter().find(|lock| lock.items()[0].text() == Some(key.as_bytes()));
        lock.and_then(|lock| lock.items()[5].int())
    };
    eventually("the requests wait", async || waiters() == Some(count as i64)).await;
}
