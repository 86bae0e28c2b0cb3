//! Random faults and [`stories`], one after another, until the phase with faults ends.

use crate::checks::can_lose;
use crate::consensus::{self, Entry};
use crate::network::ConnId;
use crate::world::{MS, World};
use crate::{clocks, flapping, gateways, leaving, network, node, stories};
use shoal::internals::cluster::metadata::Change;
use shoal::internals::state::replication::completions::FOREIGN_BYTES;
use std::sync::Arc;

/// Maximum number of nodes, including failed ones and gateways.
pub const MAX_NODES: usize = 8;
/// Duration of a long split of the network, in ms.
pub const SPLIT_MS: u64 = 40_000;

/// Starts causing faults.
pub fn begin(w: &mut World) {
    // Stories need a sound cluster, which is likeliest at first.
    w.after(300 * MS, |w| next(w, 70));
    if !w.setting.tells_only_stories {
        gateways::begin_faults(w);
    }
}

/// Causes the next fault, which is one of the [`stories`] in `percent` of the cases.
fn next(w: &mut World, percent: u32) {
    let only_stories = w.setting.tells_only_stories;
    if w.trouble && !((only_stories || w.chance(percent)) && stories::tell(w)) {
        if !only_stories {
            strike(w);
        }
        go_on(w);
    }
}

/// Schedules the next fault.
pub fn go_on(w: &mut World) {
    let pause = w.setting.pause_ms;
    // Occasionally two faults coincide.
    let pause = if w.chance(25) { w.between_ms(0, 20) } else { w.between_ms(pause / 4, pause) };
    w.after(pause, |w| next(w, 15));
}

fn strike(w: &mut World) {
    if w.setting.has_disks && w.chance(30) {
        return crate::disks::cut_power(w);
    }
    if w.setting.reads_locally && w.setting.copies == 3 && w.chance(15) {
        return crate::local_reads::drop_reader(w);
    }
    let (at, other) = (w.any_member(), w.any_member());
    // It comes on top of the other faults, and stays until another clock goes wrong.
    if w.chance(30) {
        clocks::set_wrong(w, other);
    }
    let short = w.between_ms(20, 1200);
    let long = w.between_ms(400, 4500);
    let duration = if w.rng.bool() { short } else { long };
    match w.rng.u32(..100) {
        0..3 => {
            w.note(|| format!("n{at} applies no maps for {} ms", short / MS));
            w.nodes[at].lags_until = w.now + short;
        }
        3..16 => pause(w, at, duration),
        16..20 => flapping::flap(w, at, 5),
        20..32 if at != other => cut(w, at, other, duration),
        32..36 if at != other => reject(w, at, other, duration),
        36..42 if at != other => {
            w.note(|| format!("n{at} and n{other} are apart for {} ms", duration / MS));
            network::cut(w, at, other, duration);
            network::cut(w, other, at, duration);
        }
        42..45 => {
            w.note(|| format!("a firewall rejects all connections of n{at} for {} ms", duration / MS));
            for other in (0..w.nodes.len()).filter(|other| *other != at) {
                network::reject(w, at, other, duration);
            }
        }
        45..52 => isolate(w, at, duration),
        52..62 if at != other => break_connections(w, at, other),
        62..76 => crash(w, at),
        76..82 if w.nodes.len() < MAX_NODES => node::join(w),
        82..88 => leave(w, at),
        88..94 => drain(w, at),
        94..95 => propose(w, &Change::Copies(3)),
        95.. => {
            w.note(|| format!("all is slow for {} ms", duration / MS));
            w.net.slow_until = w.now + duration;
        }
        _ => {}
    }
}

/// Cuts the network in one direction.
pub fn cut(w: &mut World, from: usize, to: usize, duration: u64) {
    w.note(|| format!("n{from} does not reach n{to} for {} ms", duration / MS));
    network::cut(w, from, to, duration);
}

/// Has a firewall reject the connections between two nodes.
pub fn reject(w: &mut World, at: usize, other: usize, duration: u64) {
    w.note(|| format!("a firewall rejects n{at} and n{other} for {} ms", duration / MS));
    network::reject(w, at, other, duration);
}

/// Breaks some of the connections between two nodes.
pub fn break_connections(w: &mut World, at: usize, other: usize) {
    w.note(|| format!("connections of n{at} and n{other} break"));
    for conn in network::between(w, at, other) {
        if w.rng.bool() {
            network::break_off(w, conn);
        }
    }
}

/// Now and then, breaks the link `conn` just as node `at` would send an answer over it, or ends that node.
/// That is likelier for a request that `was_blocked`, as there are fewer.
pub fn lose_answer(w: &mut World, conn: ConnId, at: usize, was_blocked: bool) {
    let percent = w.setting.lost_answers * if was_blocked { 4 } else { 1 };
    if percent == 0 || !w.trouble || !w.chance(percent) {
        return;
    }
    w.note(|| format!("an answer of n{at} is lost"));
    network::break_off(w, conn);
    if w.chance(10) {
        w.after(0, move |w| crash(w, at));
    }
}

