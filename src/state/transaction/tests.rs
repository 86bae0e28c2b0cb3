use super::*;

const LASTS_NS: u64 = 2000 * MS;

fn id(number: u64) -> TransactionId {
    TransactionId { node: 1, number }
}

#[test]
fn one_holds_at_a_time_and_not_for_ever() {
    let mut ledger = Ledger::default();
    assert!(ledger.reserve(id(1), 1, 0, LASTS_NS));
    assert!(!ledger.reserve(id(2), 1, 10, LASTS_NS));
    ledger.release(id(2));
    assert!(ledger.is_reserved_by(id(1), 1, 10) && !ledger.is_reserved_by(id(1), 2, 10));
    assert!(!ledger.is_reserved_by(id(1), 1, LASTS_NS));
    let (all, none) = (|_| true, |_| false);
    assert!(!ledger.expire(LASTS_NS - 1, all) && ledger.is_reserved());
    assert!(ledger.expire(LASTS_NS, all) && ledger.is_empty());
    assert!(ledger.reserve(id(2), 1, 0, 10 * LASTS_NS));
    assert!(
        !ledger.expire(RESERVATION_TIMEOUT_NS, all) && ledger.expire(RESERVATION_TIMEOUT_NS, none),
        "its coordinator is gone"
    );
}

#[test]
fn prepared_changes_stay_until_finished() {
    let mut ledger = Ledger::default();
    assert!(!ledger.prepare(id(1), 1, 0, 7, PartitionChange::default()), "nobody holds it");
    assert!(ledger.reserve(id(1), 1, 0, LASTS_NS));
    assert!(ledger.prepare(id(1), 1, 1, 7, PartitionChange::default()));
    ledger.release(id(1));
    assert!(!ledger.expire(u64::MAX, |_| false) && ledger.is_reserved());
    assert!(ledger.finish(id(2)).is_none() && ledger.is_reserved());
    assert_eq!(ledger.finish(id(1)).map(|prepared| prepared.decider), Some(7));
    assert!(ledger.finish(id(1)).is_none() && ledger.is_empty());
}

#[test]
fn a_decider_that_said_aborted_never_decides() {
    let mut ledger = Ledger::default();
    assert!(ledger.reserve(id(1), 1, 0, LASTS_NS));
    assert_eq!(ledger.outcome(id(1), 1, 10), Answer::Undecided);
    assert_eq!(ledger.outcome(id(1), 1, LASTS_NS), Answer::Aborted);
    assert!(!ledger.decide(id(1), 1, 20, u64::MAX, &[3]));
    assert!(ledger.reserve(id(2), 1, 20, LASTS_NS));
    assert!(!ledger.decide(id(2), 1, 520, 500, &[3]), "others are not held for so long");
    assert!(ledger.decide(id(2), 1, 519, 500, &[3]) && !ledger.is_reserved());
    assert_eq!(ledger.outcome(id(2), 1, u64::MAX), Answer::Committed);
    assert!(ledger.forget(id(2)) && ledger.is_empty());
}

/// The reservations that a coordinator of version 5 was granted, by its own clock.
#[derive(Clone, Debug, Default)]
struct Grants(Vec<Grant>);

#[derive(Clone, Debug)]
struct Grant {
    partitions: Vec<u8>,
    received_ns: u64,
    until_ns: u64,
}

/// When something ends that lasts `for_ns` from `asked_ns` on, with a margin for clocks that run at different
/// speeds.
fn end_ns(asked_ns: u64, for_ns: u64) -> u64 {
    asked_ns + for_ns - for_ns / 16
}

impl Grants {
    /// Records that `partitions` are reserved for `for_ns` from `asked_ns` on; the answer arrived at
    /// `received_ns`.
    fn add(&mut self, partitions: Vec<u8>, asked_ns: u64, received_ns: u64, for_ns: u64) {
        self.0.push(Grant { partitions, received_ns, until_ns: end_ns(asked_ns, for_ns) });
    }

    /// Records that those of `partitions`, which were granted together, stay reserved for `for_ns` from
    /// `asked_ns` on.
    fn prolong(&mut self, partitions: &[u8], asked_ns: u64, for_ns: u64) {
        let held = self.0.iter_mut().find(|grant| partitions.iter().all(|n| grant.partitions.contains(n)));
        if let Some(grant) = held {
            grant.until_ns = end_ns(asked_ns, for_ns);
        }
    }

    /// Until when all partitions except `others` are reserved; `u64::MAX` if there are none.
    fn until_ns(&self, others: &[u8]) -> u64 {
        let is_held = |partition: &u8| !others.contains(partition);
        let held = self.0.iter().filter(|grant| grant.partitions.iter().any(is_held));
        held.map(|grant| grant.until_ns).min().unwrap_or(u64::MAX)
    }

