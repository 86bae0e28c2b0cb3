//! A request moves and copies about what it touches, and a pipeline takes a few round trips. These tests count; none measures time.

mod large_strings;
mod operands;
mod pipelines;
mod renewals;
mod sweep;
mod undo;
mod without_requests;

use std::process::Command;

use crate::harness::cluster::Cluster;
use crate::harness::text;

/// What the nodes of a cluster have sent each other.
#[derive(Clone, Copy, Debug)]
struct Traffic {
    messages: u64,
    bytes: u64,
}

/// The traffic during `work`. It includes what idle nodes send.
fn traffic(cluster: &Cluster, work: impl FnOnce()) -> Traffic {
    let nodes = text(&cluster.nodes[0].connect().line("CLUSTER NODES").expect("a reply"));
    let ports = nodes.split('@').skip(1).filter_map(|rest| rest.split([' ', ',']).next());
    let filter = Vec::from_iter(ports.map(|port| format!("sport = :{port} or dport = :{port}"))).join(" or ");
    let look = || {
        let sockets = Command::new("ss").args(["-tinH", &filter]).output().expect("ss runs").stdout;
        let sockets = String::from_utf8_lossy(&sockets);
        ["data_segs_out:", "bytes_sent:"].map(|name| {
            let values = sockets.split_whitespace().filter_map(|word| word.strip_prefix(name));
            values.map(|value| value.parse::<u64>().expect("a number")).sum::<u64>()
        })
    };
    let before = look();
    work();
    let after = look();
    Traffic { messages: after[0].saturating_sub(before[0]), bytes: after[1].saturating_sub(before[1]) }
}
