use super::super::script::Line;
use super::*;
use crate::state::replication::exported::Whole;
use std::collections::VecDeque;

fn script(commands: &str) -> Script {
    Script::of(0, commands)
}

fn whole(change: Whole) -> Script {
    Script { lines: [Line::Whole(change, PartitionSet::ALL)].into_iter().collect(), ..Script::default() }
}

fn alone(script: Script) -> Translated {
    Translated { script, ..Translated::default() }
}

fn prepare(number: u64, commands: &str) -> Translated {
    Translated { prepared: vec![(number, script(commands))], ..Translated::default() }
}

fn finish(number: u64, is_committed: bool) -> Translated {
    Translated {
        steps: Steps { finished: vec![(number, is_committed)], ..Steps::default() },
        ..Translated::default()
    }
}

/// A part that was not prepared.
fn part(number: u64, partitions: &[u8], script: Script) -> Translated {
    let mut entry = alone(script);
    entry.steps.part_of = Some((number, partitions.iter().copied().collect()));
    entry
}

/// A part that was prepared, with more `commands`.
fn commit(number: u64, partitions: &[u8], commands: &str) -> Translated {
    let mut entry = part(number, partitions, script(commands));
    entry.steps.finished.push((number, true));
    entry
}

/// A merge that has selected database 0.
fn selected() -> Merge {
    let mut merge = Merge::new(1);
    merge.stream.select(0);
    merge.stream.bytes.clear();
    merge
}

/// The words and the time of what the merge has after a mark at `at_ns`.
fn taken(merge: &mut Merge, at_ns: u64) -> (String, u64) {
    (0..=u8::MAX).for_each(|partition| merge.mark(partition, at_ns));
    let (bytes, as_of_ns) = merge.take().unwrap();
    let text = String::from_utf8(bytes).unwrap();
    (text.lines().filter(|line| !line.starts_with(['*', '$'])).collect::<Vec<_>>().join(" "), as_of_ns)
}

fn assert_drained(merge: &Merge) {
    assert_eq!([merge.waiting_bytes(), merge.order.waiting(), merge.open.len(), merge.pins.len()], [0; 4]);
    assert!((0..=u8::MAX).all(|partition| merge.order.is_idle(partition)));
}

#[test]
fn a_transaction_with_a_decider_holds_only_its_keys_until_it_is_whole() {
    let mut merge = selected();
    merge.add(2, prepare(6, "DEL aborted")).unwrap();
    merge.add(2, prepare(7, "INCR b")).unwrap();
    merge.add(2, finish(6, false)).unwrap();
    merge.add(1, part(7, &[2], script("INCR a"))).unwrap();
    merge.add(1, alone(script("RENAME a c"))).unwrap();
    merge.add(1, alone(script("DEL c"))).unwrap();
    merge.add(1, alone(script("DEL other"))).unwrap();
    assert_eq!(taken(&mut merge, 5), ("DEL other".into(), 1));
    merge.add(2, finish(7, true)).unwrap();
    assert_eq!(taken(&mut merge, 2), ("MULTI INCR a INCR b EXEC RENAME a c DEL c".into(), 5));
    assert_drained(&merge);
}

#[test]
fn marks_pass_a_partition_that_always_has_prepared_changes() {
    let mut merge = selected();
    merge.add(1, prepare(1, "INCR a")).unwrap();
    assert_eq!(taken(&mut merge, 2), (String::new(), 1));
    for number in 2..9 {
        merge.add(1, prepare(number, "INCR a")).unwrap();
        merge.add(1, commit(number - 1, &[1], "DEL a")).unwrap();
        assert_eq!(taken(&mut merge, number + 1), ("MULTI INCR a DEL a EXEC".into(), number));
    }
}

#[test]
fn readers_pass_each_other_and_a_writer_waits_for_them() {
    let mut merge = selected();
    merge.add(1, part(7, &[1, 2], script("COPY a b"))).unwrap();
    for command in ["COPY a c", "DEL a", "COPY a d"] {
        merge.add(1, alone(script(command))).unwrap();
    }
    merge.add(2, part(7, &[1, 2], script(""))).unwrap();
    assert_eq!(taken(&mut merge, 2).0, "COPY a c COPY a b DEL a COPY a d");
}

#[test]
fn a_key_keeps_its_order_when_it_moves_to_another_partition() {
    let mut merge = selected();
    let filed = || part(8, &[1, 3], Script { refiles: true, ..Script::default() });
    merge.add(3, filed()).unwrap();
    merge.add(3, alone(script("SET a new"))).unwrap();
    merge.add(1, part(7, &[1, 2], script("SET a old"))).unwrap();
    merge.add(1, filed()).unwrap();
    merge.add(2, part(7, &[1, 2], script(""))).unwrap();
    assert_eq!(taken(&mut merge, 2), ("SET a old SET a new".into(), 2));
}