    /// How long after its reservation `decider` may commit, in ns, so that all partitions that are not
    /// `prepared` are still reserved then.
    fn within_ns(&self, decider: u8, prepared: &[u8]) -> u64 {
        let granted = self.0.iter().find(|grant| grant.partitions.contains(&decider));
        let received_ns = granted.map_or(u64::MAX, |grant| grant.received_ns);
        match self.until_ns(&[prepared, &[decider]].concat()) {
            u64::MAX => u64::MAX,
            until_ns => until_ns.saturating_sub(received_ns),
        }
    }
}

#[test]
fn a_coordinator_knows_until_when_all_is_held() {
    let mut grants = Grants::default();
    grants.add(vec![1, 2], 0, 100, 1600);
    grants.add(vec![3], 200, 400, 1600);
    // 1 and 2 are held until 1500; 3 was held at 400 at the latest.
    assert_eq!(grants.within_ns(3, &[]), 1100);
    assert_eq!(grants.within_ns(3, &[1]), 1100);
    assert_eq!(grants.within_ns(3, &[1, 2]), u64::MAX);
    assert_eq!(grants.within_ns(1, &[2]), 1600);
    assert_eq!(
        (grants.until_ns(&[]), grants.until_ns(&[1, 2]), grants.until_ns(&[1, 2, 3])),
        (1500, 1700, u64::MAX)
    );
    grants.prolong(&[2], 1600, 1600);
    assert_eq!((grants.until_ns(&[]), grants.within_ns(3, &[1])), (1700, 2700));
}

/// Partitions that hold one number each; transfers move amounts between them.
const PARTITIONS: usize = 4;
const LEASE_NS: u64 = 600 * MS;

/// A partition: the state of its replicas, and that of its primary.
#[derive(Clone, Default)]
struct Part {
    ledger: Ledger,
    value: i64,
    applied: Vec<u64>,
}

struct Node {
    durable: Part,
    present: Part,
    epoch: u64,
    /// When a node serves it again.
    serves_ns: u64,
}

/// A transfer, as its coordinator sees it.
struct Transfer {
    from: usize,
    to: usize,
    read: usize,
    amount: i64,
    told: Option<bool>,
}

struct World {
    rng: fastrand::Rng,
    now_ns: u64,
    nodes: Vec<Node>,
    late: Vec<(usize, Ask)>,
    is_calm: bool,
}

impl World {
    fn chance(&mut self, percent: u32) -> bool {
        !self.is_calm && self.rng.u32(..100) < percent
    }

    /// Time passes and nodes crash between any two steps.
    fn pass(&mut self) {
        self.now_ns += self.rng.u64(..20) * MS;
        if self.chance(3) {
            let at = self.rng.usize(..PARTITIONS);
            self.crash(at);
        }
        if !self.late.is_empty() && self.chance(30) {
            let (at, ask) = self.late.swap_remove(self.rng.usize(..self.late.len()));
            let _ = self.serve(at, ask);
        }
        if self.rng.u32(..100) < 20 {
            self.look_through();
        }
    }

    /// The primary fails, and another node takes over with the replicas' state once the lease has expired.
    fn crash(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.present = node.durable.clone();
        node.epoch += 1;
        node.serves_ns = self.now_ns + LEASE_NS + 100 * MS;
    }

    /// Sends a request to a partition; this may fail in any way.
    fn ask(&mut self, at: usize, ask: Ask) -> Answer {
        self.pass();
        if self.chance(3) {
            return Answer::Unknown;
        }
        if self.chance(3) {
            self.late.push((at, ask));
            return Answer::Unknown;
        }
        let answer = self.serve(at, ask);
        if self.chance(3) { Answer::Unknown } else { answer }
    }

