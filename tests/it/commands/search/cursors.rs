//! The cursors of aggregations: at other nodes, through a failover, and when nobody reads them.

use super::{CREATE, fill};
use crate::harness::asking::ask;
use crate::harness::cluster::Cluster;
use crate::harness::{self, eventually, text};
use crate::limits::capped;
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;

const OPEN: &str = "FT.AGGREGATE docs * LOAD 1 n WITHCURSOR COUNT 7";

/// The numbers in the rows of a reply, and its cursor.
fn read(client: &mut Client, line: &str) -> (Vec<usize>, i64) {
    let reply = ask(client, line);
    let rows = reply.items()[0].items()[1..].iter();
    (
        rows.map(|row| text(&row.items()[1]).parse().expect("a number")).collect(),
        reply.items()[1].int().expect("an id"),
    )
}

fn assert_begins(client: &mut Client, line: &str, start: &str) {
    let reply = client.line(line).expect("a reply").to_string();
    assert!(reply.starts_with(start), "{line}: {reply:.200}");
}

#[test]
fn any_node_reads_a_cursor_until_its_own_node_dies() {
    let mut cluster = Cluster::start(3);
    let mut clients = Vec::from_iter(cluster.nodes.iter().map(|node| node.connect()));
    ask(&mut clients[0], CREATE);
    fill(&mut clients[0], 50);
    let [(mut all, kept), (_, deleted), (_, lost)] = [0, 1, 2].map(|node| read(&mut clients[node], OPEN));
    assert_begins(&mut clients[0], &format!("FT.CURSOR DEL docs {deleted}"), "+OK");
    assert_begins(&mut clients[1], &format!("FT.CURSOR READ docs {deleted}"), "-Cursor not found");
    let next = format!("FT.CURSOR READ docs {kept}");
    assert_begins(
        &mut clients[0],
        &format!("EVAL 'return redis.call(unpack(ARGV))' 0 {next}"),
        "-ERR FT.CURSOR is not",
    );
    clients.iter_mut().for_each(|client| all.extend(read(client, &next).0));

    drop(cluster.nodes.remove(2));
    assert_begins(&mut clients[0], &format!("FT.CURSOR READ docs {lost}"), "-Cursor not found");
    let (rest, id) = read(&mut clients[1], &format!("{next} COUNT 100"));
    assert_eq!(([all, rest].concat(), id), ((0..50).collect(), 0));
    assert_begins(&mut clients[1], &next, "-Cursor not found");
}

#[test]
fn a_cursor_needs_the_right_to_its_index() {
    let node = harness::node(&[]);
    let client = &mut node.connect();
    pipeline(
        client,
        [CREATE, "FT.CREATE own PREFIX 1 own: SCHEMA n TAG", "ACL SETUSER tenant on nopass ~own:* +@all"],
    );
    fill(client, 10);
    let (_, id) = read(client, OPEN);
    pipeline(client, ["FT.ALTER docs SCHEMA ADD more TAG", "AUTH tenant any"]);
    assert_begins(client, OPEN, "-NOPERM");
    assert_begins(client, &format!("FT.CURSOR READ docs {id}"), "-NOPERM");
    assert_begins(client, &format!("FT.CURSOR READ own {id}"), "-Cursor not found");
    assert_eq!(read(&mut node.connect(), &format!("FT.CURSOR READ docs {id} COUNT 1")), (vec![7], id));
    pipeline(&mut node.connect(), ["FT.DROPINDEX docs", "FT.CREATE docs PREFIX 1 own: SCHEMA n TAG"]);
    assert_begins(client, &format!("FT.CURSOR READ docs {id}"), "-Cursor not found");
}

#[test]
fn rows_and_cursors_that_exceed_the_memory_are_refused_and_idle_ones_end() {
    let node = capped(300, &[]);
    let client = &mut node.connect();
    ask(client, CREATE);
    (0..40).for_each(|n| _ = ask(client, &format!("HSET doc:{n} n {n} blob {}", "x".repeat(100_000))));
    let copies = String::from_iter((0..100).map(|n| format!(" blob AS b{n}")));
    assert_begins(client, &format!("FT.AGGREGATE docs * LOAD 300{copies}"), "-OOM");
    let opens = |client: &mut Client| {
        let reply =
            client.line("FT.AGGREGATE docs * LOAD * WITHCURSOR COUNT 1 MAXIDLE 3000").expect("a reply");
        assert!(!reply.is_error() || text(&reply).starts_with("OOM"), "{reply}");
        !reply.is_error()
    };
    eventually("a cursor is refused", || !opens(client));
    assert_begins(client, "FT.SEARCH docs * LIMIT 0 5", "[:40");
    eventually("idle cursors have made room", || opens(client));
}
