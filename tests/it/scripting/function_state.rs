//! The calls of a function that keeps state must see it as on a single node: each once, one after the other. This also
//! holds if its script strays or its transaction is retried, and whichever machine is free.

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::text;
use shoal_testkit::resp::Client;

const CLIENTS: i64 = 4;
const CALLS: i64 = 10;

/// Ways to count: the library's locals, and the statements that leave the next number in `n`.
const COUNTERS: [(&str, &str); 3] = [
    ("local count = 0", "count = count + 1 local n = count"),
    ("local own = { calls = {} }", "table.insert(own.calls, {}) local n = #own.calls"),
    (
        "local next",
        "next = next or coroutine.wrap(function() for n = 1, 1e9 do coroutine.yield(n) end end) local n = next()",
    ),
];

fn load(client: &mut Client, name: &str, (locals, count): (&str, &str), work: &str) {
    let function = format!("function(keys, args) {count} {work} return n end");
    let code = format!("#!lua name={name}\n{locals} redis.register_function('{name}', {function})");
    assert_eq!(text(&client.call(&["FUNCTION", "LOAD", &code]).expect("a reply")), name);
}

#[test]
fn a_function_with_state_runs_once_per_call() {
    let cluster = Cluster::start_with(3, &[MODERATE_LEASE]);
    let keys: Vec<String> = cluster.nodes.iter().map(|node| key_at(node, "count")).collect();
    let mut client = cluster.nodes[0].connect();
    for (number, counter) in COUNTERS.into_iter().enumerate() {
        let name = format!("next{number}");
        load(&mut client, &name, counter, "redis.call('INCR', keys[1]) redis.pcall('INCR', args[1])");
        // Clients take the keys in opposite orders, so their transactions meet.
        let work = |own: i64| {
            let (mut client, mut numbers) = (cluster.nodes[0].connect(), Vec::new());
            for call in 0..CALLS {
                let [first, second] = [own, own + 1 + call % 2].map(|at| &keys[at as usize % 3]);
                let line = format!("FCALL {name} 1 {first} {second}");
                if call % 3 == 0 {
                    client.line("MULTI").expect("a reply");
                    client.line(&format!("GET {second}")).expect("a reply");
                    client.line(&line).expect("a reply");
                    numbers.push(client.line("EXEC").expect("a reply").items()[1].int());
                } else {
                    numbers.push(client.line(&line).expect("a reply").int());
                }
            }
            numbers
        };
        let mut numbers: Vec<_> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..CLIENTS).map(|own| scope.spawn(move || work(own))).collect();
            threads.into_iter().flat_map(|thread| thread.join().expect("the client ends")).collect()
        });
        numbers.sort_unstable();
        assert_eq!(numbers, (1..=CLIENTS * CALLS).map(Some).collect::<Vec<_>>(), "{}", counter.0);

        // A command that was only queued fails, so the attempt is undone and runs again.
        client.line("HSET hash field 1").expect("a reply");
        let name = format!("fails{number}");
        load(&mut client, &name, counter, "redis.call('GET', args[2]) redis.call('INCR', args[1])");
        let mut call =
            |key: &str| client.line(&format!("FCALL {name} 0 {key} {}", keys[1])).expect("a reply");
        assert_eq!(call("number").int(), Some(1));
        assert!(call("hash").is_error());
        assert_eq!(call("number").int(), Some(3), "{}", counter.0);
    }

    // A library that is loaded elsewhere leaves the state of the others alone.
    load(&mut cluster.nodes[1].connect(), "other", COUNTERS[0], "");
    let reply = client.line(&format!("FCALL next0 1 {} {}", keys[0], keys[1])).expect("a reply");
    assert_eq!(reply.int(), Some(CLIENTS * CALLS + 1));
}