    fn serve(&mut self, at: usize, ask: Ask) -> Answer {
        let now_ns = self.now_ns;
        let node = &mut self.nodes[at];
        if now_ns < node.serves_ns {
            return Answer::Elsewhere;
        }
        let (epoch, part) = (node.epoch, &mut node.present);
        let answer = match ask {
            Ask::Reserve(Reserve { id, lasts_ns, .. }) => {
                if part.ledger.reserve(id, epoch, now_ns, lasts_ns) {
                    let effects = part.value.to_le_bytes().to_vec();
                    let copies = vec![CopiedKeys { partition: at as u8, effects, gaps: Vec::new() }];
                    Answer::Reserved {
                        copies,
                        replies: Replies::new(),
                        unchanged: true,
                        for_ns: LASTS_NS.min(LEASE_NS),
                    }
                } else {
                    Answer::Busy
                }
            }
            Ask::Hold { id, lasts_ns, .. } => {
                if part.ledger.hold(id, epoch, now_ns, lasts_ns) {
                    Answer::Held(lasts_ns.min(LEASE_NS))
                } else {
                    Answer::Refused
                }
            }
            Ask::Prepare { id, decider, changes } => {
                if part.ledger.prepare(id, epoch, now_ns, decider, changes[0].1.clone()) {
                    Answer::Done
                } else {
                    Answer::Refused
                }
            }
            Ask::Decide { id, change, prepared, within_ns, .. } => {
                if part.ledger.decide(id, epoch, now_ns, within_ns, &prepared) {
                    part.apply(id, &change);
                    Answer::Done
                } else {
                    Answer::Refused
                }
            }
            Ask::Finish { id, commit, .. } => {
                if let Some(prepared) = part.ledger.finish(id)
                    && commit
                {
                    part.apply(id, &prepared.change);
                }
                Answer::Done
            }
            Ask::Forget { id, .. } => {
                part.ledger.forget(id);
                Answer::Done
            }
            Ask::Outcome { id, .. } => part.ledger.outcome(id, epoch, now_ns),
            Ask::Release { id, .. } => {
                part.ledger.release(id);
                Answer::Done
            }
            _ => Answer::Refused,
        };
        // The primary failed before any replica had the change: there is no answer.
        if self.chance(3) {
            self.crash(at);
            return Answer::Unknown;
        }
        let node = &mut self.nodes[at];
        node.durable = node.present.clone();
        // Replicas do not know of reservations.
        node.durable.ledger.reservation = None;
        answer
    }

    /// The periodic work of the nodes.
    fn look_through(&mut self) {
        let now_ns = self.now_ns;
        for at in 0..PARTITIONS {
            self.nodes[at].present.ledger.expire(now_ns, |_| true);
            let ledger = self.nodes[at].present.ledger.clone();
            if let Some(prepared) = ledger.prepared().filter(|p| now_ns - p.since_ns > ASK_OUTCOME_DELAY_NS) {
                let (id, decider) = (prepared.id, prepared.decider);
                let commit = match self.serve(usize::from(decider), Ask::Outcome { id, decider }) {
                    Answer::Committed => true,
                    Answer::Aborted => false,
                    _ => continue,
                };
                self.serve(at, Ask::Finish { id, partitions: vec![at as u8], commit });
            }
            for (id, decision) in
                ledger.decisions().filter(|(_, d)| now_ns - d.since_ns > TELL_OUTCOME_DELAY_NS)
            {
                let finish = |number: u8| Ask::Finish { id, partitions: vec![number], commit: true };
                let told = decision
                    .prepared
                    .iter()
                    .filter(|number| self.serve(usize::from(**number), finish(**number)) == Answer::Done)
                    .count();
                if told == decision.prepared.len() && now_ns - decision.since_ns > FORGET_DELAY_NS {
                    self.serve(at, Ask::Forget { id, decider: at as u8 });
                }
            }
        }
    }

    /// Coordinates a transfer, as a node of protocol version 5 does; returns `None` if the coordinator is gone, or
    /// gave up without knowing the outcome.
    fn transfer(&mut self, id: TransactionId, transfer: &Transfer) -> Option<bool> {
        let mut order = vec![transfer.from, transfer.to, transfer.read];
        order.sort_unstable();
        order.dedup();
        let (mut grants, mut values) = (Grants::default(), vec![0; PARTITIONS]);
        for &at in &order {
            let asked_ns = self.now_ns;
            let reserve = Reserve {
                id,
                wanted: Vec::new(),
                values: Values::Whole,
                needs_memory: false,
                tracks: false,
                timeout_ns: 0,
                lasts_ns: LASTS_NS,
            };
            match self.ask(at, Ask::Reserve(reserve)) {
                Answer::Reserved { copies, for_ns, .. } => {
                    self.now_ns += self.rng.u64(..5) * MS;
                    grants.add(vec![at as u8], asked_ns, self.now_ns, for_ns);
                    values[at] = i64::from_le_bytes(copies[0].effects[..].try_into().unwrap());
                }
                _ => return self.undo(id, &order),
            }
            if self.chance(2) {
                return None;
            }
        }
        // Running the transaction may take longer than any reservation lasts.
        self.now_ns += if self.chance(30) { self.rng.u64(..2000) * MS } else { 0 };
        if !self.hold(id, &mut grants, &order) {
            return self.undo(id, &order);
        }
        let change = |value: i64| PartitionChange {
            effects: value.to_le_bytes().to_vec(),
            ..PartitionChange::default()
        };
        let (decider, other) = (transfer.from as u8, transfer.to as u8);
        let changes = vec![(other, change(values[transfer.to] + transfer.amount))];
        if self.ask(transfer.to, Ask::Prepare { id, decider, changes }) != Answer::Done {
            return self.undo(id, &order);
        }
        if self.chance(5) {
            return None;
        }
        order.retain(|at| *at != transfer.to);
        if !self.hold(id, &mut grants, &order) {
            order.push(transfer.to);
            return self.undo(id, &order);
        }
        order.push(transfer.to);
        let within_ns = grants.within_ns(decider, &[other]);
        let change = change(values[transfer.from] - transfer.amount);
        let decide = Ask::Decide { id, decider, change, prepared: vec![other], within_ns };
        match self.ask(transfer.from, decide) {
            Answer::Done => {}
            Answer::Unknown => loop {
                if self.chance(1) {
                    return None;
                }
                match self.ask(transfer.from, Ask::Outcome { id, decider }) {
                    Answer::Committed => break,
                    Answer::Aborted => return self.undo(id, &order),
                    _ => {}
                }
            },
            _ => return self.undo(id, &order),
        }
        if !self.chance(10) {
            let finish = Ask::Finish { id, partitions: vec![other], commit: true };
            self.ask(transfer.read, Ask::Release { id, partitions: vec![transfer.read as u8] });
            if self.ask(transfer.to, finish) == Answer::Done {
                self.ask(transfer.from, Ask::Forget { id, decider });
            }
        }
        Some(true)
    }

