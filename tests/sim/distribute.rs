//! Requests on keys of several partitions, and watches of keys that another node serves.
//!
//! The coordinator and the participants are the real ones. This file stands in for `routing/distribute.rs`.

use crate::data::Said;
use crate::routing::DEADLINE;
use crate::world::{MS, World};
use shoal::cluster::metadata::NodeId;
use shoal::engine::client::Client;
use shoal::engine::place::distributed::Distributed;
use shoal::engine::run::{blocking::Vain, multi};
use shoal::state::keyspace::partition::partition_of;
use shoal::state::transaction::{Answer, Ask, WatchedKey};
use shoal::transaction::coordinator::{Coordinator, Outcome};
use shoal::transaction::{Net, participant};
use shoal_protocol::resp::Proto;
use std::rc::Rc;
use std::time::Duration;

/// Delay before another attempt to reach a partition's primary.
const AGAIN: Duration = Duration::from_millis(20);
/// For how long a coordinator asks for an outcome at least, in ns, even if its clock is fast.
const ASKS_FOR: u64 = 9000 * MS;

/// Has node `at` run a `request` as a distributed transaction.
pub fn coordinate(w: &World, at: usize, request: Distributed, then: impl FnOnce(&mut World, Said) + 'static) {
    let net = w.nodes[at].executor.net();
    let run = async move {
        let mut client = Client::detached(&net.worker().state);
        let said = match Coordinator::new(&net, &mut client, Proto::Resp2, None).run(&request, false).await {
            Outcome::Answered(reply) => Said::Reply(reply),
            Outcome::Unserved(_) => Said::Nobody,
            Outcome::Unknown => Said::Unknown,
            Outcome::Waits { request } => Said::Reply(Vain::answer(request.as_args(), None)),
        };
        multi::end_watches(&net.worker().state, request.watching);
        said
    };
    let began = w.now;
    w.nodes[at].executor.spawn(run, move |w, said| {
        // Results outlast any failover.
        let may_be_unknown = w.now - began > ASKS_FOR || w.checks.excused.contains(&true);
        assert!(
            said != Said::Unknown || may_be_unknown,
            "n{at} has not recovered the results of a transaction"
        );
        then(w, said);
    });
}

/// Has node `at` find out the present state of `keys`; `None` if no node serves one of them for too long.
pub fn watch(
    w: &World,
    at: usize,
    mut keys: Vec<WatchedKey>,
    then: impl FnOnce(&mut World, Option<Vec<WatchedKey>>) + 'static,
) {
    let net = w.nodes[at].executor.net();
    let run = async move {
        let cluster = &net.worker().state.cluster;
        let until_ns = cluster.now_ns() + DEADLINE;
        for watched in &mut keys {
            let partition = partition_of(&watched.key);
            let look = Ask::Look { partition, db: 0, keys: vec![watched.key.clone()] };
            watched.seen = loop {
                let primary = cluster.map().primary(partition);
                if let Some(node) = primary
                    && let Answer::Seen(seen) = ask(Rc::clone(&net), node, look.clone()).await
                {
                    break seen[0];
                }
                if cluster.now_ns() > until_ns {
                    return None;
                }
                net.sleep(AGAIN).await;
            };
        }
        Some(keys)
    };
    w.nodes[at].executor.spawn(run, then);
}

/// Asks a node, which may be this one.
async fn ask(net: Net, node: NodeId, what: Ask) -> Answer {
    if node == net.worker().state.cluster.me() {
        participant::answer(&net, what).await
    } else {
        net.send(node, what).await
    }
}
