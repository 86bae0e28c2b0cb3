//! A change of one search index costs the same beside many others.

use super::Meter;
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::node;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;

fn create(tenant: usize) -> String {
    format!("FT.CREATE i{tenant} PREFIX 1 t{tenant}: SCHEMA kind TAG")
}

/// Checks that a change neither rebuilds all definitions nor copies all settings of the cluster.
fn check_beside(others: usize, nodes: &[Server]) {
    let mut client = nodes[0].connect();
    pipeline(&mut client, (0..500).map(|key| format!("HSET t{key}:old kind a")));
    let life = [
        &*create(0),
        "FT.ALIASADD a i0",
        "FT.ALTER i0 SCHEMA ADD size NUMERIC",
        "FT.SEARCH a @kind:{a} LIMIT 0 0",
        "FT.DROPINDEX i0",
    ]
    .map(String::from);
    let mut allocated = || {
        let once = |_| {
            let work = || assert_eq!(pipeline(&mut client, &life), ["+OK", "+OK", "+OK", "[:1]", "+OK"]);
            Meter::new(nodes).during(work).allocated
        };
        // The median leaves out the building of the other indexes, and the snapshots of the metadata.
        let mut all: [u64; 9] = std::array::from_fn(once);
        all.sort_unstable();
        all[4]
    };
    pipeline(&mut nodes[0].connect(), (1..10).map(create));
    let early = allocated();
    let mut creator = nodes[0].connect();
    for tenant in 10..others {
        assert_eq!(pipeline(&mut creator, [create(tenant)]), ["+OK"]);
    }
    let late = allocated();
    // One copy of the definitions takes several times as much for each index. Heartbeats and buffers add to a cluster's count, too.
    let slack = early / 2 + 100 * (others * nodes.len()) as u64;
    assert!(late < early + slack, "{early} bytes at first, {late} beside {others} indexes");
}

#[test]
fn one_node_changes_an_index_without_copying_the_others() {
    check_beside(2000, &[node(&["--workers", "1", "--enable-debug-command", "yes"])]);
}

/// Partitions follow a few changes one by one and many at once, and SWAPDB gives them the indexes of another database.
#[test]
fn indexes_are_exact_after_any_number_of_changes() {
    let server = node(&["--workers", "2"]);
    let (mut client, mut rng) = (server.connect(), fastrand::Rng::with_seed(1));
    for db in 0..2 {
        pipeline(&mut client, [format!("SELECT {db}")]);
        pipeline(
            &mut client,
            (0..8).flat_map(|tenant| (0..tenant).map(move |key| format!("HSET t{tenant}:{{{key}}} kind a"))),
        );
    }
    let mut exists = [[false; 8]; 2];
    for _ in 0..100 {
        let db = rng.usize(..2);
        let mut changes = vec![format!("SELECT {db}")];
        if rng.u8(..5) == 0 {
            changes.push("SWAPDB 0 1".into());
        }
        for _ in 0..1 << rng.u8(..5) {
            let tenant = rng.usize(..8);
            changes.push(if exists[db][tenant] { format!("FT.DROPINDEX i{tenant}") } else { create(tenant) });
            exists[db][tenant] ^= true;
        }
        assert_eq!(pipeline(&mut client, &changes), vec!["+OK"; changes.len()]);
        for tenant in (0..8).filter(|tenant| exists[db][*tenant]) {
            assert_eq!(
                pipeline(&mut client, [format!("FT.SEARCH i{tenant} * LIMIT 0 0")]),
                [format!("[:{tenant}]")]
            );
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn three_nodes_change_an_index_without_copying_the_others() {
        check_beside(400, &Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE]).nodes);
    }
}
