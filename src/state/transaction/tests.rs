use super::*;

/// Each transaction has a coordinator of its own.
fn id(number: u64) -> TransactionId {
    TransactionId { node: number, number }
}

#[test]
fn a_reservation_ends_with_its_coordinator() {
    let mut ledger = Ledger::default();
    ledger.reserve(id(1), 1, 0, 1);
    assert!(!ledger.release(id(2)));
    assert!(ledger.is_reserved_by(id(1), 1) && !ledger.is_reserved_by(id(1), 2));
    assert!(!ledger.expire(|_| true) && ledger.is_reserved());
    assert!(ledger.expire(|_| false) && ledger.is_empty());
}

#[test]
fn prepared_changes_stay_until_finished() {
    let mut ledger = Ledger::default();
    ledger.keep(id(1), 7, PartitionChange::default(), 1);
    ledger.release(id(1));
    assert!(!ledger.expire(|_| false) && ledger.is_reserved());
    assert!(ledger.finish(id(2)).is_none() && ledger.is_reserved());
    assert_eq!(ledger.finish(id(1)).map(|prepared| prepared.decider), Some(7));
    assert!(ledger.finish(id(1)).is_none() && ledger.is_empty());
}

#[test]
fn a_decider_that_said_aborted_never_decides() {
    let mut ledger = Ledger::default();
    ledger.reserve(id(1), 1, 0, 1);
    assert_eq!(ledger.outcome(id(1), 1), Answer::Undecided);
    assert_eq!(ledger.outcome(id(1), 2), Answer::Aborted);
    assert!(!ledger.is_reserved_by(id(1), 1));
    ledger.reserve(id(2), 2, 20, 1);
    ledger.decide(id(2), 30, &[3]);
    assert!(!ledger.is_reserved());
    assert_eq!(ledger.outcome(id(2), 2), Answer::Committed);
    assert!(ledger.forget(id(2)) && ledger.is_empty());
}

/// The bytes are those that nodes of 0.2.0 send and expect.
#[test]
fn messages_keep_their_encoding() {
    let release = Ask::Release { id: id(1), partitions: vec![9] };
    assert_eq!(postcard::to_stdvec(&release).unwrap(), [2, 1, 1, 1, 9]);
    assert_eq!(postcard::to_stdvec(&Ask::IsRunning(id(1))).unwrap(), [12, 1, 1]);
    let answers = [Answer::Busy, Answer::Done, Answer::Refused, Answer::Forgotten, Answer::Unsaved];
    assert_eq!(postcard::to_stdvec(&answers).unwrap(), [2, 5, 7, 14, 17]);
    let wanted = Wanted { partition: 9, keys: vec![b"k".into()], ..Wanted::default() };
    let copy = Work::Copy { wanted, values: Values::Whole, dbs: vec![4] };
    assert_eq!(postcard::to_stdvec(&copy).unwrap(), [2, 9, 0, 1, 1, b'k', 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 4]);
}

/// A message of the model below, which stands for a step or an [`Ask`].
enum Message {
    Reserve,
    /// Confirms the reservation of a partition that has not changed, and releases it.
    Confirm,
    Prepare {
        decider: u8,
        value: i64,
    },
    Decide {
        other: u8,
        value: i64,
    },
    Finish {
        commit: bool,
    },
    Forget,
    Outcome,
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
    late: Vec<(usize, TransactionId, Message)>,
    /// The only coordinator that is still there.
    running: Option<NodeId>,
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
            let (at, id, ask) = self.late.swap_remove(self.rng.usize(..self.late.len()));
            let _ = self.serve(at, id, ask);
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
    fn ask(&mut self, at: usize, id: TransactionId, ask: Message) -> Answer {
        self.pass();
        if self.chance(3) {
            return Answer::Unknown;
        }
        if self.chance(3) {
            self.late.push((at, id, ask));
            return Answer::Unknown;
        }
        let answer = self.serve(at, id, ask);
        if self.chance(3) { Answer::Unknown } else { answer }
    }

