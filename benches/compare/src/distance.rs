//! Measures transactions on three nodes with a network between them. The figures are in round trips between nodes, which are so
//! long that the speed of the machine hardly counts.

use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use shoal_testkit::Value;
use shoal_testkit::resp::{self, Client};
use shoal_testkit::slow_way::{SlowWay, Speed};

use crate::cost::median;
use crate::forwarded::judged;
use crate::nodes::{Cluster, Node};
use crate::{Failure, Options, contender};

/// The arguments of a request.
type Request = Vec<String>;

const ONE_WAY: Duration = Duration::from_millis(20);
/// How long a crowd works before it is measured, so that the nodes find its hot keys.
const WARM_UP: Duration = Duration::from_secs(1);
/// How often a lone client is timed.
const TRIES: usize = 15;
const BYSTANDER: &str = "GET beside MULTIs of 100 SETs: wait, 99th percentile";
const BYSTANDER_BOUND: f64 = 1.2;

/// Draws the pipelines of one piece of work. Each is answered before the next is sent.
type Work = fn() -> Vec<Vec<Request>>;

/// Each with the most round trips that a lone client may wait.
const LONE: &[(&str, f64, Work)] = &[
    ("MULTI of 10 SETs", 4.0, || sets(10, 0)),
    ("MULTI of 100 SETs", 4.0, || sets(100, 0)),
    ("MULTI of 10 GETs", 2.0, || vec![multi((0..10).map(|_| format!("GET {}", fresh())))]),
    ("script on 10 keys", 5.0, || script((0..10).map(|_| fresh()).collect())),
    ("script on 40 keys", 5.0, || script((0..40).map(|_| fresh()).collect())),
    ("WATCH, GET, MULTI, SET, EXEC", 4.0, watched),
];

/// Each with the numbers of clients, and the least that they must get done per round trip.
const CROWDS: &[(&str, &[usize], f64, Work)] = &[
    ("MULTI on 10 unrelated keys", &[24], 5.0, || sets(10, 0)),
    // Readers that never wait for each other get 12 done, less what the machine takes.
    ("MULTI that reads the same 10 keys", &[24], 10.0, || {
        vec![multi((0..10).map(|n| format!("GET read{n}")))]
    }),
    ("MULTI on an own and 1 hot key", &[24, 48], 4.0, || sets(1, 1)),
    ("MULTI on an own and 2 hot keys", &[24, 48], 4.0, || sets(1, 2)),
    ("MULTI on an own and 4 hot keys", &[24, 48], 4.0, || sets(1, 4)),
    ("script on an own and a hot key", &[24, 48], 4.0, || script(vec![fresh(), "hot".into()])),
];

/// Measures and prints the results; returns whether all bounds were met.
pub fn report(options: &Options) -> Result<bool, Failure> {
    contender::pin(None);
    let speed = Speed::new(Duration::ZERO);
    // A region would take the distance away.
    let cluster =
        Cluster::distant(&speed, &["--cluster-lease-time", "5000", "--region-auto", "no"], options)?;
    speed.set(ONE_WAY, Duration::ZERO);
    let addrs: Vec<SocketAddr> = cluster.nodes.iter().map(Node::addr).collect();
    let relayed = SocketAddr::new(addrs[0].ip(), SlowWay::to(addrs[0].port(), &speed).port);
    let round_trip_s = lone_wait_s(&[relayed], || vec![vec![words("PING")]])?;
    let time = Duration::from_secs(if options.quick { 1 } else { 3 });

    println!("\nThree distant nodes, in round trips of {:.1} ms\n", round_trip_s * 1e3);
    println!("| {:<68} | {:<28} |\n|{:-<70}|{:-<30}|", "", "figure", "", "");
    let mut held = true;
    let mut show = |name: &str, (cell, is_met): (String, bool)| {
        println!("| {name:<68} | {cell:<28} |");
        held &= is_met;
    };
    for &(name, bound, work) in LONE {
        let name = format!("lone client, {name}: median wait");
        if options.names(&name) {
            let wait = lone_wait_s(&addrs, work)? / round_trip_s;
            // Each message takes half a round trip. The remainder is the machine's.
            show(&name, judged((wait * 2.0).round() / 2.0, Some(bound), &format!(" ({wait:.2})")));
        }
    }
    for &(name, crowds, mut least, work) in CROWDS {
        for &clients in crowds {
            let name = format!("{clients} clients, {name}: done per round trip");
            if options.names(&name) {
                let done =
                    crowd(&addrs, clients, work, time)?.len() as f64 * round_trip_s / time.as_secs_f64();
                let is_met = done >= least;
                show(
                    &name,
                    (format!("{done:.2} >={least:.2}{}", if is_met { "" } else { " UNDER" }), is_met),
                );
                // More clients must get more done.
                least = least.max(done);
            }
        }
    }
    if options.names(BYSTANDER) {
        show(BYSTANDER, judged(bystander_wait_s(&addrs, time)? / round_trip_s, Some(BYSTANDER_BOUND), ""));
    }
    Ok(held)
}

