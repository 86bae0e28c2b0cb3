//! Measures the effect of a failed node or network on clients: 8 clients write through the other nodes, half of them
//! to keys of the victim.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use shoal_testkit::network::Network;

use crate::cost::median;
use crate::forwarded::judged;
use crate::nodes::Cluster;
use crate::workload::KEYS;
use crate::writers::{EVERY, Orders, WRITERS, Writer, Written};
use crate::{Failure, Options, contender};

/// A fault and its permitted effect on clients: seconds without a reply for keys of the victim, and for all others.
struct Fault {
    name: &'static str,
    blow: Blow,
    /// The numbers of nodes that hold data and of copies, and whether there is a witness.
    nodes: usize,
    copies: usize,
    has_witness: bool,
    victims: f64,
    others: f64,
    /// The results of valkey 8.0.1 with 3 primaries and 3 replicas, with a node timeout of 15 s (and of 2 s).
    rival: Option<&'static str>,
}

/// What happens to the victim.
#[derive(Clone, Copy, PartialEq)]
enum Blow {
    /// Its process ends by this signal.
    End(&'static str),
    /// It is killed, and a new process starts at once.
    Restart,
    /// It stands still, as if its machine had died: no connection ends.
    Pause,
    /// The network between it and this many other nodes is cut.
    Cut(usize),
}

const PAUSE: Fault = Fault {
    name: "failover SIGSTOP",
    blow: Blow::Pause,
    nodes: 3,
    copies: 2,
    has_witness: false,
    victims: 1.5,
    others: 0.1,
    rival: None,
};

const FAULTS: &[Fault] = &[
    Fault {
        name: "failover kill -9",
        blow: Blow::End("KILL"),
        rival: Some(
            "victim's 19.7 / 21.6 (4.3 / 4.5), others' 0.99 / 1.20, failed 13,729 (2,831), lost 0 (0 to 4)",
        ),
        ..PAUSE
    },
    Fault {
        name: "failover restart",
        blow: Blow::Restart,
        rival: Some("victim's 3.1, others' 0.1, failed 2,119, lost 5,849 / 8,359"),
        ..PAUSE
    },
    PAUSE,
    Fault { name: "failover witness", nodes: 2, has_witness: true, ..PAUSE },
    // With three copies, the victim always has read leases.
    Fault { name: "failover 3 copies", nodes: 5, copies: 3, others: 0.3, ..PAUSE },
    Fault { name: "failover reader", blow: Blow::End("KILL"), copies: 3, others: 0.3, ..PAUSE },
    Fault {
        name: "failover SIGTERM",
        blow: Blow::End("TERM"),
        victims: 0.05,
        others: 0.05,
        rival: Some(
            "victim's 20.6 / 23.7, others' 0.94, failed 14,139, lost 0; planned hand-over 0.05 / 0.06, failed 0",
        ),
        ..PAUSE
    },
    Fault {
        name: "failover cut off",
        blow: Blow::Cut(2),
        rival: Some(
            "victim's 21.5 / 24.8 (4.2 / 5.3), others' 5.6 (4.1), failed 177 (64), lost 39,511 / 42,469 (5,507)",
        ),
        ..PAUSE
    },
    // All nodes live, so all keys have the same bound.
    Fault { name: "failover two apart", blow: Blow::Cut(1), victims: 0.1, ..PAUSE },
];

/// The measured effect of a fault.
struct Felt {
    victims: f64,
    others: f64,
    failed: Vec<String>,
    lost: usize,
}

/// Measures and prints the results; returns whether all bounds were met.
pub fn report(options: &Options) -> Result<bool, Failure> {
    let faults: Vec<&Fault> = FAULTS.iter().filter(|fault| options.names(fault.name)).collect();
    if faults.is_empty() {
        return Ok(true);
    }
    contender::pin(None);
    let times = options.rounds;
    let mut held = true;
    println!(
        "\n{WRITERS} writers at 4,000 calls/s, {times} times each: the longest silence, s (median / worst)"
    );
    println!(
        "Three nodes with two copies; SIGSTOP also with two and a witness, and with five and three copies. The reader is one of three copies.\n"
    );
    println!("| {:<18} | victim's keys         | others' keys          | failed calls | lost writes |", "");
    println!("|{:-<20}|:----------------------|:----------------------|:-------------|:------------|", "");
    let mut how = BTreeSet::new();
    for fault in &faults {
        let Some(mut cluster) = start(fault, options)? else {
            println!("| {:<18} | not measured: only root may make network namespaces", fault.name);
            continue;
        };
        let mut felt = Vec::new();
        for turn in 0..times {
            // The leader and the other nodes in turn.
            let leader = cluster.leader()?;
            felt.push(strike(&mut cluster, (leader + turn) % fault.nodes, fault)?);
        }
        let of = |figure: fn(&Felt) -> f64, bound| {
            let figures: Vec<f64> = felt.iter().map(figure).collect();
            let (worst, is_below) = judged(figures.iter().copied().fold(0.0, f64::max), Some(bound), "");
            (format!("{:.2} / {worst}", median(figures).unwrap_or_default()), is_below)
        };
        let (victims, first) = of(|felt| felt.victims, fault.victims);
        let (others, second) = of(|felt| felt.others, fault.others);
        let failed = felt.iter().map(|felt| felt.failed.len()).max().unwrap_or_default();
        let lost: usize = felt.iter().map(|felt| felt.lost).sum();
        how.extend(felt.into_iter().flat_map(|felt| felt.failed));
        let over = |is_over: bool| if is_over { " OVER" } else { "" };
        println!(
            "| {:<18} | {victims:<21} | {others:<21} | {:<12} | {:<11} |",
            fault.name,
            format!("{failed} <=0{}", over(failed > 0)),
            format!("{lost} <=0{}", over(lost > 0)),
        );
        held &= first && second && failed == 0 && lost == 0;
    }
    how.iter().for_each(|how| println!("  failed: {how}"));
    println!("\nvalkey 8.0.1, the same measured on another machine of the kind:");
    for (name, rival) in faults.iter().filter_map(|fault| Some((fault.name, fault.rival?))) {
        println!("  {name}: {rival}");
    }
    Ok(held)
}

/// The cluster for a fault; `None` if it needs namespaces, and there are none.
fn start(fault: &Fault, options: &Options) -> Result<Option<Cluster>, Failure> {
    let all = contender::all_cores();
    let network = match fault.blow {
        Blow::Cut(_) => match Network::new() {
            None => return Ok(None),
            network => network,
        },
        _ => None,
    };
    let mut cluster = Cluster::start_in(network, fault.nodes, fault.copies, &all, options)?;
    if fault.has_witness {
        cluster.add(&all, &["--witness", "yes"], options)?;
        cluster.idle = 1;
        cluster.settle()?;
    }
    Ok(Some(cluster))
}

/// Causes a fault of node `victim` while clients write, then restores the node.
fn strike(cluster: &mut Cluster, victim: usize, fault: &Fault) -> Result<Felt, Failure> {
    let by_node = cluster.keys_by_node(KEYS)?;
    let living: Vec<usize> = (0..fault.nodes).filter(|at| *at != victim).collect();
    // Each writer has its own keys: those of `source`, and it reaches them `through` a node.
    let start = |at: usize, source: usize, through: usize| {
        let keys = by_node[source].iter().copied().skip(at).step_by(WRITERS + 1).take(1000).collect();
        let addrs = vec![cluster.nodes[through].addr()];
        Writer::start(Orders { addrs, keys, value: 100, write_one_in: 1, every: EVERY })
    };
    let start_outside = |at: usize| {
        let through = living[at / 2 % living.len()];
        start(at, if at.is_multiple_of(2) { victim } else { through }, through)
    };
    let writers: Vec<Writer> = (0..WRITERS).map(start_outside).collect();
    // A client on the minority side gets no answers meanwhile, but must lose nothing.
    let is_cut_off = fault.blow == Blow::Cut(living.len());
    let inside = is_cut_off.then(|| start(WRITERS, victim, victim));
    std::thread::sleep(Duration::from_secs(1));
    let struck = Instant::now();
    deal(fault.blow, cluster, victim, &living)?;
    std::thread::sleep(Duration::from_secs(4));
    if let (Blow::Cut(count), Some(network)) = (fault.blow, &cluster.network) {
        ways(victim, &living[..count]).for_each(|(from, to)| network.heal(from, to));
        // The way back must go unnoticed, too.
        cluster.settle()?;
    }
    let written = writers.into_iter().map(Writer::stop).collect::<Result<Vec<Written>, Failure>>()?;
    let inside = inside.map(Writer::stop).transpose()?;
    let silence = |of: usize| {
        let concerned = written.iter().skip(of).step_by(2);
        concerned.map(|written| written.silence(struck).as_secs_f64()).fold(0.0, f64::max)
    };
    let addr = cluster.nodes[living[0]].addr();
    let lost =
        written.iter().chain(&inside).map(|written| written.lost(addr)).sum::<Result<usize, Failure>>()?;
    let failed = written.iter().flat_map(|written| &written.failed).map(|(_, how)| how.clone()).collect();
    let felt = Felt { victims: silence(0), others: silence(1), failed, lost };
    match fault.blow {
        Blow::End(_) => cluster.nodes[victim].start()?,
        Blow::Pause => deal(Blow::Restart, cluster, victim, &living)?,
        Blow::Restart | Blow::Cut(_) => {}
    }
    cluster.settle()?;
    Ok(felt)
}

fn deal(blow: Blow, cluster: &mut Cluster, victim: usize, living: &[usize]) -> Result<(), Failure> {
    let node = &mut cluster.nodes[victim];
    match blow {
        Blow::End(signal) => {
            node.signal(signal)?;
            Ok(node.wait()?)
        }
        Blow::Restart => {
            node.signal("KILL")?;
            node.wait()?;
            node.start()
        }
        Blow::Pause => node.signal("STOP"),
        Blow::Cut(count) => {
            let network = cluster.network.as_ref().ok_or("a cut needs namespaces")?;
            ways(victim, &living[..count]).for_each(|(from, to)| network.cut(from, to));
            Ok(())
        }
    }
}

/// Both directions between `victim` and each of `others`.
fn ways(victim: usize, others: &[usize]) -> impl Iterator<Item = (usize, usize)> {
    others.iter().flat_map(move |other| [(victim, *other), (*other, victim)])
}