/// Has a partition at node `at` record so much, as a busy one does, that it drops all that it may.
pub fn crowd_records(w: &mut World, at: usize, partition: u8) {
    node::set_clock(w, at);
    let state = Arc::clone(&w.nodes[at].state);
    let Some(own) = &mut state.keyspace.enter(partition).replication else { return };
    for _ in 0..2 {
        own.completions.add(w.rng.u64(2..) & !1, Some(&vec![0; FOREIGN_BYTES]));
        own.tidy_completions(&state.cluster);
    }
}

/// Stops the process of a node for a while.
pub fn pause(w: &mut World, at: usize, duration: u64) {
    if w.nodes[at].alive && w.nodes[at].paused_until <= w.now {
        w.note(|| format!("n{at} is paused for {} ms", duration / MS));
        w.nodes[at].paused_until = w.now + duration;
    }
}

/// Cuts a node off from all others for a while.
pub fn isolate(w: &mut World, at: usize, duration: u64) {
    w.note(|| format!("n{at} is alone for {} ms", duration / MS));
    for other in (0..w.nodes.len()).filter(|other| *other != at) {
        network::cut(w, at, other, duration);
        network::cut(w, other, at, duration);
    }
}

/// Ends the process of a node, unless that would lose data or the majority.
pub fn crash(w: &mut World, at: usize) {
    if w.nodes[at].is_gateway() {
        return gateways::kill(w, at);
    }
    let with_disk = w.chance(80);
    let is_member = w.group.last().members.contains_key(&w.nodes[at].id);
    if !w.nodes[at].alive || !is_member || !(w.setting.has_disks || can_lose(w, at, with_disk)) {
        return;
    }
    kill(w, at, with_disk);
}

/// Ends the process of a node, which starts again if it is left `with_disk`.
pub fn kill(w: &mut World, at: usize, with_disk: bool) {
    node::stop(w, at);
    if with_disk || w.setting.has_disks {
        start_again(w, at);
    }
}

fn start_again(w: &mut World, at: usize) {
    let long = w.chance(30);
    let wait = if long { w.between_ms(700, 4000) } else { w.between_ms(20, 700) };
    w.after(wait, move |w| node::restart(w, at));
}

/// Shuts a node down and restarts it later.
fn leave(w: &mut World, at: usize) {
    if !w.nodes[at].alive || w.nodes[at].is_leaving || !w.group.last().members.contains_key(&w.nodes[at].id) {
        return;
    }
    // The other nodes continue without it.
    if !can_lose(w, at, false) {
        return;
    }
    w.nodes[at].is_leaving = true;
    w.on_node(at, 0, move |w| leaving::leave(w, at));
    let wait = w.between_ms(15_000, 20_000);
    w.after(wait, move |w| node::restart(w, at));
}

fn drain(w: &mut World, at: usize) {
    let id = w.nodes[at].id;
    let drain = !w.group.last().is_draining(id);
    // The other nodes continue without its copies.
    if drain && !can_lose(w, at, true) {
        return;
    }
    w.nodes[at].is_drained = drain;
    propose(w, &Change::Drain { node: id, drain });
}

/// Asks for a change as an administrator does.
pub fn propose(w: &mut World, change: &Change) {
    for leader in 0..w.nodes.len() {
        let change = change.clone();
        w.on_node(leader, 0, move |w| consensus::propose(w, leader, Entry::Change(change), |_, _| {}));
    }
}

/// Cuts the network in two, without further faults, for longer than an ended process is waited for.
pub fn split(w: &mut World) {
    w.trouble = false;
    let side: Vec<bool> = w.nodes.iter().map(|_| w.rng.bool()).collect();
    w.note(|| format!("the network is split: {side:?}"));
    for (from, to) in (0..side.len()).flat_map(|from| (0..side.len()).map(move |to| (from, to))) {
        if side[from] != side[to] {
            network::cut(w, from, to, SPLIT_MS * MS);
        }
    }
}

/// Stops causing faults. Paused nodes resume as scheduled.
pub fn end(w: &mut World) {
    w.trouble = false;
    w.note(|| "the trouble is over".into());
    network::heal(w);
}

/// Cancels the draining of nodes.
pub fn settle(w: &mut World) {
    let map = Arc::clone(w.group.last());
    for node in map.draining.iter().copied().filter(|node| map.is_draining(*node)) {
        propose(w, &Change::Drain { node, drain: false });
    }
}

/// Does what CLUSTER FORGET node FORCE does.
pub fn forget_a_dead_member(w: &mut World) {
    let map = Arc::clone(w.group.last());
    let is_dead = |node: &&u64| !map.is_up(**node) && !w.nodes[consensus::place(**node)].alive;
    let Some((&dead, heir)) = map.members.keys().find(is_dead).zip(map.serving_nodes().next()) else {
        return;
    };
    w.note(|| format!("the operator gives up node {dead}"));
    let own = map.numbered().filter(|(_, assignment)| assignment.in_sync == [dead]);
    let restarts =
        own.map(|(partition, assignment)| Change::Restart { partition, epoch: assignment.epoch, node: heir });
    propose(w, &Change::Several(restarts.chain([Change::Leave(dead)]).collect()));
}
