//! Copies that catch up. In every run, a copy that gets the last record of a catch-up must equal its primary at the time of that record.
//!
//! Some runs have *ballast*: many keys of several types, of which few change during a fault. They also have a long value of each type, which
//! changes all the time. Nobody reads these keys, so only the comparison of copies judges them. In those runs, nodes also fail in the middle of a catch-up.

use crate::network::{Answer, Body, Heard};
use crate::planted::Fault;
use crate::world::{MS, Setting, World};
use crate::{SETTLES_MS, checks, consensus, faults, leaving, lists, node, settle, sockets};
use shoal::internals::cluster::metadata::NodeId;
use shoal::internals::state::replication::Record;
use shoal::internals::state::replication::catch_up::{self, Query};
use shoal::internals::store::diff::Reply;
use std::collections::{BTreeMap, BTreeSet};

/// With these, a value of some dozen elements has the encoding of a long one.
pub const SMALL_NODES: [(&str, &str); 5] = [
    ("list-max-listpack-size", "4"),
    ("stream-node-max-entries", "4"),
    ("hash-max-listpack-entries", "8"),
    ("set-max-listpack-entries", "8"),
    ("zset-max-listpack-entries", "8"),
];
/// The keys of long values have this in their names.
pub const LONG: &str = "long";
const LONG_LEN: usize = 120;

/// For each long value: the request that makes it, that which adds an element, and its other changes. `K` stands for the key, and `#` for a number.
const LONG_VALUES: [(&str, &str, &[&str]); 8] = [
    ("DEL K", "RPUSH K job-#", &["LPOP K", "LSET K # new", "LREM K 1 job-#", "LMOVE K K RIGHT LEFT"]),
    (
        "DEL K",
        "HSET K field-# #",
        &["HDEL K field-#", "HINCRBY K field-# 1", "HPEXPIRE K 3000 FIELDS 1 field-#"],
    ),
    ("DEL K", "SADD K member-#", &["SREM K member-#", "SPOP K"]),
    ("DEL K", "ZADD K # member-#", &["ZINCRBY K 1 member-#", "ZPOPMIN K"]),
    (
        "XGROUP CREATE K group 0 MKSTREAM",
        "XADD K 1-* job #",
        &[
            "XREADGROUP GROUP group one COUNT 9 STREAMS K >",
            "XACK K group 1-#",
            "XDEL K 1-#",
            "XTRIM K MAXLEN 150",
        ],
    ),
    ("SETRANGE K 5000 x", "SETRANGE K #0 #", &["APPEND K #"]),
    ("JSON.SET K $ []", "JSON.ARRAPPEND K $ #000", &["JSON.SET K $[#] null", "JSON.ARRPOP K $ 0"]),
    ("BF.RESERVE K 0.1 3000", "BF.ADD K #", &["PEXPIRE K 9000#"]),
];

/// What the catch-ups of a run have been.
#[derive(Default)]
pub struct CatchUps {
    /// The checksum and the keys at primaries that have just ended one, by partition, epoch and sequence number.
    sent: BTreeMap<(u8, u64, u64), Contents>,
    /// How many each process has ended, by incarnation.
    ended: BTreeMap<u64, u64>,
    pub counts: Counts,
    /// How many parts have arrived under a later primary.
    pub late_parts: u64,
}

type Contents = (u64, BTreeMap<Vec<u8>, Vec<u8>>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    resumed: u64,
    full: u64,
    compared: u64,
    /// Those of a replica with writes that its primary lacked.
    diverged: u64,
    interrupted: u64,
    /// The questions about the parts of long values, and those about their members.
    described: u64,
    listed: u64,
}

impl Counts {
    pub fn add(&mut self, other: Counts) {
        self.resumed += other.resumed;
        self.full += other.full;
        self.compared += other.compared;
        self.diverged += other.diverged;
        self.interrupted += other.interrupted;
        self.described += other.described;
        self.listed += other.listed;
    }
}

fn contents(w: &World, at: usize, number: u8) -> Contents {
    let checksum = w.nodes[at].state.keyspace.enter(number).checksum();
    let named = |db| {
        let keys = checks::keys_of(w, at, number, db).into_iter();
        keys.map(move |(key, value)| ([format!("{db} ").as_bytes(), &key].concat(), value))
    };
    (checksum, (0..w.setting.databases()).flat_map(named).collect())
}

