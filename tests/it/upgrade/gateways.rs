//! A gateway that is started too early, while some members still run the previous release.

use std::path::Path;

use super::{Seat, previous};
use crate::cluster::gateways::{gateway_of, log};
use crate::harness::BINARY;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, SETTLES, signal};

#[test]
fn a_gateway_serves_only_once_no_member_runs_the_previous_release() {
    let Some(previous) = previous() else { return };
    let seats = [(); 3].map(|()| Seat::new());
    let mut cluster = Cluster { nodes: seats.iter().map(|seat| seat.start(&previous, &seats[0])).collect() };
    cluster.settle(3);
    let gateway = gateway_of(&seats[0].place.addr.to_string(), &[]);
    for (at, seat) in seats.iter().enumerate() {
        assert!(!log(&gateway).contains("may serve"), "{}", log(&gateway));
        signal(&cluster.nodes[at], "TERM");
        cluster.nodes[at].wait(SETTLES).expect("it ends");
        cluster.nodes[at] = seat.start(Path::new(BINARY), &seats[0]);
        cluster.settle(3);
    }
    cluster.await_that("it serves", || log(&gateway).contains("may serve"));
    assert_eq!(says(&mut gateway.connect(), "SET key 1"), "+OK");
}
