//! Replies do not wait for a silent replica once a third node keeps what it lacks. The replica gets that if it takes over.

use crate::history::Call;
use crate::stories::Cast;
use crate::world::{MS, Setting, World};
use crate::{checks, clients, faults, network, node, stories};

/// Pauses a replica, writes to its primary, and kills that before the replica's lease ends. Then comes what happens `afterwards`.
fn lose_primary_of_silent_replica(seed: u64, witness: Option<usize>, afterwards: fn(&mut World, Cast)) {
    let setting = Setting { nodes: 3, copies: 2, witness, reads_locally: false, ..Setting::of(seed) };
    let mut w = crate::start_calm(setting);
    w.run_while(|w| (w.group.last().keepers.len() < 3).then(|| "not all keep hints".into()));
    w.run_ms(1000);
    let cast = stories::cast(&w, 0).expect("it has a replica");

    // What lies in the replica's sockets would reach it without any hints.
    network::hold(&mut w, cast.primary, cast.heir, cast.partition, 0);
    faults::pause(&mut w, cast.heir, 250 * MS);
    stories::write(&mut w, cast, cast.primary);
    w.run_ms(200);
    assert!(clients::is_idle(&w) && w.clients.unanswered == 0, "seed {seed}: replies wait for the replica");
    assert!(checks::contents(&w, cast.heir, cast.partition).1.is_empty());
    node::stop(&mut w, cast.primary);
    afterwards(&mut w, cast);

    w.run_while(|w| {
        (!checks::serves(w, cast.heir, cast.partition)).then(|| "the replica does not serve".into())
    });
    let read = Call::read(w.clients.keys[0].kind);
    clients::ask(&mut w, usize::MAX, cast.heir, 0, read);
    w.run_while(|w| clients::open(w).pop());
    assert!(w.clients.unanswered == 0 && !w.checks.excused.contains(&true), "seed {seed}");
    assert_eq!(checks::contents(&w, cast.heir, cast.partition).1.len(), 1, "seed {seed}");
    checks::histories(&w);
}

#[test]
fn writes_without_a_silent_replica_outlive_their_primary() {
    crate::seeds(10).for_each(|seed| lose_primary_of_silent_replica(seed, None, |_, _| {}));
}

#[test]
fn a_witness_keeps_writes_for_a_silent_replica() {
    crate::seeds(10).for_each(|seed| lose_primary_of_silent_replica(seed, Some(2), |_, _| {}));
}

/// Restarts the primary, so that only the third node has the write. Returns that node once the replica has been promoted.
fn promote_beside_empty_primary(w: &mut World, cast: Cast) -> usize {
    node::restart(w, cast.primary);
    for _ in 0..10_000 {
        if w.group.last().primary(cast.partition) == Some(w.nodes[cast.heir].id) {
            return 3 - cast.heir - cast.primary;
        }
        w.run_ms(1);
    }
    panic!("the replica is not promoted");
}

/// Behind a firewall, a node refuses connections as a dead one would.
#[test]
fn a_hint_holder_behind_a_firewall_is_waited_for_while_it_is_up() {
    let reject_third = |w: &mut World, cast: Cast| {
        let third = promote_beside_empty_primary(w, cast);
        network::reject(w, cast.heir, third, 150 * MS);
    };
    crate::seeds(10).for_each(|seed| lose_primary_of_silent_replica(seed, None, reject_third));
}

#[test]
fn a_hint_holder_behind_a_firewall_is_waited_for_when_it_is_down() {
    let reject_third = |w: &mut World, cast: Cast| {
        let third = promote_beside_empty_primary(w, cast);
        for other in [cast.heir, cast.primary] {
            network::reject(w, other, third, 5000 * MS);
        }
        w.run_ms(4000);
        assert!(!w.group.last().is_up(w.nodes[third].id), "the hint holder is not marked down");
    };
    crate::seeds(10).for_each(|seed| lose_primary_of_silent_replica(seed, None, reject_third));
}
