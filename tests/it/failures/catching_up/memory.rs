//! Catching up costs a full cache no keys.

mod long {
    use crate::failures::catching_up::{Away, Site};

    /// Each absence ends with a check of all keys.
    fn take_each_node_away(site: &mut Site) {
        for (at, how) in [(0, Away::Paused), (1, Away::Stopped), (2, Away::Killed)] {
            site.absence(at, how, Site::change);
            // A few copies may have given way to keys.
            let cost = site.cost();
            assert!(cost.catch_ups > cost.full_syncs, "{cost:?}{}", site.report());
        }
    }

    #[test]
    fn a_full_node_evicts_nothing() {
        let directives = ["--appendonly", "yes", "--maxmemory", "48mb", "--maxmemory-policy", "allkeys-lru"];
        let Some(mut site) = Site::start(2, 0, &directives) else { return };
        while (0..3).all(|at| site.figure(at, "used_memory") < (48 << 20) * 97 / 100) {
            site.add_keys(100);
        }
        take_each_node_away(&mut site);
    }

    #[test]
    fn a_nearly_full_quota_evicts_nothing() {
        let directives = ["--appendonly", "yes", "--cache", "pages db=0 maxmemory=12mb policy=allkeys-lru"];
        let Some(mut site) = Site::start(2, 4100, &directives) else { return };
        take_each_node_away(&mut site);
    }
}