    /// Whether `all` are still reserved, and for long enough.
    fn hold(&mut self, id: TransactionId, grants: &mut Grants, all: &[usize]) -> bool {
        let others: Vec<u8> = (0..PARTITIONS).filter(|at| !all.contains(at)).map(|at| at as u8).collect();
        if grants.until_ns(&others) > self.now_ns + 100 * MS {
            return true;
        }
        let asked_ns = self.now_ns;
        all.iter().all(|&at| {
            match self.ask(at, Ask::Hold { id, partitions: vec![at as u8], lasts_ns: LASTS_NS }) {
                Answer::Held(for_ns) => {
                    grants.prolong(&[at as u8], asked_ns, for_ns);
                    true
                }
                _ => false,
            }
        })
    }

    fn undo(&mut self, id: TransactionId, order: &[usize]) -> Option<bool> {
        for &at in order {
            if self.chance(10) {
                break;
            }
            self.ask(at, Ask::Finish { id, partitions: vec![at as u8], commit: false });
        }
        Some(false)
    }
}

impl Part {
    fn apply(&mut self, id: TransactionId, change: &PartitionChange) {
        self.value = i64::from_le_bytes(change.effects[..].try_into().expect("eight bytes"));
        self.applied.push(id.number);
    }
}

#[test]
fn crashes_never_leave_a_transaction_half_done() {
    for seed in 0..400 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let node = || Node { durable: Part::default(), present: Part::default(), epoch: 1, serves_ns: 0 };
        let nodes = (0..PARTITIONS).map(|_| node()).collect();
        let transfers: Vec<Transfer> = (0..40)
            .map(|_| {
                let from = rng.usize(..PARTITIONS);
                let to = (from + 1 + rng.usize(..PARTITIONS - 1)) % PARTITIONS;
                let (read, amount) = (rng.usize(..PARTITIONS), rng.i64(1..100));
                Transfer { from, to, read, amount, told: None }
            })
            .collect();
        let mut world = World { rng, now_ns: 1, nodes, late: Vec::new(), is_calm: false };
        let transfers: Vec<Transfer> = (0..)
            .zip(transfers)
            .map(|(number, transfer)| {
                let told = world.transfer(id(number), &transfer);
                Transfer { told, ..transfer }
            })
            .collect();
        // Delayed messages still arrive, and from here on nothing fails.
        while let Some((at, ask)) = world.late.pop() {
            let _ = world.serve(at, ask);
        }
        world.is_calm = true;
        for _ in 0..100 {
            world.now_ns += 500 * MS;
            world.look_through();
        }
        for node in &world.nodes {
            assert!(node.present.ledger.is_empty(), "seed {seed}: {:?}", node.present.ledger);
        }
        assert_eq!(world.nodes.iter().map(|node| node.present.value).sum::<i64>(), 0, "seed {seed}");
        for (number, transfer) in (0..).zip(&transfers) {
            let times = |at: usize| world.nodes[at].present.applied.iter().filter(|n| **n == number).count();
            let (from, to) = (times(transfer.from), times(transfer.to));
            assert!(from == to && from <= 1, "seed {seed}: {number} was applied {from} and {to} times");
            if let Some(told) = transfer.told {
                assert_eq!(from == 1, told, "seed {seed}: {number}");
            }
        }
    }
}
