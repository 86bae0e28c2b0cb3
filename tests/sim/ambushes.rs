//! Faults that are timed by the messages of distributed transactions. Random faults seldom hit these moments.

use crate::consensus::place;
use crate::network::{self, ConnId};
use crate::sessions::Workload;
use crate::world::{MS, World};
use crate::{disks, faults};
use shoal::internals::state::transaction::{Ask, End};

/// How long a random ambush waits for its message before another one is drawn, in ns.
const PATIENCE: u64 = 400 * MS;
/// How long a coordinator is paused in a long run, in ns.
const LONG_PAUSE: u64 = 24_000 * MS;
/// How many of the first [ambushes](Ambush::nth) have each party die before and after each message.
pub const DEATHS: u64 = (MESSAGES.len() * PARTIES.len() * 2) as u64;

const MESSAGES: [Message; 8] = {
    use Message::*;
    [Vote, Propose, Commit, Delegate, Poll, Abort, Forget, Lock]
};
const PARTIES: [Party; 4] = [Party::Coordinator, Party::Participant, Party::Replica, Party::Bystander];
const MOMENTS: [Moment; 3] = [Moment::Before, Moment::After, Moment::During];
const HARMS: [Harm; 4] = [Harm::Death, Harm::Pause, Harm::Isolation, Harm::BrokenLinks];

