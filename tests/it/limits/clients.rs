//! What clients keep at a node outside the data neither ends nor stalls it.

use super::{assert_out_of_memory, capped, figure, repeated};
use crate::harness::{node, text};
use shoal_testkit::Value;

#[test]
fn a_table_that_cannot_double_refuses_more() {
    for (command, replies) in [("WATCH", 1), ("SUBSCRIBE", 1000)] {
        let node = capped(300, &[]);
        let client = &mut node.connect();
        assert_eq!(client.line("SETRANGE ballast 50000000 x").unwrap(), Value::Int(50_000_001));
        let refusal = (0..3000).find_map(|round| {
            let names: String = (0..1000).map(|n| format!(" {{a}}{round}:{n}")).collect();
            let reply = client.line(&format!("{command}{names}")).unwrap();
            if reply.is_error() {
                return Some(reply);
            }
            (1..replies).for_each(|_| assert!(!client.recv().unwrap().is_error()));
            None
        });
        assert_out_of_memory(&refusal.expect(command), command);
        assert_eq!(text(&node.connect().line("PING").unwrap()), "PONG");
    }
}

#[test]
fn long_names_are_not_copied_without_end() {
    let node = capped(300, &["--slowlog-log-slower-than", "0"]);
    let name = "x".repeat(1 << 20);
    let mut clients: Vec<_> = (0..70).map(|_| node.connect()).collect();
    for client in &mut clients {
        assert_eq!(text(&client.call(&["CLIENT", "SETNAME", &name]).unwrap()), "OK");
        assert_eq!(text(&client.line("PING").unwrap()), "PONG");
    }
    assert!(figure(&mut clients[0], "used_memory") < 110 << 20);
    assert!(!clients[0].line("SLOWLOG GET -1").unwrap().is_error());
    assert_out_of_memory(&clients[0].line("CLIENT LIST").unwrap(), "CLIENT LIST");
}

#[test]
fn many_prefixes_and_rules_are_taken() {
    let node = node(&[]);
    let client = &mut node.connect();
    let (tracking, user) = ("CLIENT TRACKING ON BCAST", "ACL SETUSER u reset");
    for (head, word) in [(tracking, "PREFIX p"), (user, "~"), (user, "&"), (user, "+select|")] {
        let words: String = (0..60_000).map(|n| format!(" {word}{n:05}")).collect();
        assert_eq!(text(&client.line(&format!("{head}{words}")).unwrap()), "OK");
    }
    for (words, error) in [
        ("PREFIX z PREFIX bc PREFIX a PREFIX ab PREFIX b", "'bc' overlaps with another provided prefix 'b'"),
        ("PREFIX z PREFIX p1", "'p1' overlaps with an existing prefix 'p10000'"),
    ] {
        assert!(text(&client.line(&format!("{tracking} {words}")).unwrap()).contains(error), "{words}");
    }
}

#[test]
fn a_repeated_set_is_not_searched_each_time() {
    let node = node(&[]);
    let client = &mut node.connect();
    let members: String = (0..50_000).map(|n| format!(" m{n}")).collect();
    client.line(&format!("SADD k{members}")).unwrap();
    for (head, len) in [
        (&["SINTERCARD", "20000"][..], 50_000),
        (&["ZINTERCARD", "20000"][..], 50_000),
        (&["SUNIONSTORE", "to"][..], 50_000),
        (&["SDIFFSTORE", "to"][..], 0),
        (&["ZDIFFSTORE", "to", "20000"][..], 0),
    ] {
        assert_eq!(client.call(&repeated(head, &["k"], 20_000)).unwrap(), Value::Int(len), "{head:?}");
    }
}

#[test]
fn lcs_says_which_limit_it_has_met() {
    let node = capped(300, &[]);
    let client = &mut node.connect();
    for (len, error) in [(11_000, "failed allocating"), (12_000, "proto-max-bulk-len")] {
        client.call(&["SET", "a", &"a".repeat(len)]).unwrap();
        assert!(text(&client.line("LCS a a").unwrap()).contains(error), "{len}");
    }
}

/// A missing source must not be visited for every 4 KB of the longest one.
#[test]
fn missing_sources_do_not_multiply_the_work_of_bitop() {
    let node = node(&[]);
    let client = &mut node.connect();
    client.line("SETBIT long 399999999 1").unwrap();
    for (operation, bit) in [("AND", 0), ("OR", 1), ("DIFF", 1)] {
        let request = repeated(&["BITOP", operation, "to", "long"], &["none"], 200_000);
        assert_eq!(client.call(&request).unwrap(), Value::Int(50_000_000));
        assert_eq!(client.line("GETBIT to 399999999").unwrap(), Value::Int(bit));
    }
}
