//! Compares the copies of all partitions, by DEBUG COPIES.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use shoal_testkit::Server;

use super::cluster::SETTLES;
use super::{patiently, text};

/// The position and the checksum of each complete, live copy at `node`, by partition.
pub fn at(node: &Server) -> Result<BTreeMap<u8, String>, String> {
    let reply = patiently(&mut node.connect(), "DEBUG COPIES");
    let parse = |line: String| {
        let (partition, state) = line.split_once(' ')?;
        Some((partition.parse::<u8>().ok()?, state.to_string()))
    };
    let copies: Option<BTreeMap<_, _>> = reply.items().iter().map(text).map(parse).collect();
    copies.filter(|_| !reply.is_error()).ok_or_else(|| format!("{} answers {reply}", node.resp_addr()))
}

/// Waits until no copy is being made, and each partition has at least `min_copies` at the `nodes`, all of them equal. The nodes
/// are asked in turn, so clients must have stopped writing.
pub fn await_equal(nodes: &[&Server], min_copies: usize) -> Result<(), String> {
    let until = Instant::now() + SETTLES;
    loop {
        match compare(nodes, min_copies) {
            Err(_) if Instant::now() < until => std::thread::sleep(Duration::from_millis(100)),
            outcome => return outcome,
        }
    }
}

fn compare(nodes: &[&Server], min_copies: usize) -> Result<(), String> {
    let mut partitions = vec![Vec::new(); 256];
    for node in nodes {
        let status = text(&patiently(&mut node.connect(), "CLUSTER STATUS"));
        if !status.contains(" 0 moving") {
            return Err(status);
        }
        for (partition, state) in at(node)? {
            partitions[usize::from(partition)].push((node.resp_addr(), state));
        }
    }
    for (partition, copies) in partitions.iter().enumerate() {
        if copies.len() < min_copies || copies.iter().any(|(_, state)| *state != copies[0].1) {
            return Err(format!("the copies of partition {partition} differ or are too few: {copies:?}"));
        }
    }
    Ok(())
}
