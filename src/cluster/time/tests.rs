use super::*;
use crate::metadata::Change;
use crate::metadata::samples::{admit, member};

const SECOND: i64 = 1_000_000_000;
const HOUR: i64 = 3600;

/// Members whose monotonic clocks are equal. The right base is 0.
struct Members {
    map: Metadata,
    keepers: Vec<Timekeeper>,
    /// How far each clock is ahead, in s; `None` for a member that does not run.
    clocks: Vec<Option<i64>>,
    now_ns: u64,
}

impl Members {
    /// Members that all start at once.
    fn start(clocks: &[Option<i64>]) -> Members {
        let (mut map, nodes) = (Metadata::default(), 1..=clocks.len() as NodeId);
        map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
        nodes.clone().skip(1).for_each(|node| _ = admit(&mut map, member(node)));
        let keepers = nodes.map(|node| Timekeeper::new(node, member(node).incarnation)).collect();
        let mut members = Members { map, keepers, clocks: clocks.to_vec(), now_ns: 0 };
        members.run(3);
        members
    }

    fn round(&mut self, at: usize) {
        let Some(own) = self.clocks[at].map(|clock| clock * SECOND) else { return };
        let Some(asked) = self.keepers[at].begin(&self.map, own, self.now_ns) else { return };
        let mut round = Round::default();
        for node in asked {
            let other = node as usize - 1;
            if let Some(clock) = self.clocks[other] {
                let reading = self.keepers[other].reading(clock * SECOND, self.now_ns);
                round.hear(node, reading, self.now_ns, self.now_ns);
            }
        }
        self.keepers[at].conclude(&self.map, &round, own, self.now_ns);
    }

    /// Runs for some seconds, and returns how far the time of each running member is ahead then, in s.
    fn run(&mut self, seconds: u64) -> Vec<Option<i64>> {
        for _ in 0..seconds {
            self.now_ns += SECOND as u64;
            (0..self.clocks.len()).for_each(|at| self.round(at));
        }
        let running = self.keepers.iter().zip(&self.clocks).filter(|(_, clock)| clock.is_some());
        running.map(|(keeper, _)| keeper.base().map(|base| base / SECOND)).collect()
    }
}

#[test]
fn one_wrong_clock_never_moves_the_time_and_is_known_to_all() {
    for (size, error) in (2..=5).flat_map(|size| [(size, HOUR), (size, -HOUR), (size, 2)]) {
        let mut members = Members::start(&vec![Some(0); size]);
        for wrong in 0..size {
            members.clocks = (0..size).map(|at| Some(if at == wrong { error } else { 0 })).collect();
            (0..3).for_each(|_| assert_eq!(members.run(1), vec![Some(0); size]));
            for keeper in &members.keepers {
                let named = keeper.offsets_ms().iter().filter(|(_, offset_ms)| is_wrong(**offset_ms));
                assert!(named.eq([(&(wrong as NodeId + 1), &(error * 1000))]));
            }
        }
    }
}

#[test]
fn clocks_that_move_together_are_obeyed() {
    for size in 1..=4 {
        let mut members = Members::start(&vec![Some(0); size]);
        for moved in [HOUR, -HOUR, 0] {
            members.clocks.fill(Some(moved));
            assert_eq!(members.run(2), vec![Some(moved); size]);
        }
    }
}

#[test]
fn what_one_round_finds_moves_nothing() {
    let mut members = Members::start(&[Some(0); 3]);
    members.clocks = vec![Some(0), Some(HOUR), Some(HOUR)];
    assert_eq!(members.run(1), [Some(0); 3]);
    members.clocks[1] = Some(0);
    assert_eq!(members.run(3), [Some(0); 3]);
}

#[test]
fn a_wrong_clock_does_not_win_when_the_others_fail() {
    let mut members = Members::start(&[Some(0); 3]);
    members.clocks[0] = Some(HOUR);
    for gone in [2, 1] {
        members.clocks[gone] = None;
        assert_eq!(members.run(3), vec![Some(0); gone]);
        members.map.apply(Change::Down(gone as NodeId + 1));
        assert_eq!(members.run(3), vec![Some(0); gone]);
    }
}

#[test]
fn a_new_process_takes_the_time_of_the_others() {
    for (size, error) in [(2, HOUR), (2, -HOUR), (3, HOUR), (3, -HOUR)] {
        let mut members = Members::start(&vec![Some(0); size]);
        members.clocks[0] = Some(error);
        members.keepers[0] = Timekeeper::new(1, 99);
        (0..3).for_each(|_| assert_eq!(members.run(1), vec![Some(0); size]));
    }
}

#[test]
fn after_a_restart_of_all_a_clock_waits_to_be_confirmed() {
    for error in [HOUR, -HOUR] {
        let mut members = Members::start(&[Some(error), None, None]);
        assert_eq!(members.run(60), [None]);
        members.clocks[1] = Some(0);
        assert_eq!(members.run(5), [None, None]);
        members.clocks[2] = Some(0);
        assert_eq!(members.run(1), [Some(0); 3]);
    }
}

#[test]
fn of_two_new_processes_the_earlier_clock_counts_in_the_end() {
    assert_eq!(Members::start(&[Some(HOUR), Some(0)]).run(0), [Some(0); 2]);
    assert_eq!(Members::start(&[Some(HOUR), Some(0), None]).run(10), [Some(0); 2]);
}

#[test]
fn a_slow_answer_is_no_wrong_clock() {
    let mut members = Members::start(&[Some(0); 3]);
    let (asked_ns, mut round) = (members.now_ns, Round::default());
    let now_ns = asked_ns + 5 * SECOND as u64;
    round.hear(2, members.keepers[1].reading(0, asked_ns), asked_ns, now_ns);
    round.hear(3, members.keepers[2].reading(0, asked_ns), asked_ns, now_ns);
    (0..2).for_each(|_| members.keepers[0].conclude(&members.map, &round, 0, now_ns));
    assert_eq!(members.keepers[0].base(), Some(0));
    assert!(members.keepers[0].offsets_ms().values().all(|offset_ms| *offset_ms == 0));
}
