//! A switch of mode stops writes, but never in the middle of a transaction or script.

use super::{PATIENT, redis, run, set_upstream, upstream};
use crate::harness;
use crate::harness::asking::says;
use crate::harness::cluster::Cluster;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use std::thread;

const KEYS: usize = 8;
/// How often a request increments each key, so that it runs long enough to meet a switch.
const REPEATS: usize = 100;
const CLIENTS: usize = 60;

#[derive(Clone, Copy, Debug)]
enum Shape {
    Multi,
    Script,
    ScriptWithUndeclaredKeys,
}

fn increments(shape: Shape, keys: &[String]) -> Vec<String> {
    let script = |list: &str, declared: usize| {
        let body = format!("for _, key in ipairs({list}) do redis.call('incr', key) end");
        vec![format!("EVAL \"for _ = 1, {REPEATS} do {body} end\" {declared} {}", keys.join(" "))]
    };
    match shape {
        Shape::Script => script("KEYS", KEYS),
        Shape::ScriptWithUndeclaredKeys => script("ARGV", 0),
        Shape::Multi => {
            let mut requests = vec!["MULTI".to_owned()];
            requests.extend(keys.iter().cycle().take(KEYS * REPEATS).map(|key| format!("INCR {key}")));
            requests.push("EXEC".to_owned());
            requests
        }
    }
}

fn count(node: &Server, shape: Shape) {
    let keys = Vec::from_iter((0..KEYS).map(|n| format!("{n}{shape:?}")));
    let requests = increments(shape, &keys);
    let mut expected = 0;
    // A few connections would all share the operator's worker, and so never run during a switch.
    let mut clients = Vec::from_iter((0..CLIENTS).map(|_| node.connect()));
    for client in &mut clients {
        let reply = pipeline(client, &requests).pop().expect("a reply");
        let is_refused = reply.starts_with('-');
        assert_eq!(is_refused, reply.contains("the mode is changing"), "{shape:?}: {reply}");
        if !is_refused {
            expected += REPEATS;
        }
    }
    let expected = if expected == 0 { "nil".to_owned() } else { format!("\"{expected}\"") };
    for key in &keys {
        assert_eq!(says(&mut clients[0], &format!("GET {key}")), expected, "{key}");
    }
}

fn requests_stay_whole(nodes: &[Server]) {
    let old = redis();
    let node = &nodes[0];
    set_upstream(node, &upstream("redis", &[old.resp_addr()]));
    // The server lacks this key, so each switch stops the writes, is refused, and lets them go on.
    run(node, &["SET uncopied 1"]);
    let mut operator = node.connect();
    for shape in [Shape::Multi, Shape::Script, Shape::ScriptWithUndeclaredKeys] {
        thread::scope(|scope| {
            let counter = scope.spawn(|| count(node, shape));
            let mut pings = 0;
            while !counter.is_finished() {
                let reply = says(&mut operator, "CONFIG SET upstream-mode proxy");
                assert!(reply.contains("writes of warm mode"), "{reply}");
                // Gaps of many lengths let the next switch meet a request at any point.
                pings = (pings + 37) % 50;
                for _ in 0..pings {
                    says(&mut operator, "PING");
                }
            }
        });
    }
}

#[test]
fn one_node_refuses_no_request_halfway() {
    requests_stay_whole(&[harness::node(&PATIENT)]);
}

#[test]
fn three_nodes_refuse_no_request_halfway() {
    requests_stay_whole(&Cluster::start_with(3, &PATIENT).nodes);
}