/// The median wait of a client that asks each of `addrs` in turn.
fn lone_wait_s(addrs: &[SocketAddr], work: Work) -> io::Result<f64> {
    let waits = addrs.iter().cycle().take(TRIES).map(|addr| {
        // What the nodes do after a reply is not to delay the next try.
        thread::sleep(4 * ONE_WAY);
        perform(&mut Client::connect(*addr)?, work)
    });
    Ok(median(waits.collect::<io::Result<_>>()?).unwrap_or(f64::NAN))
}

/// The 99th percentile of the waits for GET, while a client of each node sends large transactions.
fn bystander_wait_s(addrs: &[SocketAddr], time: Duration) -> io::Result<f64> {
    let mut waits = thread::scope(|scope| {
        let large = scope.spawn(|| crowd(addrs, addrs.len(), || sets(100, 0), time));
        let waits = crowd(addrs, 12, || vec![vec![words(&format!("GET {}", fresh()))]], time);
        large.join().expect("no client panics").and(waits)
    })?;
    waits.sort_by(f64::total_cmp);
    Ok(waits.get(waits.len() * 99 / 100).copied().unwrap_or(f64::INFINITY))
}

/// Has `clients` repeat `work`. Returns the waits, in seconds, for all that ended within `time` after the warm-up.
fn crowd(addrs: &[SocketAddr], clients: usize, work: Work, time: Duration) -> io::Result<Vec<f64>> {
    let start = Instant::now() + WARM_UP;
    let end = start + time;
    let repeat = move |addr: SocketAddr| -> io::Result<Vec<f64>> {
        let mut client = Client::connect(addr)?;
        let mut waits = Vec::new();
        while Instant::now() < end {
            let wait_s = perform(&mut client, work)?;
            if (start..end).contains(&Instant::now()) {
                waits.push(wait_s);
            }
        }
        Ok(waits)
    };
    let threads: Vec<_> =
        addrs.iter().cycle().take(clients).map(|&addr| thread::spawn(move || repeat(addr))).collect();
    let mut waits = Vec::new();
    for thread in threads {
        waits.extend(thread.join().expect("no client panics")?);
    }
    Ok(waits)
}

/// Does `work` once, which must succeed. Returns the seconds that it took.
fn perform(client: &mut Client, work: Work) -> io::Result<f64> {
    let pipelines = work();
    let began = Instant::now();
    for requests in &pipelines {
        for reply in pipeline(client, requests)? {
            if reply.is_error() || reply == Value::NullArray || reply.items().iter().any(Value::is_error) {
                return Err(io::Error::other(format!("{}: answered {reply}", requests[0][0])));
            }
        }
    }
    Ok(began.elapsed().as_secs_f64())
}

/// A key that nobody has used.
fn fresh() -> String {
    format!("item:{}", fastrand::u64(..))
}

fn multi(lines: impl IntoIterator<Item = String>) -> Vec<Request> {
    let commands = lines.into_iter().map(|line| words(&line));
    [words("MULTI")].into_iter().chain(commands).chain([words("EXEC")]).collect()
}

/// A transaction that sets `unrelated` keys, and increments `hot` ones that all clients share.
fn sets(unrelated: usize, hot: usize) -> Vec<Vec<Request>> {
    let sets = (0..unrelated).map(|_| format!("SET {} 1", fresh()));
    vec![multi(sets.chain((0..hot).map(|n| format!("INCR hot{n}"))))]
}

/// A script that needs the value of each key to write it.
fn script(keys: Vec<String>) -> Vec<Vec<Request>> {
    const SOURCE: &str = "for _, key in ipairs(KEYS) do
            redis.call('SET', key, (redis.call('GET', key) or 0) + 1)
        end
        return #KEYS";
    let mut request: Request = vec!["EVAL".into(), SOURCE.into(), keys.len().to_string()];
    request.extend(keys);
    vec![vec![request]]
}

fn watched() -> Vec<Vec<Request>> {
    let key = fresh();
    vec![
        vec![words(&format!("WATCH {key}"))],
        vec![words(&format!("GET {key}"))],
        multi([format!("SET {key} 1")]),
    ]
}

/// Sends `requests` at once, and reads their replies.
fn pipeline(client: &mut Client, requests: &[Request]) -> io::Result<Vec<Value>> {
    let bytes: Vec<u8> = requests.iter().flat_map(|request| resp::encode(request)).collect();
    client.send_raw(&bytes)?;
    // A client in a crowd at distant nodes may wait for hundreds of round trips.
    let mut next =
        || client.recv_within(Duration::from_secs(60))?.ok_or(io::Error::from(io::ErrorKind::TimedOut));
    requests.iter().map(|_| next()).collect()
}

/// The request whose arguments `line` separates by spaces.
fn words(line: &str) -> Request {
    line.split(' ').map(String::from).collect()
}
