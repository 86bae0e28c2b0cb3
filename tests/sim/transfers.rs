//! Clients that transfer amounts between accounts in distributed transactions and audit all accounts, and what must
//! hold for them.
//!
//! Each account has a balance, which begins at 0, and a journal, to which each of its transfers appends its number.
//!
//! - An acknowledged transfer is in both journals once, a refused one in neither, any other in both or neither.
//! - An audit sees balances that add up to 0, that match the journals, and that include all transfers which were
//!   acknowledged before it began.
//! - In the end, nothing is locked, prepared or uncommitted, and after a long run no decision is kept if all members are up.
//!
//! Only the last holds if all in-sync copies of an account were lost.

use crate::consensus::place;
use crate::sockets::Said;
use crate::world::{Setting, World};
use crate::{checks, sessions};
use shoal::internals::state::keyspace::partition::{Partition, partition_of};

const CLIENTS: usize = 3;
/// The length of a number in a journal.
const DIGITS: usize = 6;

/// A transfer on undeclared keys that loses updates unless it is isolated.
const SCRIPT: &str = "
    for i, sign in ipairs{-1, 1} do
        local balance = redis.call('GET', ARGV[i]) or 0
        redis.call('SET', ARGV[i], balance + sign * ARGV[3])
        redis.call('APPEND', '{' .. ARGV[i] .. '}:journal', ARGV[4])
    end";

