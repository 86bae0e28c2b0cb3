//! Runs with `read-from local`: the real code renews the leases, clients look for stale reads, and replicas miss that they were dropped.

use crate::consensus::place;
use crate::history::Call;
use crate::world::{MS, Setting, World};
use crate::{clients, faults, network};
use shoal::internals::cluster::metadata::Change;

/// A run in which few keys are read at many replicas.
pub fn setting(seed: u64) -> Setting {
    let usual = Setting::of(seed);
    let (nodes, partitions) = (usual.nodes.max(3), usual.partitions.min(4));
    Setting { reads_locally: true, nodes, partitions, ..usual }
}

/// Now and then, has any node read a `key` just after a reply about it.
pub fn echo(w: &mut World, key: usize) {
    let at = w.rng.usize(..w.nodes.len());
    if w.trouble
        && w.chance(50)
        && w.nodes[at].alive
        && !w.nodes[at].is_leaving
        && w.nodes[at].paused_until <= w.now
    {
        clients::ask(w, usize::MAX, at, key, Call::read(w.clients.keys[key].kind));
    }
}

/// Drops one of three copies, whose node hears of that neither from the map nor from its primary.
pub fn drop_reader(w: &mut World) {
    let partition = w.rng.u8(..w.setting.partitions as u8);
    let assignment = w.group.last().partitions[usize::from(partition)].clone();
    let [primary, _, node] = assignment.in_sync[..] else { return };
    if crate::checks::is_unsettled(w).is_none() {
        w.note(|| format!("n{} misses the end of its copy of partition {partition}", place(node)));
        w.nodes[place(node)].lags_until = w.now + 300 * MS;
        network::cut(w, place(primary), place(node), 300 * MS);
        faults::propose(w, &Change::DropCopy { partition, epoch: assignment.epoch, node });
    }
}

#[test]
fn local_reads_are_never_stale_under_all_faults() {
    let total = crate::run_seeds(setting, 60);
    assert!(total.ways.contains(&crate::ways::Way::ReadLocally));
}
