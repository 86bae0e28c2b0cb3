//! Hundreds of requests at once, each of which fits alone. Their sum must be bounded, or they could end a node that
//! holds only 3 MB of keys.

use super::campaign::assert_sound;
use super::{LONG, assert_out_of_memory, capped_cluster, figure};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, eventually_within, raw, text};
use shoal_testkit::Value;
use shoal_testkit::resp::encode;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Barrier;

const CLIENTS: usize = 200;
const PAGES: usize = 12;
const PAGE_BYTES: usize = 200_000;
const CALM: [&str; 3] = [LONGEST_LEASE, "--region-auto", "no"];

/// Has so many `readers` send `request` at once, and QUIT. Returns how many bytes each has got.
pub(super) fn ask_at_once(addr: SocketAddr, request: &[u8], readers: usize) -> Vec<io::Result<u64>> {
    let (streams, start) = (Vec::from_iter((0..readers).map(|_| raw(addr))), Barrier::new(readers));
    let ask = |mut stream: &TcpStream| -> io::Result<u64> {
        start.wait();
        stream.set_read_timeout(Some(2 * LONG))?;
        stream.set_write_timeout(Some(2 * LONG))?;
        stream.write_all(request)?;
        stream.write_all(b"quit\r\n")?;
        io::copy(&mut stream, &mut io::sink())
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(streams.iter().map(|stream| scope.spawn(move || ask(stream))));
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// Connections that have sent as much of `request` as their sockets take at once, and never read.
pub(super) fn ask_and_stall(addr: SocketAddr, request: &[u8], count: usize) -> Vec<TcpStream> {
    let ask = |_| {
        let mut stream = raw(addr);
        stream.set_nonblocking(true).unwrap();
        let _ = stream.write_all(request);
        stream
    };
    (0..count).map(ask).collect()
}

/// Nodes of 192 MB, which have the pages as strings, as sets, in a list and in a hash.
fn with_pages(nodes: usize) -> Cluster {
    let args = [&CALM[..], &["--maxmemory", "75%", "--maxmemory-policy", "allkeys-lru"]].concat();
    let cluster = capped_cluster(&vec![342; nodes], &args);
    let (mut client, page) = (cluster.nodes[0].connect(), "x".repeat(PAGE_BYTES));
    for number in 0..PAGES {
        let name = format!("page:{number}");
        for request in [
            vec!["SET", &name, &page],
            vec!["RPUSH", "list", &page],
            vec!["HSET", "hash", &name, &page],
            vec!["SADD", &format!("set:{name}"), &format!("{name}{page}")],
        ] {
            assert!(!client.call(&request).unwrap().is_error());
        }
    }
    cluster
}

/// `pattern` once for each page, with its name for `#`.
fn for_pages(pattern: &str) -> String {
    (0..PAGES).map(|number| pattern.replace('#', &format!("page:{number}"))).collect()
}

fn assert_all_get_the_pages(cluster: &Cluster, addr: SocketAddr, request: &str) {
    let lengths = ask_at_once(addr, request.as_bytes(), CLIENTS);
    cluster.nodes.iter().for_each(assert_sound);
    for length in lengths {
        let length = length.expect(request) as usize;
        assert!(length > PAGES * PAGE_BYTES, "only {length} bytes for {request}");
    }
    for node in &cluster.nodes {
        eventually("the permits are empty", || figure(&mut node.connect(), "request_memory_used") == 0);
    }
}

#[test]
fn many_transactions_at_once_are_all_answered() {
    let cluster = with_pages(3);
    let request = format!("MULTI\r\n{}EXEC\r\n", for_pages("GET #\r\n"));
    assert_all_get_the_pages(&cluster, cluster.nodes[0].resp_addr(), &request);
}

#[test]
fn clients_that_never_read_do_not_keep_the_budget() {
    let cluster = with_pages(1);
    let (addr, client) = (cluster.nodes[0].resp_addr(), &mut cluster.nodes[0].connect());
    // Each reply is longer than the buffers of a socket.
    let _stalled = ask_and_stall(addr, b"HRANDFIELD hash -70 WITHVALUES\r\n", 8);
    eventually_within(LONG, "some are closed for the others", || figure(client, "evicted_clients") > 0);
    assert!(figure(client, "request_memory_waits") > 0);
    client.send(&["LRANGE", "list", "0", "-1"]).unwrap();
    assert_eq!(client.recv_within(LONG).unwrap().expect("a reply").items().len(), PAGES);
}

/// The answers add up at the client's node. It must not replace them by errors, as their elements are already popped.
#[test]
fn a_pipeline_of_pops_through_a_small_node_loses_nothing() {
    pop_through_a_small_node(&[]);
}

/// With logs, the small node also gets the records of the answers.
#[test]
fn nor_does_it_with_logs() {
    pop_through_a_small_node(&["--appendonly", "yes"]);
}

fn pop_through_a_small_node(directives: &[&str]) {
    const JOBS: usize = 200;
    let cluster = capped_cluster(
        &[300, 2000],
        &[&CALM[..], &["--cache", "jobs db=0 replicated=no"], directives].concat(),
    );
    let (key, job) = (key_at(&cluster.nodes[1], "jobs"), "x".repeat(900_000));
    let [mut consumer, mut producer] = [0, 1].map(|at| cluster.nodes[at].connect());
    (0..JOBS).for_each(|_| assert!(!producer.call(&["RPUSH", &key, &job]).unwrap().is_error()));
    let small = cluster.nodes[0].resp_addr().to_string();
    let has_figures = |line: &str| line.starts_with(&small) && !line.trim_end().ends_with('-');
    eventually("the small node has told its memory", || {
        text(&producer.line("CLUSTER STATUS").unwrap()).lines().any(has_figures)
    });
    // After short answers, a node forwards long pipelines in one piece.
    consumer.send_raw(&encode(&["LLEN", &key]).repeat(1000)).unwrap();
    (0..1000).for_each(|_| assert_eq!(consumer.recv().unwrap(), Value::Int(JOBS as i64)));
    consumer.send_raw(&encode(&["LPOP", &key]).repeat(JOBS)).unwrap();
    let mut refused = 0;
    for _ in 0..JOBS {
        let reply = consumer.recv_within(LONG).unwrap().expect("a reply");
        if text(&reply) != job {
            assert_out_of_memory(&reply, "LPOP");
            refused += 1;
        }
    }
    assert!((1..JOBS).contains(&refused), "{refused} pops were refused");
    assert_eq!(producer.call(&["LLEN", &key]).unwrap(), Value::Int(refused as i64));
}

mod long {
    use super::*;

    #[test]
    fn crowds_of_readers_are_all_answered() {
        let (names, gets) = (for_pages(" #"), for_pages("GET #\r\n"));
        let script = "local t = {} for i, key in ipairs(KEYS) do t[i] = redis.call('GET', key) end return t";
        for nodes in [1, 3] {
            let cluster = with_pages(nodes);
            let first = &cluster.nodes[0];
            for request in [
                format!("MULTI\r\nINCR busy\r\n{gets}EXEC\r\n"),
                format!("EVAL \"{script}\" {PAGES}{names}\r\n"),
                format!("MGET{names}\r\n"),
                format!("GETRANGE page:0 0 70000\r\nMULTI\r\n{gets}EXEC\r\n"),
                "MULTI\r\nINCR busy\r\nLRANGE list 0 99\r\nEXEC\r\n".into(),
                "EVAL \"redis.call('INCR', KEYS[1]) return redis.call('HVALS', KEYS[2])\" 2 busy hash\r\n"
                    .into(),
                for_pages("SET # new NX GET\r\n"),
                format!("SUNION{}\r\n", for_pages(" set:#")),
                gets.clone(),
            ] {
                assert_all_get_the_pages(&cluster, first.resp_addr(), &request);
            }
            assert_all_get_the_pages(&cluster, first.memcached_addr(), &format!("get{names}\r\n"));
            // A node is the key's primary, has a copy, or has none.
            for node in &cluster.nodes {
                assert_all_get_the_pages(&cluster, node.resp_addr(), "LRANGE list 0 -1\r\n");
                assert_all_get_the_pages(&cluster, node.resp_addr(), "HGETALL hash\r\n");
            }
        }
    }

    /// A pop must not be refused for the memory that other transactions have at that moment, while the rest of its own
    /// is committed.
    #[test]
    fn crowds_of_transactions_pop_at_nearly_full_nodes() {
        const QUEUES: usize = 40;
        let cluster = capped_cluster(&[342; 3], &CALM);
        let (mut client, job) = (cluster.nodes[0].connect(), "x".repeat(3_000_000));
        for number in 0..QUEUES {
            assert_eq!(client.call(&["RPUSH", &format!("q{number}"), &job]).unwrap(), Value::Int(1));
        }
        for number in 0..500 {
            assert!(!client.call(&["SET", &format!("f{number}"), &job[..100_000]]).unwrap().is_error());
        }
        let mut consumers = Vec::from_iter((0..QUEUES).map(|_| cluster.nodes[0].connect()));
        for (number, consumer) in consumers.iter_mut().enumerate() {
            let request = format!("MULTI\r\nLPOP q{number}\r\nDEL f{number}\r\nEXEC\r\n");
            consumer.send_raw(request.as_bytes()).unwrap();
        }
        std::thread::scope(|scope| {
            for consumer in &mut consumers {
                scope.spawn(|| {
                    let [.., reply] = [(); 4].map(|()| consumer.recv_within(LONG).unwrap().expect("a reply"));
                    let is_whole = matches!(reply.items(), [popped, Value::Int(1)] if text(popped) == job);
                    assert!(is_whole, "{:.200}", reply.to_string());
                });
            }
        });
        cluster.nodes.iter().for_each(assert_sound);
    }

    #[test]
    fn crowds_of_writers_are_all_answered() {
        let request = encode(&["SET", "key", &"x".repeat(PAGES * PAGE_BYTES)]);
        for nodes in [1, 3] {
            let cluster = with_pages(nodes);
            let lengths = ask_at_once(cluster.nodes[0].resp_addr(), &request, CLIENTS);
            cluster.nodes.iter().for_each(assert_sound);
            lengths
                .into_iter()
                .for_each(|length| assert_eq!(length.unwrap() as usize, "+OK\r\n+OK\r\n".len()));
        }
    }
}
