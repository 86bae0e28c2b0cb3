//! A long pipeline whose requests each fit alone is answered whole, whichever small process its client is connected to.

use super::campaign::assert_sound;
use super::{LONG, capped, capped_cluster, figure};
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, eventually_within, raw, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::{Server, Value};
use std::io::{BufReader, Read, Write};
use std::net::SocketAddr;

/// The limit of a process that has room for about 64 MB.
const SMALL: u64 = 171;
const PAGES: usize = 50;
const PAGE_BYTES: usize = 20_000;
const READS: usize = 4000;

fn page(nth: usize) -> String {
    format!("{:02}", nth % PAGES).repeat(PAGE_BYTES / 2)
}

/// Three nodes with these limits, which have the pages.
fn with_pages(megabytes: [u64; 3]) -> Cluster {
    let cluster = capped_cluster(&megabytes, &[LONGEST_LEASE, "--region-auto", "no"]);
    let sets = (0..PAGES).map(|nth| format!("SET page:{nth} {}", page(nth)));
    assert_eq!(pipeline(&mut cluster.nodes[1].connect(), sets), ["+OK"; PAGES]);
    cluster
}

fn gateway_with(megabytes: u64, cluster: &Cluster) -> Server {
    let gateway =
        capped(megabytes, &["--gateway", "yes", "--join", &cluster.nodes[0].resp_addr().to_string()]);
    eventually_within(LONG, "it serves", || pipeline(&mut gateway.connect(), ["EXISTS page:0"]) == [":1"]);
    gateway
}

/// Sends all requests before it reads, and checks each reply. `step` returns a request and its reply. The `short` one comes
/// first, so that the node expects short answers.
fn converse(addr: SocketAddr, short: (&str, &str), step: impl Fn(usize) -> (String, String)) {
    converse_for(READS, addr, short, step);
}

fn converse_for(
    steps: usize,
    addr: SocketAddr,
    short: (&str, &str),
    step: impl Fn(usize) -> (String, String),
) {
    let mut stream = BufReader::new(raw(addr));
    stream.get_ref().set_read_timeout(Some(LONG)).unwrap();
    stream.get_ref().set_write_timeout(Some(LONG)).unwrap();
    let mut exchange = |count: usize, step: &dyn Fn(usize) -> (String, String)| {
        stream.get_mut().write_all((0..count).map(|nth| step(nth).0).collect::<String>().as_bytes()).unwrap();
        for (nth, (request, expected)) in (0..count).map(step).enumerate() {
            let mut reply = vec![0; expected.len()];
            stream.read_exact(&mut reply).unwrap();
            assert!(
                reply == expected.as_bytes(),
                "{nth}: {request:.40} {:.200}",
                String::from_utf8_lossy(&reply)
            );
        }
    };
    exchange(2000, &|_| (short.0.into(), short.1.into()));
    exchange(steps, &step);
}

const SHORT: (&str, &str) = ("EXPIRE missing 1\r\n", ":0\r\n");

fn get(nth: usize) -> (String, String) {
    (format!("GET page:{}\r\n", nth % PAGES), format!("${PAGE_BYTES}\r\n{}\r\n", page(nth)))
}

/// A read, and a write that must run exactly once.
fn get_and_count(nth: usize) -> (String, String) {
    let (request, reply) = get(nth);
    (format!("{request}INCR counter:{}\r\n", nth % 7), format!("{reply}:{}\r\n", nth / 7 + 1))
}

fn assert_recovers(node: &Server) {
    assert_sound(node);
    eventually("the permits are empty", || figure(&mut node.connect(), "request_memory_used") == 0);
}

#[test]
fn a_small_gateway_answers_long_pipelines() {
    let cluster = with_pages([2000; 3]);
    let gateway = gateway_with(SMALL, &cluster);
    converse(gateway.resp_addr(), SHORT, get);
    converse(gateway.resp_addr(), SHORT, get_and_count);
    converse(gateway.memcached_addr(), ("get missing\r\n", "END\r\n"), |nth| {
        let key = format!("page:{}", nth % PAGES);
        (format!("get {key}\r\n"), format!("VALUE {key} 0 {PAGE_BYTES}\r\n{}\r\nEND\r\n", page(nth)))
    });
    assert_recovers(&gateway);
}

