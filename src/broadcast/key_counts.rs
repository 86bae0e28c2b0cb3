//! Tells the other nodes how many keys this node's partitions have: see `state/cluster/key_counts.rs`.

use crate::cluster::link::Sender;
use crate::cluster::metadata::NodeId;
use crate::ordered::VecMap;
use crate::process::until_due;
use crate::state::State;
use crate::state::cluster::key_counts::{Counts, PartitionCount};
use crate::state::keyspace::partition::PartitionSet;
use crate::transport::data::open_link;
use crate::transport::data::{kind, link};
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// How often the keys are counted.
const INTERVAL: Duration = Duration::from_millis(200);

/// Sends the counts whenever they have changed, as long as the node runs.
pub(crate) async fn run(worker: Rc<Worker>) {
    let (state, mut counts) = (&worker.state, Counts::new());
    // The links over which the present counts were sent.
    let mut told: VecMap<NodeId, Sender> = VecMap::new();
    let mut connecting: VecMap<NodeId, JoinHandle<()>> = VecMap::new();
    loop {
        tokio::time::sleep(until_due(INTERVAL)).await;
        if !state.cluster.is_on() {
            continue;
        }
        if recount(state, &mut counts) {
            state.key_counts.learn(counts.clone());
            told.clear();
        }
        told.retain(|_, sender| sender.closed().is_none());
        connecting.retain(|_, task| !task.is_finished());
        let map = state.cluster.map();
        let is_to_tell =
            |node: &NodeId| *node != state.cluster.me() && map.is_up(*node) && !counts.is_empty();
        for node in map.members.keys().copied().filter(is_to_tell) {
            match open_link(&worker, node) {
                Some(sender) if !told.contains_key(&node) && tell(&sender, &counts) => {
                    drop(told.insert(node, sender))
                }
                Some(_) => {}
                // A node that does not answer must not delay the others.
                None => {
                    let worker = Rc::clone(&worker);
                    connecting
                        .entry(node)
                        .or_insert_with(|| spawn_local(async move { drop(link(&worker, node).await) }));
                }
            }
        }
    }
}

/// Updates the `counts` of the partitions that this node serves, unless they are locked; returns whether any has changed.
fn recount(state: &State, counts: &mut Counts) -> bool {
    let (mut has_changed, mut led) = (false, PartitionSet::ALL);
    for number in 0..=u8::MAX {
        let Some(mut partition) = state.keyspace.try_enter(number) else { continue };
        if !partition.is_led() {
            led = led.without(&PartitionSet::from_iter([number]));
            continue;
        }
        let count = PartitionCount::of(&mut partition);
        if counts.get(&number) != Some(&count) {
            has_changed = true;
            counts.insert(number, count);
        }
    }
    counts.retain(|number, _| led.contains(*number));
    has_changed
}

/// Sends `counts` to a node; false if that has to be tried again.
fn tell(sender: &Sender, counts: &Counts) -> bool {
    postcard::to_vec(counts).is_ok_and(|bytes| sender.try_send(kind::KEY_COUNTS, &bytes).is_ok())
}

/// Takes in what another node has sent.
pub(crate) fn learn(state: &State, payload: &[u8]) {
    if let Ok(counts) = postcard::from_bytes(payload) {
        state.key_counts.learn(counts);
    }
}
