//! Under random commands, the index of tags and locks stays exact, replicas follow, and undoing restores everything.

use super::*;
use crate::state::unix_ms;

/// `K` stands for a key of the partition of `{t}`, `T` for a tag, `H` and `V` for the first key's handle and version.
pub(super) const LINES: &[&str] = &[
    "SET K 1 TAGS 2 T T",
    "SET K text EX 1000 TAGS 1 T",
    "SET K 2 KEEPTTL",
    "SET K 3 PX 1 TAGS 1 T",
    "TAG.SET K T T T",
    "TAG.SET K",
    "TAG.DEL ALL T T",
    "INCRBYFLOAT K 0.5",
    "APPEND K 0",
    "SETRANGE K 5000 x",
    "SADD K member",
    "SREM K member",
    "SUNIONSTORE K K",
    "EXPIRE K 1000",
    "PERSIST K",
    "DEL K",
    "RENAME K K",
    "COPY K K REPLACE",
    "COPY K K DB 1",
    "MOVE K 1",
    "ITEM.GET K",
    "ITEM.INCR K 3",
    "ITEM.SET K V 4",
    "ITEM.SET K V 5 EX 1000 TAGS 1 T",
    "ITEM.LOCK K 500000",
    "ITEM.LOCK K 500000 CREATE",
    "ITEM.LOCK K 1 CREATE",
    "ITEM.LOCK K 500000 CREATE TAGS 1 T",
    "ITEM.RENEW K H 2000000",
    "ITEM.UNLOCK K H",
    "ITEM.UNLOCK K H TAGS 1 T",
    "ITEM.UNLOCK K H VALUE 6",
    "ITEM.BREAK K",
    "ITEM.UNLOCK K H VALUE 7 NX",
    "DEL K K",
    "ASPNET.SET K 8 20 COOKIE 2",
    "ASPNET.SET K 9 10 UNINITIALIZED",
    "ASPNET.GET K LOCK",
    "ASPNET.UNLOCK K 2",
    "ASPNET.TOUCH K",
    "ASPNET.DEL K 3",
];

/// Lines that concern whole databases.
pub(super) const RARE_LINES: &[&str] = &["SWAPDB 0 1", "FLUSHDB", "TAG.DEL ANY T"];

/// One of `lines`, with random keys and tags.
pub(super) fn any_of(rng: &mut fastrand::Rng, state: &State, lines: &[&str]) -> String {
    let (line, mut first) = (lines[rng.usize(..lines.len())], None);
    let mut word = |word: &str| {
        let partition = state.keyspace.enter(partition_of(b"{t}"));
        let entry = first
            .as_ref()
            .and_then(|key: &String| partition.dbs[0].find(hash(key.as_bytes()), key.as_bytes()));
        match word {
            "K" => {
                let key = format!("{{t}}{}", rng.u8(..25));
                first.get_or_insert_with(|| key.clone());
                key
            }
            "T" => "tag".repeat(rng.usize(1..6)),
            "H" => format!(
                "{:016x}",
                entry.and_then(|entry| entry.attachment().lock).map_or(0, |lock| lock.handle)
            ),
            "V" => entry.map_or(0, Entry::cas).to_string(),
            word => word.to_string(),
        }
    };
    line.split(' ').map(&mut word).collect::<Vec<_>>().join(" ")
}

/// All that the entries of the partition of `{t}` hold, after a check of the index.
pub(super) fn entries(state: &State) -> Vec<String> {
    let partition = state.keyspace.enter(partition_of(b"{t}"));
    assert!(partition.dbs.iter().all(|db| db.has_exact_index()));
    let all = (0..2).flat_map(|db| partition.dbs[db].iter().map(move |entry| (db, entry)));
    let line = |(db, entry): (usize, &Entry)| {
        let (key, value) = (entry.key().escape_ascii(), crate::store::digest::Digest::of_value(entry));
        format!("{db} {key} {value} {:?} {:?}", entry.extras(), entry.attachment())
    };
    let mut lines: Vec<String> = all.map(line).collect();
    lines.sort();
    lines
}

/// Does the housekeeping of the partition of `{t}` at `now_ms`.
pub(super) fn remove_due(state: &State, now_ms: i64) {
    let (number, mut expiry) = (partition_of(b"{t}"), Expiry::new(state, state.stats.worker(0), now_ms));
    while expiry.remove_due(number, &mut state.keyspace.enter(number), 8) {}
}

#[test]
fn replicas_follow_also_during_a_full_sync_and_nothing_is_left_behind() {
    let number = partition_of(b"{t}");
    for seed in 0..8 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (primary, replica) = (node(Role::Primary, None), node(Role::Replica, None));
        let (stream, mut follower) = (ReplicationStream::new(2, 1), Follower::new(&replica, 1));
        let mut client = peer(&primary, u64::MAX, Some(PartitionSet::from_iter([number])));
        // The strings that SETRANGE makes are large for parts of this size.
        stream.note_connected();
        for step in 0..800 {
            let lines = if rng.u8(..150) == 0 { RARE_LINES } else { LINES };
            let line = any_of(&mut rng, &primary, lines);
            run(&primary, &mut client, &line);
            if step % 50 == 0 {
                remove_due(&primary, unix_ms());
            }
            let mut partition = primary.keyspace.enter(number);
            if step % 200 == 100 || !partition.replication.as_ref().is_some_and(|own| own.is_copied()) {
                partition.begin_full_sync(number, &stream);
            }
            partition.continue_catch_up(number, 2, 32);
            let is_syncing = partition.is_syncing();
            drop(partition);
            follow(&replica, &mut follower, &stream);
            let [ours, theirs] = [&primary, &replica].map(entries);
            assert!(is_syncing || ours == theirs, "seed {seed}, step {step}: {line}\n{ours:#?}\n{theirs:#?}");
        }
        while primary.keyspace.enter(number).continue_catch_up(number, 2, 32).is_some() {}
        (0..25).for_each(|key| drop(run(&primary, &mut client, &format!("EXPIRE {{t}}{key} 1000"))));
        remove_due(&primary, unix_ms() + 3_000_000);
        follow(&replica, &mut follower, &stream);
        for state in [&primary, &replica] {
            let db = &state.keyspace.enter(number).dbs[0];
            assert_eq!((db.len(), db.index_bytes()), (0, 0), "seed {seed}");
        }
    }
}

#[test]
fn a_script_that_is_given_up_leaves_tags_and_locks_as_they_were() {
    let (mut rng, state) = (fastrand::Rng::with_seed(1), node(Role::Primary, None));
    let mut client = peer(&state, u64::MAX, None);
    // What expires is not brought back, and a version may be given to a reader.
    let is_undone =
        |line: &&str| !line.contains("PX 1 ") && !line.contains("K 1 CREATE") && *line != "ITEM.GET K";
    let lines: Vec<&str> = LINES.iter().copied().filter(is_undone).collect();
    for _ in 0..300 {
        run(&state, &mut client, &any_of(&mut rng, &state, &lines));
        let before = entries(&state);
        let call = |_| format!("redis.pcall('{}');", any_of(&mut rng, &state, &lines).replace(' ', "','"));
        let script: String = (0..6).map(call).collect();
        run(&state, &mut client, &format!("EVAL {script}redis.call('get','elsewhere') 1 {{t}}"));
        assert_eq!(take_refusal(&mut client), (true, true), "{script}");
        assert_eq!(entries(&state), before, "{script}");
    }
}
