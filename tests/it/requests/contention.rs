//! Transactions that meet: they wait only for their own keys, and hot keys count exactly whatever else happens.

mod beside;
mod blocked;
mod changes;
pub mod load;
mod locks;
mod memory;
mod progress;
mod stale;

use std::io;
use std::time::Duration;

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use crate::commands::keyspace::info;
use crate::harness::cluster::{Cluster, SETTLES};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::patiently;
use crate::harness::slow_way::{Speed, distant};
use load::Load;

/// A busy machine is to cause no failover, and no region is to gather the keys.
const CALM: [&str; 3] = [LONGEST_LEASE, "--region-auto", "no"];

/// Three nodes that are far enough apart for transactions to overlap on any machine.
fn three(directives: &[&str]) -> Cluster {
    let speed = Speed::new(Duration::ZERO);
    let cluster = distant(&[(); 3].map(|()| speed.clone()), &[&CALM[..], directives].concat());
    speed.set(Duration::from_millis(1), Duration::ZERO);
    cluster
}

/// [`three`] nodes under a load whose keys begin with `hot`, and have been found hot.
fn heated(directives: &[&str]) -> (Cluster, Load) {
    let cluster = three(directives);
    let load = Load::start(&cluster, "hot");
    load.await_ordered(&cluster);
    (cluster, load)
}

/// The sum of a field of INFO over all nodes.
fn total(cluster: &Cluster, field: &str) -> u64 {
    cluster.nodes.iter().map(|node| info(&mut node.connect(), field)).sum()
}

/// Sends a request that must succeed.
fn order(node: &Server, line: &str) {
    let reply = patiently(&mut node.connect(), line);
    assert!(!reply.is_error(), "{line}: {reply}");
}

/// Sends `lines` at once, and reads their replies.
fn exchange(client: &mut Client, lines: &str) -> io::Result<Vec<Value>> {
    client.send_raw(format!("{}\r\n", lines.replace('\n', "\r\n")).as_bytes())?;
    let mut next = || client.recv_within(SETTLES)?.ok_or(io::Error::from(io::ErrorKind::TimedOut));
    lines.lines().map(|_| next()).collect()
}