    fn serve(&mut self, at: usize, id: TransactionId, ask: Message) -> Answer {
        let now_ns = self.now_ns;
        let node = &mut self.nodes[at];
        if now_ns < node.serves_ns {
            return Answer::Elsewhere;
        }
        let (epoch, part) = (node.epoch, &mut node.present);
        let is_reserved = part.ledger.is_reserved_by(id, epoch);
        let mut answer = Answer::Done;
        match ask {
            Message::Reserve if part.ledger.is_reserved() => answer = Answer::Busy,
            Message::Reserve => part.ledger.reserve(id, epoch, now_ns, 1),
            Message::Confirm | Message::Prepare { .. } | Message::Decide { .. } if !is_reserved => {
                answer = Answer::Refused;
            }
            Message::Confirm => drop(part.ledger.release(id)),
            Message::Prepare { decider, value } => {
                part.ledger.release(id);
                part.ledger.keep(id, decider, change_to(value), now_ns);
            }
            Message::Decide { other, value } => {
                part.ledger.decide(id, now_ns, &[other]);
                part.apply(id, &change_to(value));
            }
            Message::Finish { commit } => {
                if let Some(prepared) = part.ledger.finish(id).filter(|_| commit) {
                    part.apply(id, &prepared.change);
                }
            }
            Message::Forget => drop(part.ledger.forget(id)),
            Message::Outcome => answer = part.ledger.outcome(id, epoch),
        }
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
        let (now_ns, running) = (self.now_ns, self.running);
        for at in 0..PARTITIONS {
            self.nodes[at].present.ledger.expire(|node| Some(node) == running);
            let ledger = self.nodes[at].present.ledger.clone();
            if let Some(prepared) = ledger.prepared().filter(|p| now_ns - p.since_ns > ASK_OUTCOME_DELAY_NS) {
                let (id, decider) = (prepared.id, prepared.decider);
                let commit = match self.serve(usize::from(decider), id, Message::Outcome) {
                    Answer::Committed => true,
                    Answer::Aborted => false,
                    _ => continue,
                };
                self.serve(at, id, Message::Finish { commit });
            }
            for (id, decision) in
                ledger.decisions().filter(|(_, d)| now_ns - d.since_ns > TELL_OUTCOME_DELAY_NS)
            {
                let told = decision
                    .prepared
                    .iter()
                    .filter(|number| {
                        self.serve(usize::from(**number), id, Message::Finish { commit: true })
                            == Answer::Done
                    })
                    .count();
                if told == decision.prepared.len() && now_ns - decision.since_ns > FORGET_DELAY_NS {
                    self.serve(at, id, Message::Forget);
                }
            }
        }
    }

    /// Coordinates a transfer; returns `None` if the coordinator is gone, or gave up without knowing the outcome.
    fn transfer(&mut self, id: TransactionId, transfer: &Transfer) -> Option<bool> {
        let Transfer { from, to, read, amount, .. } = *transfer;
        let mut order = vec![from, to, read];
        order.sort_unstable();
        order.dedup();
        self.running = Some(id.node);
        let mut values = [0; PARTITIONS];
        for &at in &order {
            if self.ask(at, id, Message::Reserve) != Answer::Done {
                return self.undo(id, &order);
            }
            values[at] = self.nodes[at].present.value;
            if self.chance(2) {
                return None;
            }
        }
        self.now_ns += if self.chance(30) { self.rng.u64(..2000) * MS } else { 0 };
        let prepare = Message::Prepare { decider: from as u8, value: values[to] + amount };
        if self.ask(to, id, prepare) != Answer::Done
            || read != from && read != to && self.ask(read, id, Message::Confirm) != Answer::Done
        {
            return self.undo(id, &order);
        }
        if self.chance(5) {
            return None;
        }
        match self.ask(from, id, Message::Decide { other: to as u8, value: values[from] - amount }) {
            Answer::Done => {}
            Answer::Unknown => loop {
                if self.chance(1) {
                    return None;
                }
                match self.ask(from, id, Message::Outcome) {
                    Answer::Committed => break,
                    Answer::Aborted => return self.undo(id, &order),
                    _ => {}
                }
            },
            _ => return self.undo(id, &order),
        }
        if !self.chance(10) && self.ask(to, id, Message::Finish { commit: true }) == Answer::Done {
            self.ask(from, id, Message::Forget);
        }
        Some(true)
    }

    fn undo(&mut self, id: TransactionId, order: &[usize]) -> Option<bool> {
        for &at in order {
            if self.chance(10) {
                break;
            }
            self.ask(at, id, Message::Finish { commit: false });
        }
        Some(false)
    }
}

fn change_to(value: i64) -> PartitionChange {
    PartitionChange { effects: value.to_le_bytes().to_vec(), ..PartitionChange::default() }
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
        let mut world = World { rng, now_ns: 1, nodes, late: Vec::new(), running: None, is_calm: false };
        let transfers: Vec<Transfer> = (0..)
            .zip(transfers)
            .map(|(number, transfer)| {
                let told = world.transfer(id(number), &transfer);
                Transfer { told, ..transfer }
            })
            .collect();
        // Delayed messages still arrive, and from here on nothing fails.
        while let Some((at, id, ask)) = world.late.pop() {
            let _ = world.serve(at, id, ask);
        }
        (world.is_calm, world.running) = (true, None);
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