#[test]
fn nothing_passes_a_flush_in_its_partition() {
    let mut merge = selected();
    merge.add(1, part(7, &[1, 2], script("INCR a"))).unwrap();
    merge.add(1, alone(whole(Whole::ClearAll))).unwrap();
    merge.add(1, alone(script("INCR b"))).unwrap();
    merge.add(2, part(7, &[1, 2], script(""))).unwrap();
    assert_eq!(taken(&mut merge, 2).0, "INCR a FLUSHALL ASYNC INCR b");
}

#[test]
fn opposite_orders_end_the_feed_only_if_they_are_on_common_keys() {
    for (other, is_cycle) in [("INCR b", false), ("INCR a", true)] {
        let mut merge = selected();
        merge.add(1, part(6, &[1, 2], script("INCR unrelated"))).unwrap();
        for (partition, number, command) in [(1, 7, "INCR a"), (2, 8, other), (1, 8, other), (2, 7, "INCR a")]
        {
            merge.add(partition, part(number, &[1, 2], script(command))).unwrap();
        }
        assert_eq!(merge.take().is_err(), is_cycle);
        assert_eq!(merge.order.waiting(), if is_cycle { 3 } else { 1 });
    }
}

#[test]
fn a_commit_of_changes_that_the_feed_lacks_ends_it() {
    assert!(selected().add(1, finish(7, true)).is_err());
    assert!(selected().add(1, commit(7, &[1], "")).is_err());
}

#[test]
fn a_long_queue_for_one_key_is_written_in_order() {
    let mut merge = selected();
    let commands: Vec<String> = (0..20_000).map(|number| format!("SET hot {number}")).collect();
    for (number, command) in commands.iter().enumerate() {
        merge.add(1, part(number as u64, &[1, 2], script(command))).unwrap();
    }
    for number in (0..commands.len()).rev() {
        assert!(merge.take().unwrap().0.is_empty());
        merge.add(2, part(number as u64, &[1, 2], script(""))).unwrap();
    }
    assert_eq!(taken(&mut merge, 2), (commands.join(" "), 2));
    assert_drained(&merge);
}

#[test]
fn writes_pass_through_the_swaps_and_flushes_that_their_partition_owes() {
    let mut merge = Merge::new(1);
    let change_both = |merge: &mut Merge, partition| {
        for change in [Whole::Swap(0, 1), Whole::Clear(0)] {
            merge.add(partition, alone(whole(change))).unwrap();
        }
    };
    change_both(&mut merge, 0);
    merge.add(1, alone(Script::of(0, "swapped"))).unwrap();
    merge.add(1, alone(Script::of(1, "flushed"))).unwrap();
    assert_eq!(taken(&mut merge, 5), ("SWAPDB 0 1 SELECT 0 FLUSHDB ASYNC SELECT 1 swapped".into(), 1));
    (1..=u8::MAX).for_each(|partition| change_both(&mut merge, partition));
    merge.add(1, alone(Script::of(1, "kept"))).unwrap();
    assert_eq!(taken(&mut merge, 6), ("kept".into(), 6));
}

#[test]
fn a_flush_that_other_partitions_never_make_ends_the_feed() {
    let mut merge = Merge::new(1);
    merge.add(0, alone(whole(Whole::Clear(0)))).unwrap();
    assert!(merge.add(1, alone(whole(Whole::Swap(0, 1)))).is_err());
    (0..=u8::MAX).for_each(|partition| merge.mark(partition, 2 + OWED_NS));
    assert!(merge.take().is_err());
}

/// A drawn request that is committed.
struct Drawn {
    /// Each command names the request's number, and so occurs only once.
    commands: Vec<String>,
    /// Its keys, each with whether it changes it.
    keys: Vec<(String, bool)>,
    /// When its first entry was written.
    begun_ns: u64,
}

/// Draws requests, and the entries of four partitions with their times. Requests that conflict commit in the order of the
/// list, and all others in any order.
fn draw(rng: &mut fastrand::Rng) -> (Vec<Drawn>, Vec<Vec<(u64, Translated)>>) {
    let mut requests = Vec::new();
    let mut lanes: Vec<Vec<(u64, Translated)>> = (0..4).map(|_| Vec::new()).collect();
    // For each key, when it was last changed and last used.
    let mut times: HashMap<String, (u64, u64)> = HashMap::new();
    let key_count = rng.u8(1..8);
    for number in 0..60_u64 {
        let partitions: Vec<u8> = (0..4).filter(|_| rng.bool()).collect();
        let mut request = Drawn { commands: Vec::new(), keys: Vec::new(), begun_ns: u64::MAX };
        let form = rng.u8(..6);
        for &partition in &partitions {
            let lane = &mut lanes[usize::from(partition)];
            let prepared_ns = 2 + 5 * number + rng.u64(..30);
            let mut at_ns = prepared_ns + rng.u64(1..60);
            if form == 0 {
                lane.extend([
                    (prepared_ns, prepare(number, "SET aborted 1")),
                    (at_ns, finish(number, false)),
                ]);
                continue;
            }
            let mut keys = Vec::new();
            let mut commands = Vec::new();
            for place in 0..rng.u8(..3) {
                let key = format!("k{partition}.{}", rng.u8(..key_count));
                let writes = rng.bool();
                commands.push(format!("{} {key} {number}.{place}", if writes { "SET" } else { "COPY" }));
                let (changed_ns, used_ns) = times.get(&key).copied().unwrap_or_default();
                at_ns = at_ns.max(1 + if writes { used_ns } else { changed_ns });
                keys.push((key, writes));
            }
            for (key, writes) in &keys {
                let (changed_ns, used_ns) = times.entry(key.clone()).or_default();
                *used_ns = at_ns.max(*used_ns);
                if *writes {
                    *changed_ns = at_ns;
                }
            }
            let (first, last) = entries(form, number, partition, &partitions, &commands);
            request.begun_ns = request.begun_ns.min(if first.is_some() { prepared_ns } else { at_ns });
            lane.extend(first.map(|entry| (prepared_ns, entry)));
            lane.push((at_ns, last));
            request.commands.extend(commands);
            request.keys.extend(keys);
        }
        if !request.commands.is_empty() {
            request.commands.sort();
            requests.push(request);
        }
    }
    for lane in &mut lanes {
        lane.sort_by_key(|(at_ns, _)| *at_ns);
    }
    (requests, lanes)
}