/// Which ambushes a run has. Only random ones come with other faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    Random,
    Once(Ambush),
    Repeated(Ambush),
    Never,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ambush {
    pub message: Message,
    pub party: Party,
    pub moment: Moment,
    pub harm: Harm,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// A step that does not vote.
    Lock,
    Vote,
    Propose,
    Poll,
    Commit,
    Delegate,
    Abort,
    Forget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Party {
    /// The sender, which may also be a node that settles the transaction.
    Coordinator,
    /// The receiver.
    Participant,
    /// A third node with a copy of a partition that the message names.
    Replica,
    /// A third member without one.
    Bystander,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The message has arrived, and is not handled yet.
    Before,
    /// It has been handled, but replicas may lack that.
    During,
    /// Its answer is about to leave.
    After,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    Death,
    Pause,
    Isolation,
    /// The answer is lost or, for a third node, what is on its way to and from the participant.
    BrokenLinks,
}

#[derive(Default)]
pub struct Ambushes {
    /// The next random ambush, and until when it waits.
    drawn: Option<(Ambush, u64)>,
    /// There is none before this time.
    pub rest_until: u64,
    pub has_struck: bool,
    /// A node that handles its next proposal late, and by how many ns.
    pub late_proposal: Option<(usize, u64)>,
}

impl Ambush {
    /// Counts through all ambushes, again and again.
    pub fn nth(mut number: u64) -> Ambush {
        let mut digit = |base: usize| {
            let digit = number % base as u64;
            number /= base as u64;
            digit as usize
        };
        Ambush {
            message: MESSAGES[digit(MESSAGES.len())],
            party: PARTIES[digit(PARTIES.len())],
            moment: MOMENTS[digit(MOMENTS.len())],
            harm: HARMS[digit(HARMS.len())],
        }
    }
}

/// The kind of a message, and the first partition that it names.
fn classify(ask: &Ask) -> Option<(Message, Option<u8>)> {
    Some(match ask {
        Ask::Step(step) => {
            let message = match step.end {
                End::Vote(ballot) if ballot.is_ordered => Message::Propose,
                End::Vote(_) => Message::Vote,
                _ => Message::Lock,
            };
            (message, step.held.iter().chain(step.wanted.partitions().iter()).next())
        }
        Ask::Poll { partitions, .. } => (Message::Poll, partitions.iter().next()),
        Ask::Commit { partitions, .. } => (Message::Commit, partitions.iter().next()),
        Ask::Delegate(delegation) => (Message::Delegate, Some(delegation.decider)),
        Ask::Release { partitions, .. } | Ask::Finish { partitions, commit: false, .. } => {
            (Message::Abort, partitions.first().copied())
        }
        Ask::ForgetAll(all) => (Message::Forget, all.first().map(|(_, partition)| *partition)),
        _ => return None,
    })
}

/// For how many ns a busy worker of node `at` lets later messages overtake this one.
pub fn delay(w: &mut World, at: usize, ask: &Ask) -> u64 {
    let is_proposal = matches!(classify(ask), Some((Message::Propose, _)));
    if let Some((_, delay)) = w.ambushes.late_proposal.take_if(|(late, _)| is_proposal && *late == at) {
        return delay;
    }
    if !w.trouble || !w.chance(2) {
        return 0;
    }
    // All clients of a hot key wait for the one message.
    let is_short = w.setting.workload == Some(Workload::Hot) && w.chance(97);
    w.between_ms(1, if is_short { 20 } else { 600 })
}

/// Strikes if an ambush waits for this message, which node `at` has got over `conn` and is about to handle, or `has_handled`. The caller
/// must go on in a new task, so that the fault comes first.
pub fn spring(w: &mut World, conn: ConnId, at: usize, ask: &Ask, has_handled: bool) {
    if !w.trouble {
        return;
    }
    let Some((message, Some(partition))) = classify(ask) else { return };
    let is_due =
        |ambush: &Ambush| ambush.message == message && (ambush.moment == Moment::After) == has_handled;
    let Some(ambush) = waiting(w).filter(is_due) else { return };
    let Some(victim) = victim(w, ambush.party, conn, at, partition) else { return };
    let rest = if ambush.harm == Harm::BrokenLinks { w.between_ms(20, 200) } else { w.between_ms(800, 2500) };
    w.ambushes.rest_until = w.now + rest;
    w.ambushes.drawn = None;
    let soon = match ambush.moment {
        Moment::During if ambush.harm == Harm::Death && victim == at && w.rng.bool() => {
            // Only one node hears of what it has done: the coordinator, or the replica of some of its partitions.
            let reached = w.rng.usize(..w.nodes.len());
            for other in (0..w.nodes.len()).filter(|other| ![at, reached].contains(other)) {
                network::cut(w, at, other, 200 * MS);
            }
            5 * MS
        }
        Moment::During => w.rng.u64(1..MS),
        Moment::Before | Moment::After => 0,
    };
    w.after(soon, move |w| strike(w, ambush, victim, conn, at));
}

/// The ambush that waits for its message now.
fn waiting(w: &mut World) -> Option<Ambush> {
    if w.now < w.ambushes.rest_until {
        return None;
    }
    match w.setting.ambushes {
        Plan::Never => None,
        Plan::Once(ambush) => (!w.ambushes.has_struck).then_some(ambush),
        Plan::Repeated(ambush) => Some(ambush),
        Plan::Random => {
            if w.ambushes.drawn.is_none_or(|(_, until)| until < w.now) {
                let mut ambush = Ambush::nth(w.rng.u64(..));
                // The other harms stop the clients for long.
                if w.chance(60) {
                    ambush.harm = Harm::BrokenLinks;
                }
                w.ambushes.drawn = Some((ambush, w.now + PATIENCE));
            }
            w.ambushes.drawn.map(|(ambush, _)| ambush)
        }
    }
}

fn victim(w: &mut World, party: Party, conn: ConnId, at: usize, partition: u8) -> Option<usize> {
    let coordinator = w.net.other_end(conn, at);
    let holders = &w.group.last().partitions[usize::from(partition)].in_sync;
    let fits = |node: &usize| match party {
        Party::Coordinator => *node == coordinator,
        Party::Participant => *node == at,
        Party::Replica | Party::Bystander => {
            let has_copy = holders.iter().any(|id| place(*id) == *node);
            ![coordinator, at].contains(node)
                && !w.nodes[*node].is_gateway()
                && has_copy == (party == Party::Replica)
        }
    };
    let all: Vec<usize> = (0..w.nodes.len()).filter(|node| w.nodes[*node].alive && fits(node)).collect();
    w.rng.choice(all)
}

fn strike(w: &mut World, ambush: Ambush, victim: usize, conn: ConnId, at: usize) {
    if !w.trouble {
        return;
    }
    w.note(|| format!("{ambush:?} at n{at} hits n{victim}"));
    let duration = w.between_ms(100, 3000);
    match (ambush.harm, ambush.party) {
        (Harm::Death, _) if w.setting.has_disks && w.chance(40) => disks::cut_power(w),
        (Harm::Death, _) => faults::crash(w, victim),
        (Harm::Pause | Harm::Isolation, Party::Coordinator) if may_pause_for_long(w) => {
            // It misses the answer, and asks much later.
            network::break_off(w, conn);
            faults::pause(w, victim, LONG_PAUSE);
        }
        (Harm::Pause, _) => faults::pause(w, victim, duration),
        (Harm::Isolation, _) => faults::isolate(w, victim, duration),
        (Harm::BrokenLinks, Party::Coordinator | Party::Participant) => network::break_off(w, conn),
        (Harm::BrokenLinks, Party::Replica | Party::Bystander) => {
            for conn in network::between(w, at, victim) {
                network::break_off(w, conn);
            }
        }
    }
    // A node with the last copy of something is spared.
    w.ambushes.has_struck |= ambush.harm != Harm::Death || !w.nodes[victim].alive;
}

fn may_pause_for_long(w: &World) -> bool {
    w.setting.is_long && w.nodes.iter().all(|node| node.paused_until <= w.now)
}
