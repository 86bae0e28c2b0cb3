//! The choice of masters under maps that the tests make.

use super::recent::{LIFETIME_NS, MAX_ORIGINS};
use super::*;
use crate::cluster::metadata::Standing;
use crate::cluster::metadata::samples::member;

fn three() -> Metadata {
    let mut map = Metadata::default();
    map.members.extend((1..=3).map(|node| (node, member(node))));
    map
}

fn edit(map: &mut Metadata, node: NodeId) -> &mut Member {
    map.members.get_mut(&node).expect("a member")
}

/// Origins from 10.0.0.0 on.
fn origins(count: u32) -> Vec<Origin> {
    (0..count).map(|number| Origin::new(Ipv4Addr::from_bits(0x0a00_0000 + number).into(), false)).collect()
}

fn named(map: &Metadata) -> Vec<NodeId> {
    let masters = Masters::under(map);
    origins(300).into_iter().map(|origin| masters.of(origin).expect("a master")).collect()
}

fn list_at(map: &mut Metadata, node: NodeId) {
    let list = Masters::under(map).list(&origins(300));
    map.settings.insert(Key::SentinelClients(node).setting(), list);
}

#[test]
fn clients_are_spread_and_move_only_when_their_master_is_down() {
    let mut map = three();
    let first = named(&map);
    for node in 1..=3 {
        assert!(first.iter().filter(|master| **master == node).count() > 60);
    }
    list_at(&mut map, 3);
    assert_eq!(List::of(&map, 3).origins(), origins(300));
    map.members.insert(4, member(4));
    assert_eq!(named(&map), first);

    let lost = VecSet::from([3]);
    let foreseen: Vec<_> =
        origins(300).into_iter().filter_map(|origin| Masters::under(&map).avoiding(origin, &lost)).collect();
    edit(&mut map, 3).standing = Standing::Down;
    let second = named(&map);
    assert_eq!(second, foreseen);
    assert!(first.iter().zip(&second).all(|(old, new)| (old == new) == (*old != 3)));

    // The node returns with its outdated list.
    list_at(&mut map, 1);
    edit(&mut map, 3).standing = Standing::Up;
    assert_eq!(named(&map), second);
    list_at(&mut map, 3);
    assert_eq!(map.value(Key::SentinelClients(3)), map.value(Key::SentinelClients(1)));
}

#[test]
fn unfit_nodes_get_no_clients() {
    let causes: [fn(&mut Metadata); 4] = [
        |map| edit(map, 2).witness = true,
        |map| edit(map, 2).tls_port = member(2).port,
        |map| map.draining = VecSet::from([2]),
        |map| {
            let record = probation::Record { cause: Some(probation::Cause::Slow), ..Default::default() };
            map.settings.extend([record.setting(2)]);
        },
    ];
    for cause in causes {
        let mut map = three();
        cause(&mut map);
        assert!(!named(&map).contains(&2));
    }
}

#[test]
fn a_client_gets_the_node_of_its_machine_however_it_connects() {
    for node in 1..=3 {
        let mut map = three();
        edit(&mut map, node).host = "10.0.0.7".into();
        for addr in ["10.0.0.7:1", "[::ffff:10.0.0.7]:2", "127.0.0.1:3", "[::1]:4", "/run/shoal.sock:0"] {
            let origin = Origin::new(ip_for_others(addr, "10.0.0.7".parse().ok()), false);
            assert_eq!(Masters::under(&map).of(origin), Some(node), "{addr}");
        }
    }
}

#[test]
fn recent_clients_are_bounded_in_number_and_age() {
    let recent = RecentClients::default();
    let all = origins(2000);
    for origin in &all {
        recent.note(*origin, 0);
    }
    recent.note(all[5], 1);
    assert_eq!(recent.current(1).len(), MAX_ORIGINS);
    assert_eq!(recent.current(LIFETIME_NS), [all[5]]);
}