/// The entry that prepares a part, if its `form` of commit has one, and the entry that commits it.
fn entries(
    form: u8,
    number: u64,
    partition: u8,
    all: &[u8],
    commands: &[String],
) -> (Option<Translated>, Translated) {
    let text = commands.join(";");
    match form {
        1..=3 if all.len() == 1 => (None, alone(script(&text))),
        1 if partition == all[0] => (None, part(number, &all[1..], script(&text))),
        1 => (Some(prepare(number, &text)), finish(number, true)),
        2 => {
            let mut first = prepare(number, &text);
            first.steps.partners = Some(all.iter().copied().collect());
            (Some(first), finish(number, true))
        }
        3 | 4 if partition == all[0] => (None, part(number, all, script(&text))),
        _ => {
            let (early, late) = commands.split_at(commands.len() / 2);
            (Some(prepare(number, &early.join(";"))), commit(number, all, &late.join(";")))
        }
    }
}

/// The sorted commands of each request in a stream, whose commands have three words.
fn requests_in(bytes: &[u8]) -> Vec<Vec<String>> {
    let mut words = str::from_utf8(bytes).unwrap().lines().filter(|line| !line.starts_with(['*', '$']));
    let mut requests = Vec::new();
    while let Some(first) = words.next() {
        let all: Vec<&str> = match first {
            "MULTI" => words.by_ref().take_while(|word| *word != "EXEC").collect(),
            _ => std::iter::once(first).chain(words.by_ref().take(2)).collect(),
        };
        let mut commands: Vec<String> = all.chunks(3).map(|command| command.join(" ")).collect();
        commands.sort();
        requests.push(commands);
    }
    requests
}

fn conflict(one: &Drawn, other: &Drawn) -> bool {
    one.keys.iter().any(|a| other.keys.iter().any(|b| a.0 == b.0 && (a.1 || b.1)))
}

#[test]
fn drawn_interleavings_are_written_whole_once_and_in_order() {
    for seed in 0..200 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut unwritten, lanes) = draw(&mut rng);
        let mut lanes: Vec<VecDeque<(u64, Translated)>> = lanes.into_iter().map(VecDeque::from).collect();
        let mut merge = selected();
        (4..=u8::MAX).for_each(|partition| merge.mark(partition, u64::MAX));
        let mut last_ns = 1;
        while lanes.iter().any(|lane| !lane.is_empty()) {
            let partition = rng.u8(..4);
            let lane = &mut lanes[usize::from(partition)];
            let count = rng.usize(..12).min(lane.len());
            for (_, entry) in lane.drain(..count) {
                merge.add(partition, entry).unwrap();
            }
            merge.mark(partition, lane.front().map_or(u64::MAX, |(at_ns, _)| at_ns - 1));
            let (bytes, as_of_ns) = merge.take().unwrap_or_else(|why| panic!("seed {seed}: {why}"));
            for commands in requests_in(&bytes) {
                let at = unwritten.iter().position(|request| request.commands == commands);
                let at = at.unwrap_or_else(|| panic!("seed {seed}: {commands:?} is no unwritten request"));
                let request = unwritten.remove(at);
                let is_early = unwritten[..at].iter().any(|earlier| conflict(earlier, &request));
                assert!(!is_early, "seed {seed}: {commands:?} is early");
            }
            assert!(
                unwritten.iter().all(|request| request.begun_ns > as_of_ns),
                "seed {seed}: an early mark"
            );
            assert!(as_of_ns >= last_ns, "seed {seed}: the time goes back");
            last_ns = as_of_ns;
        }
        assert!(unwritten.is_empty() && last_ns == u64::MAX, "seed {seed}: the feed hangs");
        assert_drained(&merge);
    }
}