/// An audit of undeclared keys. It reads enough of them to look ahead, and the journals with GET too, so that one loop has all.
const AUDIT: &str = "
    local seen = {}
    for _, name in ipairs(ARGV) do
        seen[#seen + 1] = redis.call('GET', name)
        seen[#seen + 1] = #(redis.call('GET', '{' .. name .. '}:journal') or '')
    end
    return seen";

#[derive(Clone, Copy, Debug)]
enum Order {
    Transfer { from: usize, to: usize, amount: i64 },
    Audit,
}

/// A request of a client.
#[derive(Debug)]
struct Op {
    order: Order,
    asked: u64,
    heard: Option<(u64, Said)>,
}

pub struct Transfers {
    accounts: Vec<String>,
    /// All requests, by number.
    ops: Vec<Op>,
}

impl Transfers {
    pub fn new(setting: &Setting) -> Transfers {
        // The first two share a partition, so that some transfers need no second phase.
        let account = |nth: usize| {
            let is_placed = |name: &String| {
                usize::from(partition_of(name.as_bytes())) == nth.saturating_sub(1) % setting.partitions
            };
            (0..)
                .map(|number| format!("Account{nth}:{number}"))
                .find(is_placed)
                .expect("there is such a name")
        };
        Transfers { accounts: (0..setting.accounts).map(account).collect(), ops: Vec::new() }
    }

    /// How many requests were answered.
    pub fn answered(&self) -> u64 {
        self.ops.iter().filter(|op| matches!(op.heard, Some((_, Said::Reply(_))))).count() as u64
    }
}

/// Starts the clients, if there are accounts.
pub fn begin(w: &mut World) {
    if w.setting.accounts > 0 {
        (0..CLIENTS).for_each(|_| go_on(w));
    }
}

/// Schedules the next request of a client.
fn go_on(w: &mut World) {
    let pause = if w.chance(30) { w.between_ms(0, 3) } else { w.between_ms(5, 100) };
    w.after(pause * w.slowness, |w| {
        if w.clients.is_over {
            return;
        }
        let at = w.rng.usize(..w.nodes.len());
        if !w.nodes[at].alive || w.nodes[at].is_leaving || w.nodes[at].paused_until > w.now {
            return go_on(w);
        }
        let count = w.setting.accounts;
        let from = w.rng.usize(..count);
        let transfer =
            Order::Transfer { from, to: (from + w.rng.usize(1..count)) % count, amount: w.rng.i64(1..1000) };
        let order = if w.chance(25) { Order::Audit } else { transfer };
        ask(w, at, order);
    });
}

fn journal_of(account: &str) -> String {
    format!("{{{account}}}:journal")
}

fn request(w: &mut World, order: Order, number: usize) -> Vec<String> {
    let (accounts, entry) = (&w.transfers.accounts, format!("{number:0DIGITS$}"));
    let lines: Vec<String> = match order {
        Order::Audit if number % 2 == 1 => {
            return vec![format!("EVAL {} 0 {}", sessions::as_word(AUDIT), accounts.join(" "))];
        }
        Order::Audit => accounts
            .iter()
            .flat_map(|name| [format!("GET {name}"), format!("STRLEN {}", journal_of(name))])
            .collect(),
        Order::Transfer { from, to, amount } if w.rng.bool() => {
            let script = sessions::as_word(SCRIPT);
            return vec![format!("EVAL {script} 0 {} {} {amount} {entry}", accounts[from], accounts[to])];
        }
        Order::Transfer { from, to, amount } => {
            let (from, to, any) = (&accounts[from], &accounts[to], &accounts[w.rng.usize(..accounts.len())]);
            vec![
                format!("DECRBY {from} {amount}"),
                format!("APPEND {} {entry}", journal_of(from)),
                // A partition that is only read, one that might change but does not, or a command on two nodes.
                match w.rng.u32(..3) {
                    0 => format!("GET {any}"),
                    1 => format!("DEL {{{any}}}:nothing"),
                    _ => format!("COPY {from} {{{any}}}:copy REPLACE"),
                },
                format!("INCRBY {to} {amount}"),
                format!("APPEND {} {entry}", journal_of(to)),
            ]
        }
    };
    ["MULTI".into()].into_iter().chain(lines).chain(["EXEC".into()]).collect()
}

fn ask(w: &mut World, at: usize, order: Order) {
    let number = w.transfers.ops.len();
    w.transfers.ops.push(Op { order, asked: w.now, heard: None });
    let lines = request(w, order, number);
    sessions::send(w, sessions::connect_to(w, at), lines, move |w, (_, mut replies)| {
        heard(w, number, replies.all.pop().expect("each command has an outcome"));
    });
}

fn heard(w: &mut World, number: usize, said: Said) {
    w.note(|| format!("that was {number} {:?}", w.transfers.ops[number].order));
    w.transfers.ops[number].heard = Some((w.now, said));
    go_on(w);
}

/// Waits until all transactions have ended and left nothing behind, and has every node audit the accounts.
pub fn end(w: &mut World) {
    let open =
        |w: &World| w.transfers.ops.iter().find(|op| op.heard.is_none()).map(|op| format!("{op:?} is open"));
    if w.setting.accounts == 0 {
        return;
    }
    w.run_while(|w| open(w).or_else(|| unfinished(w)));
    await_forgetting(w);
    crate::settle(w, crate::SETTLES_MS);
    let living: Vec<usize> = (0..w.nodes.len()).filter(|at| w.nodes[*at].alive).collect();
    let answered = w.transfers.answered() + living.len() as u64;
    living.into_iter().for_each(|at| ask(w, at, Order::Audit));
    w.run_while(|w| open(w));
    assert_eq!(w.transfers.answered(), answered, "not all audits are served");
}

/// In a long run, waits until no decision is kept. Those of a member that is down stay, as it may return and ask for them.
pub fn await_forgetting(w: &mut World) {
    if w.setting.is_long {
        w.run_while(|w| {
            let map = w.group.last();
            let may_stay = map.members.keys().any(|node| !map.is_up(*node));
            kept(w, |partition| partition.ledger().is_some()).filter(|_| !may_stay)
        });
    }
}

/// Describes a partition in which a distributed transaction has not ended.
pub fn unfinished(w: &World) -> Option<String> {
    kept(w, |partition| partition.is_reserved() || partition.is_dirty())
}

/// Describes a partition of a living node that `keeps` something.
fn kept(w: &World, keeps: fn(&Partition) -> bool) -> Option<String> {
    w.nodes.iter().enumerate().filter(|(_, node)| node.alive).find_map(|(at, node)| {
        let number =
            (0..w.setting.partitions as u8).find(|number| keeps(&node.state.keyspace.enter(*number)))?;
        Some(format!("partition {number} of n{at} keeps {:?}", node.state.keyspace.enter(number).ledger()))
    })
}

/// Checks the journals, and the replies that clients received.
pub fn check(w: &World) {
    let Transfers { accounts, ops } = &w.transfers;
    if accounts.iter().any(|name| w.checks.excused[usize::from(partition_of(name.as_bytes()))]) {
        return;
    }
    let journals: Vec<Vec<usize>> = accounts.iter().map(|name| journal(w, name)).collect();
    for (number, op) in ops.iter().enumerate() {
        match (op.order, &op.heard) {
            (Order::Transfer { from, to, .. }, heard) => {
                let counts =
                    [from, to].map(|own| journals[own].iter().filter(|entry| **entry == number).count());
                let is_right = match heard {
                    Some((_, Said::Reply(_))) => counts == [1, 1],
                    Some((_, Said::Nobody)) => counts == [0, 0],
                    _ => counts == [0, 0] || counts == [1, 1],
                };
                assert!(is_right, "transfer {number} is in its journals {counts:?} times: {:?}", op.order);
            }
            (Order::Audit, Some((_, Said::Reply(reply)))) => check_audit(ops, &journals, number, reply),
            (Order::Audit, _) => {}
        }
    }
}

fn check_audit(ops: &[Op], journals: &[Vec<usize>], number: usize, reply: &[u8]) {
    let reply = String::from_utf8_lossy(reply);
    let lines = reply.lines().map(|line| if line == "$-1" { "0" } else { line.trim_start_matches(':') });
    let seen: Vec<i64> = lines.filter_map(|line| line.parse().ok()).collect();
    assert_eq!(seen.len(), 2 * journals.len(), "audit {number}: {reply:?}");
    assert_eq!(seen.iter().step_by(2).sum::<i64>(), 0, "audit {number} sees a wrong sum: {seen:?}");
    for (account, (journal, seen)) in journals.iter().zip(seen.chunks(2)).enumerate() {
        let Some((before, after)) = journal.split_at_checked(seen[1] as usize / DIGITS) else {
            panic!("audit {number} sees transfers of account {account} that are lost");
        };
        let change = |entry: &usize| match ops[*entry].order {
            Order::Transfer { from, amount, .. } if from == account => -amount,
            Order::Transfer { amount, .. } => amount,
            Order::Audit => panic!("audit {entry} is in a journal"),
        };
        let balance: i64 = before.iter().map(change).sum();
        assert_eq!(seen[0], balance, "audit {number} sees a wrong balance of account {account}");
        let is_earlier = |entry: &&usize| matches!(ops[**entry].heard, Some((at, Said::Reply(_))) if at < ops[number].asked);
        assert_eq!(after.iter().find(is_earlier), None, "audit {number} misses an acknowledged transfer");
    }
}

/// The numbers in the journal of an account, on its primary.
fn journal(w: &World, account: &str) -> Vec<usize> {
    let partition = partition_of(account.as_bytes());
    let primary = w.group.last().primary(partition).expect("the cluster has settled");
    let (_, mut keys) = checks::contents(w, place(primary), partition);
    let text = keys.remove(journal_of(account).as_bytes()).unwrap_or_default();
    text.chunks(DIGITS).map(|entry| String::from_utf8_lossy(entry).parse().expect("a number")).collect()
}
