use super::*;
use crate::metadata::samples::{admit, member};

/// A cluster whose members all ask for leases.
struct Court {
    map: Metadata,
    judge: Judge,
    now_s: u64,
}

impl Court {
    fn new(size: NodeId) -> Court {
        let mut map = Metadata::default();
        map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
        (2..=size).for_each(|node| _ = admit(&mut map, member(node)));
        let mut court = Court { map, judge: Judge::default(), now_s: 0 };
        court.wait(1);
        court
    }

    /// Lets a second pass, and makes the `changes` with those of the judge.
    fn step(&mut self, mut changes: Vec<Change>) {
        let asker = |member: &Member| {
            let (node, incarnation) = (member.id, member.incarnation);
            (node, Asker { node, incarnation, version: 0, relies_on_keepers: false, is_too_far: false })
        };
        let heard = self.map.members.values().map(asker).collect();
        self.now_s += 1;
        changes.extend(self.judge.review(&self.map, &changes, &heard, self.now_s * 1_000_000_000));
        self.map.apply(Change::Several(changes));
    }

    fn wait(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.step(Vec::new()));
    }

    fn freeze(&mut self, node: NodeId) {
        self.step(vec![Change::Down(node)]);
        self.step(vec![Change::Up { node, incarnation: self.map.members[&node].incarnation }]);
    }

    fn restart(&mut self, node: NodeId) {
        let replaces = self.map.members[&node].incarnation;
        self.step(vec![Change::Down(node)]);
        self.step(vec![Change::Admit {
            member: Member { incarnation: replaces + 1, ..member(node) },
            replaces,
        }]);
        self.wait(1);
    }

    fn report(&mut self, waits_ms: &[u32]) {
        for (node, wait_ms) in (1..).zip(waits_ms) {
            self.judge.note_stalls(node, Stalls { lasting_ms: *wait_ms, peak_ms: *wait_ms });
        }
        self.wait(1);
    }

    fn on_probation(&self) -> Vec<NodeId> {
        probation::current(&self.map).into_keys().collect()
    }

    /// Waits until nobody is on probation; returns how many seconds that took.
    fn sit_out(&mut self) -> u64 {
        let began_s = self.now_s;
        while !self.on_probation().is_empty() {
            assert!(self.now_s < began_s + 10_000, "it ends");
            self.wait(1);
        }
        self.now_s - began_s
    }
}

#[test]
fn probation_begins_with_the_third_loss_doubles_and_is_forgotten() {
    let mut court = Court::new(3);
    for _ in 0..2 {
        let lengths = [(); 10].map(|()| {
            court.freeze(3);
            court.sit_out()
        });
        assert_eq!(lengths, [0, 0, 10, 20, 40, 80, 160, 320, 640, 640]);
        court.wait(MEMORY_S);
        assert!(probation::records(&court.map).is_empty());
    }
}

#[test]
fn a_further_loss_or_a_new_leader_begins_the_wait_anew() {
    let mut court = Court::new(3);
    (0..3).for_each(|_| court.freeze(3));
    court.wait(8);
    court.freeze(3);
    court.wait(8);
    court.judge = Judge::default();
    court.wait(1);
    assert_eq!(court.sit_out(), 10);
}

#[test]
fn crashes_count_and_orderly_restarts_do_not() {
    let mut court = Court::new(3);
    (0..3).for_each(|_| court.restart(3));
    assert_eq!(court.on_probation(), [3]);
    for _ in 0..5 {
        court.step(vec![Change::Drain { node: 3, drain: true }]);
        court.restart(3);
        assert!(probation::records(&court.map).is_empty());
    }
}

#[test]
fn trouble_that_most_members_have_puts_nobody_on_probation() {
    let mut court = Court::new(3);
    for _ in 0..10 {
        (2..=3).for_each(|node| court.freeze(node));
    }
    court.report(&[100, 200, 300]);
    court.report(&[0, 200, 300]);
    court.report(&[0, 0, SLOW_MS - 1]);
    assert!(probation::records(&court.map).values().all(|record| record.probations == 0));
}

#[test]
fn a_slow_member_is_on_probation_until_it_has_recovered() {
    for waits_ms in [&[200, 1][..], &[200, 1, 30]] {
        let mut court = Court::new(waits_ms.len() as NodeId);
        court.report(waits_ms);
        court.wait(100);
        assert_eq!(probation::current(&court.map)[&1].cause, Some(Cause::Slow));
        court.report(&[0]);
        assert_eq!(court.sit_out(), 9);
    }
}

#[test]
fn most_members_are_never_on_probation() {
    let mut court = Court::new(3);
    (0..3).for_each(|_| court.freeze(3));
    court.report(&[0, 200, 0]);
    assert_eq!(court.on_probation(), [3]);
    court.step(vec![Change::Down(1), Change::Down(2)]);
    assert!(court.on_probation().is_empty());
}

#[test]
fn a_member_that_has_died_leaves_its_place_on_probation() {
    let mut court = Court::new(3);
    (0..3).for_each(|_| court.freeze(3));
    court.step(vec![Change::Down(3)]);
    court.wait(20);
    assert_eq!(court.on_probation(), [3]);
    court.wait(20);
    (0..9).for_each(|_| court.freeze(2));
    assert_eq!(court.on_probation(), [2]);
}