/// Carries out an `Action::Query` of node `at`.
pub fn query(w: &mut World, at: usize, id: NodeId, queries: Vec<Query>) {
    node::ask(w, at, consensus::place(id), Body::Queries(queries.clone()), 3000 * MS, move |w, heard| {
        let answers = if let Heard::Answer(Answer::Copies(answers)) = heard { Some(answers) } else { None };
        let node = &mut w.nodes[at];
        let actions =
            node.copies.told_answers(&node.state, id, &queries, answers, node.state.cluster.now_ns());
        node::carry_out(w, at, actions);
    });
}

/// The answers of node `at`.
pub fn answer(w: &mut World, at: usize, queries: &[Query]) -> catch_up::Answers {
    let mut answers = catch_up::answer(&w.nodes[at].state, queries);
    // Like a replica of the previous release.
    answers.abilities.0.takes_patches &= !w.chance(10);
    for answer in &mut answers.all {
        match answer {
            // Runs are too short to fill a history, so some replicas say that theirs does not reach back.
            catch_up::Answer::History { common, .. } if w.chance(25) => *common = None,
            catch_up::Answer::History { common: Some(common), keys, .. } => {
                w.catch_ups.counts.diverged += u64::from(!keys.is_empty());
                *common += u64::from(w.errs(Fault::SkipsFirstMissedEntry, 100));
                if w.errs(Fault::KeepsUnconfirmedWrites, 100) {
                    keys.clear();
                }
            }
            catch_up::Answer::Total(_) => w.catch_ups.counts.compared += 1,
            catch_up::Answer::Ranges { singles, .. } if w.errs(Fault::KeepsDeletedKeys, 100) => {
                singles.iter_mut().flatten().for_each(|key| *key = Default::default())
            }
            catch_up::Answer::Values(replies) => replies.iter_mut().for_each(|reply| note_reply(w, reply)),
            _ => {}
        }
    }
    answers
}

fn note_reply(w: &mut World, reply: &mut Reply) {
    match reply {
        Reply::Children(_) => w.catch_ups.counts.described += 1,
        Reply::Names { names, .. } if w.errs(Fault::KeepsRemovedMembers, 100) => names.clear(),
        Reply::Names { .. } => w.catch_ups.counts.listed += 1,
        Reply::Unlike { .. } | Reply::Top { .. } | Reply::Noted => {}
    }
}

/// Records what node `at` has, if its reconciler has just ended a catch-up.
pub fn after_reconciling(w: &mut World, at: usize) {
    let syncs = w.nodes[at].state.cluster.syncs.lock();
    let ended = syncs.catch_ups + syncs.full_syncs.iter().sum::<u64>();
    drop(syncs);
    if w.catch_ups.ended.insert(w.nodes[at].incarnation, ended) == Some(ended) {
        return;
    }
    for number in 0..w.setting.partitions as u8 {
        let partition = w.nodes[at].state.keyspace.enter(number);
        let own =
            partition.replication.as_ref().filter(|own| !own.replicas.is_empty() && !partition.is_dirty());
        let Some(place) = own.map(|own| (number, own.epoch, own.sequence)) else { continue };
        drop(partition);
        let contents = contents(w, at, number);
        w.catch_ups.sent.insert(place, contents);
    }
}

/// Whether node `at` has a complete copy of partition `number`.
pub fn is_whole(w: &World, at: usize, number: u8) -> bool {
    w.nodes[at].state.keyspace.enter(number).replication.as_ref().is_some_and(|own| own.is_whole)
}

