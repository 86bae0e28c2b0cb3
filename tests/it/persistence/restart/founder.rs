//! A founder has no `join`. If it comes back with an empty `dir`, it returns to its cluster instead of serving alone.

use super::{ALWAYS, KEYS, Three};
use crate::cluster::gateways::{gateway_of, log};
use crate::harness::asking::says;
use crate::harness::cluster::{SETTLES, signal};
use crate::harness::disk::Host;
use crate::harness::{eventually_within, patiently};
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};

mod long {
    use super::*;

    #[test]
    fn its_first_request_gets_no_lock_that_the_cluster_holds() {
        repeat_if_stalled(|| {
            let Some(mut three) = Three::start_steady(ALWAYS) else { return };
            // It returns before the others have marked it down, and then long after.
            for is_late in [false, true] {
                three.0[0].kill();
                three.0[0].wipe();
                if is_late {
                    three.await_status(1, &["DOWN", "left to do: nothing", "; 0 with fewer"], 2);
                }
                three.0[0].spawn();
                if says(&mut three.connect(0), "SET key1 mine NX") == "+OK" {
                    disturbed(format!("it serves alone{}", three.logs()));
                }
                assert_eq!(three.existing(0), KEYS);
                three.await_status(0, &["left to do: nothing", "; 0 with fewer"], 3);
            }
        });
    }

    #[test]
    fn if_the_others_call_late_it_keeps_aside_what_it_has_stored_meanwhile() {
        let Some(mut three) = Three::start_steady(ALWAYS) else { return };
        three.0[1..].iter().for_each(|host| signal(host.server(), "STOP"));
        three.0[0].kill();
        three.0[0].wipe();
        assert_eq!(says(&mut three.0[0].start(), "SET meanwhile stored-alone"), "+OK");
        three.0[1..].iter().for_each(|host| signal(host.server(), "CONT"));
        three.await_status(0, &["left to do: nothing", "; 0 with fewer"], 3);
        assert_eq!((three.existing(0), &*says(&mut three.connect(0), "EXISTS meanwhile")), (KEYS, ":0"));
        let kept = std::fs::read(three.0[0].dir.join("dump.rdb.before-joining")).expect("it is kept");
        assert!(String::from_utf8_lossy(&kept).contains("stored-alone"));
    }

    #[test]
    fn gateways_do_not_make_it_found_a_second_cluster_while_the_others_are_down() {
        let Some(mut three) = Three::start_steady(ALWAYS) else { return };
        let seeds =
            Vec::from_iter(three.0.iter().map(|it| format!("{}@{}", it.place.addr, it.place.cluster_port)));
        let running = gateway_of(&seeds[0], &[]);
        assert_eq!(patiently(&mut running.connect(), "GET key1").to_string(), r#""1""#);
        three.0.iter_mut().for_each(Host::kill);
        three.0[0].wipe();
        three.0[0].start();
        let gateways = [running, gateway_of(&seeds.join(" "), &[])];
        // The log repeats the reason only now and then.
        let have_asked = || gateways.iter().all(|gateway| log(gateway).contains("one of several nodes"));
        eventually_within(SETTLES, "the gateways have asked", have_asked);
        three.0[1..].iter_mut().for_each(Host::spawn);
        three.await_status(0, &["left to do: nothing", "; 0 with fewer"], 3);
        assert_eq!(three.existing(0), KEYS);
        for gateway in &gateways {
            let get =
                || gateway.connect().line("GET key1").map(|reply| reply.to_string()).unwrap_or_default();
            eventually_within(SETTLES, "the gateway serves the old keys", || get() == r#""1""#);
        }
    }

    #[test]
    fn a_node_that_is_made_single_with_its_keys_stays_so() {
        let Some(mut three) = Three::start_steady(ALWAYS) else { return };
        three.0[0].kill();
        three.0[0].make_single();
        let mut client = three.0[0].start();
        eventually_within(SETTLES, "the others have asked", || three.logs().contains("keys of its own"));
        assert!(says(&mut client, "CLUSTER STATUS").contains("alone"));
    }
}
