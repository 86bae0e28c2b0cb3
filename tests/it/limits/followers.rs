//! The buffers of followers have a common bound, so a few that stall or leave do not end their node.

use super::{capped, figure};
use crate::harness::{eventually, raw, text};
use shoal_testkit::Server;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

/// A connection that has loaded its snapshot.
fn follower(node: &Server, port: u16) -> BufReader<TcpStream> {
    let mut input = BufReader::new(raw(node.resp_addr()));
    write!(input.get_mut(), "REPLCONF listening-port {port}\r\nPSYNC ? -1\r\n").unwrap();
    let len = input.by_ref().lines().find_map(|line| line.unwrap().strip_prefix('$')?.parse().ok()).unwrap();
    input.read_exact(&mut vec![0; len]).unwrap();
    input.get_mut().write_all(&shoal_testkit::resp::encode(&["REPLCONF", "ACK", "0"])).unwrap();
    input
}

/// Writes so many `megabytes`, all of which have to reach a follower that reads.
fn write_beside_a_healthy_follower(node: &Server, megabytes: usize) {
    let (mut lines, mut client) = (follower(node, 1).lines(), node.connect());
    for number in 0..megabytes {
        let value = format!("{number:08}").repeat(1 << 17);
        assert_eq!(text(&client.call(&["SET", "key", &value]).unwrap()), "OK");
        assert!(lines.any(|line| line.unwrap() == value), "the healthy follower was dropped");
    }
}

#[test]
fn followers_that_stall_are_dropped_before_memory_runs_out() {
    // With a long backlog, the healthy follower keeps as much as the others, and must not be dropped in their place.
    for backlog in ["1mb", "200mb"] {
        let node = capped(400, &["--maxmemory", "50mb", "--repl-backlog-size", backlog]);
        let _stalled: Vec<_> = (2..8).map(|port| follower(&node, port)).collect();
        write_beside_a_healthy_follower(&node, 120);
        eventually("they are dropped", || figure(&mut node.connect(), "connected_slaves") == 0);
    }
}

#[test]
fn followers_that_have_left_share_one_bound() {
    let node = capped(400, &[]);
    (2..32).for_each(|port| drop(follower(&node, port)));
    write_beside_a_healthy_follower(&node, 9);
    assert!(figure(&mut node.connect(), "used_memory_peak") < 60 << 20);
}

mod long {
    use super::*;

    #[test]
    fn followers_that_ask_at_once_and_do_not_read_take_little_memory() {
        let node = capped(300, &["--rdbcompression", "no"]);
        let client = &mut node.connect();
        for key in 0..60 {
            assert!(!client.line(&format!("SETRANGE {key} 100000 x")).unwrap().is_error());
        }
        let mut followers = Vec::from_iter((0..64).map(|_| raw(node.resp_addr())));
        for (port, follower) in (1..).zip(&mut followers) {
            write!(follower, "REPLCONF listening-port {port}\r\nPSYNC ? -1\r\n").unwrap();
        }
        for follower in &followers {
            assert!(BufReader::new(follower).lines().any(|line| line.unwrap().starts_with('$')));
        }
        assert_eq!(text(&client.line("SET key 1").unwrap()), "OK");
        assert!(figure(client, "used_memory_peak") < 120 << 20);
    }
}