/// Follows a `record` that node `at` has taken from node `from`. `was_whole` tells whether its copy was complete before.
pub fn after_record(w: &mut World, from: usize, at: usize, record: Record, was_whole: bool) {
    if let Record::Part(head) = record {
        let epoch = w.nodes[at].state.cluster.map().partitions[usize::from(head.partition)].epoch;
        w.catch_ups.late_parts += u64::from(head.epoch < epoch);
    }
    if matches!(record, Record::Entry(_) | Record::Part(_)) {
        return;
    }
    w.note(|| format!("n{at} takes {record:?}"));
    match record {
        Record::Begin(_) => w.catch_ups.counts.full += 1,
        Record::Resume(_) => {
            w.catch_ups.counts.resumed += 1;
            if w.trouble && w.setting.ballast > 0 && w.chance(15) {
                let victim = if w.chance(70) { from } else { at };
                // Patches begin some round trips later.
                let delay = if w.rng.bool() { 0 } else { w.between_ms(0, 100) };
                w.after(delay, move |w| {
                    if !w.trouble {
                        return;
                    }
                    w.catch_ups.counts.interrupted += u64::from(!is_whole(w, at, record.head().partition));
                    if w.rng.bool() {
                        faults::crash(w, victim)
                    } else {
                        faults::isolate(w, victim, 1500 * MS)
                    }
                });
            }
        }
        Record::Last(head) if !was_whole && is_whole(w, at, head.partition) => {
            // A new primary writes the empty first entry of its epoch in the same step.
            let sent = [0, 1]
                .iter()
                .find_map(|more| w.catch_ups.sent.get(&(head.partition, head.epoch, head.sequence + more)));
            let (checksum, keys) = sent.expect("the primary has ended this catch-up");
            let (own_checksum, own_keys) = contents(w, at, head.partition);
            let names = keys.keys().chain(own_keys.keys()).filter(|key| keys.get(*key) != own_keys.get(*key));
            let shown = |key: &Vec<u8>| {
                let [ours, theirs] =
                    [&own_keys, keys].map(|all| all.get(key).map(|it| it.escape_ascii().to_string()));
                format!("{} is {ours:?}, and {theirs:?} at the primary", key.escape_ascii())
            };
            let names: BTreeSet<_> = names.map(shown).collect();
            assert!(
                names.is_empty() && *checksum == own_checksum,
                "n{at} differs after catching up with {head:?}: {names:?}"
            );
        }
        _ => {}
    }
}

/// Sends a random write of key `nth` of the ballast to a random node.
fn write(w: &mut World, nth: usize) {
    let (key, value) = (lists::name(w, "ballast", nth), w.rng.u8(..));
    let line = match (w.rng.u8(..10), nth % 5) {
        (0 | 1, _) => format!("DEL {key}"),
        (2, _) => format!("PEXPIRE {key} {}", w.rng.u32(1..20_000)),
        (3, _) => format!("TAG.SET {key} tag{value}"),
        (4, _) => format!("RENAME {key} {}", lists::name(w, "ballast", nth + 5)),
        (_, 0) => format!("RPUSH {key} {value}"),
        // Always long: a hash that has lost its long values gets another encoding when it is sent, and dumps are compared.
        (_, 1) => format!("HSET {key} {} {value:_>80}", value % 4),
        (_, 2) => format!("ZINCRBY {key} 1 {}", value % 4),
        (_, 3) => format!("APPEND {key} {value:_>50}"),
        _ => format!("SET {key} {value:_>width$}", width = usize::from(value)),
    };
    let at = w.rng.usize(..w.nodes.len());
    w.on_node(at, 0, move |w| sockets::execute(w, at, 0, line.split(' ').collect(), |_, _| {}));
}

/// Sends a pipeline on the long value `nth` to a random node: one that `makes` it, or a random change.
fn write_long(w: &mut World, nth: usize, makes: bool) {
    let (key, (first, adds, changes)) = (lists::name(w, LONG, nth), LONG_VALUES[nth]);
    let lines = if makes {
        Vec::from_iter([(first, 0)].into_iter().chain((1..LONG_LEN).map(|number| (adds, number))))
    } else {
        let line = if w.chance(40) { adds } else { changes[w.rng.usize(..changes.len())] };
        vec![(line, w.rng.usize(1..LONG_LEN))]
    };
    let request = |(line, number): (&str, usize)| {
        let line = line.replace('#', &number.to_string());
        line.split(' ').map(|word| if word == "K" { &key } else { word }).collect()
    };
    let (requests, at) = (Vec::from_iter(lines.into_iter().map(request)), w.rng.usize(..w.nodes.len()));
    w.on_node(at, 0, move |w| sockets::send(w, at, &Default::default(), &requests, |_, _| {}));
}

/// Fills in the ballast, and changes it until the faults end.
pub fn begin(w: &mut World) {
    (0..w.setting.ballast).for_each(|nth| write(w, nth));
    if w.setting.ballast > 0 {
        (0..LONG_VALUES.len()).for_each(|nth| write_long(w, nth, true));
    }
    go_on(w);
}

fn go_on(w: &mut World) {
    if w.trouble && w.setting.ballast > 0 {
        let (nth, pause) = (w.rng.usize(..w.setting.ballast), w.between_ms(0, 60));
        write(w, nth);
        let makes = w.rng.u32(..300) == 0;
        write_long(w, nth % LONG_VALUES.len(), makes);
        w.after(pause, go_on);
    }
}