/// These batches cannot send their first replies early.
#[test]
fn pipelines_with_tracking_events_or_changes_are_answered_whole() {
    let cluster = with_pages([2000; 3]);
    let gateway = gateway_with(SMALL, &cluster);
    let addr = gateway.resp_addr();
    converse(addr, ("CLIENT TRACKING ON\r\nEXPIRE missing 1\r\n", "+OK\r\n:0\r\n"), get);
    converse(addr, SHORT, |nth| {
        let (request, reply) = get(nth);
        (format!("SET mark:{} x\r\nDEL missing\r\n{request}", nth % 7), format!("+OK\r\n:0\r\n{reply}"))
    });
    let mut subscriber = cluster.nodes[1].connect();
    assert_eq!(pipeline(&mut subscriber, ["CONFIG SET notify-keyspace-events KA"]), ["+OK"]);
    subscriber.line("SUBSCRIBE __keyspace@0__:counter:0").unwrap();
    converse(addr, SHORT, get_and_count);
    for _ in 0..READS.div_ceil(7) {
        assert_eq!(text(&subscriber.recv_within(LONG).unwrap().expect("an event").items()[2]), "incrby");
    }
    assert_recovers(&gateway);
}

/// Even a short batch has no room for these replies, so it sends the first ones and waits for its client.
#[test]
fn a_pipeline_of_large_reads_and_writes_is_answered_whole() {
    let cluster = with_pages([2000; 3]);
    let gateway = gateway_with(SMALL, &cluster);
    let value = page(1).repeat(50);
    assert!(!cluster.nodes[0].connect().call(&["SET", "large", &value]).unwrap().is_error());
    let reply = format!("${}\r\n{value}\r\n", value.len());
    for request in ["GET large\r\n", "SET large new NX GET\r\n"] {
        converse_for(150, gateway.resp_addr(), SHORT, |_| (request.into(), reply.clone()));
    }
    assert_recovers(&gateway);
}

/// The gateway has no room for a second copy of this reply, and needs none.
#[test]
fn a_transaction_gets_the_large_value_that_it_has_deleted() {
    let cluster = with_pages([2000; 3]);
    let gateway = gateway_with(300, &cluster);
    let (client, owner) = (&mut gateway.connect(), &mut cluster.nodes[0].connect());
    let bytes = figure(client, "request_memory_limit") * 7 / 4;
    assert_eq!(pipeline(owner, [format!("SETRANGE jobs {} x", bytes - 1)]), [format!(":{bytes}")]);
    client.send_raw(b"MULTI\r\nGET jobs\r\nDEL jobs\r\nEXEC\r\n").unwrap();
    let [.., reply] = [(); 4].map(|()| client.recv_within(LONG).unwrap().expect("a reply"));
    let is_whole = matches!(reply.items(), [jobs, Value::Int(1)] if text(jobs).len() == bytes);
    assert!(is_whole, "{:.200}", reply.to_string());
    assert_recovers(&gateway);
}

mod long {
    use super::*;

    #[test]
    fn a_small_member_answers_long_pipelines() {
        let cluster = with_pages([SMALL, 2000, 2000]);
        let addr = cluster.nodes[0].resp_addr();
        converse(addr, SHORT, get);
        converse(addr, SHORT, get_and_count);
        converse(addr, SHORT, |nth| {
            let [(_, one), (_, next)] = [get(nth), get(nth + 1)];
            (
                format!("MGET page:{} page:{}\r\n", nth % PAGES, (nth + 1) % PAGES),
                format!("*2\r\n{one}{next}"),
            )
        });
        assert_recovers(&cluster.nodes[0]);
    }

    /// The requests behind the reads are more than the sockets hold, so the client can read only once the gateway has taken them.
    #[test]
    fn a_client_may_send_everything_before_it_reads() {
        let cluster = with_pages([2000; 3]);
        let gateway = gateway_with(2 * SMALL, &cluster);
        converse(gateway.resp_addr(), SHORT, |nth| {
            if nth < READS / 4 * 3 {
                let [request, reply] = <[String; 2]>::from(get(nth)).map(|text| text.repeat(4));
                (request, reply)
            } else {
                (format!("SET other {}\r\n", "x".repeat(10_000)), "+OK\r\n".into())
            }
        });
        assert_recovers(&gateway);
    }
}