pub fn setting(seed: u64) -> Setting {
    let usual = Setting::of(seed);
    Setting {
        ballast: 200,
        nodes: usual.nodes.max(3),
        clients: 2,
        has_disks: seed.is_multiple_of(3),
        trouble_ms: 9000,
        ..usual
    }
}

#[test]
fn copies_are_equal_after_each_catch_up_under_all_faults() {
    let counts = crate::run_seeds(setting, 16).catch_ups;
    let is_covered =
        ![counts.compared, counts.diverged, counts.interrupted, counts.described, counts.listed].contains(&0);
    assert!(is_covered || crate::seeds(16).count() < 16, "too little was tested: {counts:?}");
}

/// The nodes that have each partition.
fn placement(w: &World) -> Vec<BTreeSet<NodeId>> {
    w.group.last().partitions.iter().map(|assignment| assignment.in_sync.iter().copied().collect()).collect()
}

#[test]
fn a_node_that_returns_gets_its_own_partitions_back_without_a_full_sync() {
    for seed in crate::seeds(8) {
        // Without a delay, the copies are rebuilt elsewhere first. With two copies on three nodes, that unbalances nothing.
        let rebuild_delay_ms = if seed % 4 == 0 { 0 } else { 15_000 };
        let usual = Setting { has_disks: true, partitions: 16, rebuild_delay_ms, ..setting(seed) };
        let mut w = crate::start_calm(if rebuild_delay_ms == 0 {
            Setting { nodes: 3, copies: 2, ..usual }
        } else {
            usual
        });
        begin(&mut w);
        w.run_ms(500);
        let before = placement(&w);
        for way in 0..4 {
            let (at, mut full) = (w.rng.usize(..w.nodes.len()), w.catch_ups.counts.full);
            match way {
                0 => faults::pause(&mut w, at, 4100 * MS),
                1 => faults::isolate(&mut w, at, 4100 * MS),
                2 => node::stop(&mut w, at),
                _ => {
                    w.nodes[at].is_leaving = true;
                    w.on_node(at, 0, move |w| leaving::leave(w, at));
                }
            }
            (0..10).for_each(|nth| write(&mut w, 10 * way + nth));
            w.run_ms(4000);
            if rebuild_delay_ms == 0 {
                full = w.catch_ups.counts.full;
            }
            let resumed = w.catch_ups.counts.resumed;
            node::restart(&mut w, at);
            settle(&mut w, SETTLES_MS);
            let counts = w.catch_ups.counts;
            assert!(counts.full == full && counts.resumed > resumed, "seed {seed}, way {way}: {counts:?}");
            assert_eq!(placement(&w), before, "seed {seed}, way {way}");
            checks::await_entries(&mut w);
            checks::copies_are_alike(&w);
        }
    }
}

#[test]
fn a_copy_that_is_behind_stands_in_when_the_last_one_in_sync_is_lost() {
    for seed in crate::seeds(4) {
        let setting = Setting {
            nodes: 3,
            copies: 2,
            partitions: 8,
            has_disks: false,
            rebuild_delay_ms: 15_000,
            ..setting(seed)
        };
        let mut w = crate::start_calm(setting);
        for nth in 0..100 {
            let request = ["SET", &lists::name(&w, "old", nth), "1"].into_iter().collect();
            w.on_node(0, 0, move |w| sockets::execute(w, 0, 0, request, |_, _| {}));
        }
        w.run_ms(500);
        let pair = w.group.last().partitions[usize::from(w.clients.keys[0].partition)].in_sync.clone();
        let [behind, lost] = [0, 1].map(|nth| consensus::place(pair[(nth + seed as usize) % 2]));
        faults::pause(&mut w, behind, 4000 * MS);
        // In some runs, the copy is still away when the other node is back.
        w.run_ms(if seed % 4 == 0 { 2000 } else { 3900 });
        node::stop(&mut w, lost);
        assert!(w.checks.excused.contains(&true), "seed {seed}: no partition has lost its last copy in sync");
        // Either the node returns empty, or it is given up.
        if seed % 4 < 2 {
            node::restart(&mut w, lost);
        }
        settle(&mut w, SETTLES_MS);
        assert_eq!(crate::full::keys(&w), 100, "seed {seed}");
    }
}
