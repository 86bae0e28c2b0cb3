//! Runs a script or command at the node of its contended partition, the *decider*, as in Chiller (Zamanian and others,
//! 2020).
//!
//! The other partitions have voted, which keeps their keys locked, and the coordinator has sent copies of these. So the
//! request runs without a round trip, and one entry of the decider commits it. That entry also holds what the others
//! have to change.

use super::attempt::{Abort, Attempt, Origin, Phase, Reply, Request, Way};
use super::foresight::Foresight;
use super::messages::{Announcing, Messages};
use super::participant::finish::await_turn;
use super::participant::{Response, enter, serves};
use super::{Net, script, user_named};
use crate::command::script::{digest, learn};
use crate::config::optional::HAS_LUA;
use crate::engine::client::{Client, Waiting};
use crate::engine::place::distributed::runs_script;
use crate::engine::record::report::{Detail, Report};
use crate::engine::table::{self, command::flag};
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Answer, Call, Delegation, Expect, Mode, Record, Stage, Status, Use, encode};
use crate::state::unix_ms;
use serde::{Deserialize, Serialize};
use shoal_protocol::resp::Proto;
use std::rc::Rc;
use std::sync::Arc;

/// The age of a transaction at its decider. Like any that has voted, it counts as the youngest.
pub(super) const AGE: u64 = u64::MAX;

/// The results of a delegated request.
#[derive(Serialize, Deserialize)]
pub(super) struct Delegated {
    pub(crate) reply: Reply,
    /// If the reply is an error: whether `report` already counts it.
    pub(crate) is_error_counted: bool,
    /// See [`Messages::keys`].
    pub(crate) keys: Option<Vec<u64>>,
    /// The encoded statistics of the commands, which the coordinator counts.
    #[serde(with = "serde_bytes")]
    pub(crate) report: Vec<u8>,
}

/// Answers [`Ask::Delegate`](crate::state::transaction::Ask::Delegate). After [`Answer::Refused`], the request has to
/// run at its coordinator.
pub(super) async fn run(net: &Net, delegation: Delegation) -> Answer {
    let state = &*net.worker().state;
    let Delegation { id, decider, place, caller, .. } = delegation;
    let only_decider = PartitionSet::from_iter([decider]);
    {
        let mut held = loop {
            match await_turn(net, id, only_decider, Some(place)).await {
                Some(held) => break held,
                // The wait has no limit, unless an earlier transaction may be waiting for a node.
                None if state.cluster.local_map().is_all_served() => {}
                None => return Answer::Elsewhere,
            }
        };
        let claim = held.first_mut().and_then(|(_, partition)| partition.ledger_mut().claim_mut(id));
        let Some(claim) = claim.filter(|claim| matches!(claim.stage, Stage::Open)) else {
            return Answer::Elsewhere;
        };
        claim.enter(Stage::Running);
    }
    let user =
        delegation.user.as_ref().map_or_else(|| Arc::clone(state.acl.peer()), |name| user_named(state, name));
    let origin = Origin {
        net: Rc::clone(net),
        age: AGE,
        caller,
        user,
        tracker: None,
        caches: false,
        memory: Default::default(),
        changes: Default::default(),
    };
    let mut attempt = Attempt::empty(Rc::new(origin), id, Way::Delegated);
    attempt.messages = Messages::new(state);
    attempt.time.set(place.unix_ms(unix_ms()));
    let member = attempt.nodes.entry(state.cluster.me()).or_default();
    member.partitions = only_decider;
    member.held = only_decider;
    let client = caller.client;
    let is_held = delegation.is_held;
    let record = match execute(&mut attempt, delegation).await {
        Ok(record) => record,
        Err(Abort::Unserved) => return Answer::Elsewhere,
        Err(_) => return Answer::Refused,
    };
    let mut held = enter(net, only_decider).await;
    let mut response = Response::new(net);
    if !serves(state, &held) || !held[0].1.is_open_to(id) {
        return Answer::Elsewhere;
    }
    attempt.phase = Phase::Closed;
    held[0].1.resume(decider, id);
    // The other partitions keep their locks until this notice has arrived, so it can stand for their keys.
    let locks = attempt.locks.iter().map(|lock| (lock.key, lock.mode));
    let announcing = Announcing::new(attempt.messages.announce(state, client, is_held), locks)
        .before(state, &record.changes);
    response.end_turn(id, (decider, &mut held[0].1), attempt.locks.partitions(), &record, Some(announcing));
    drop((held, attempt));
    response
        .confirm_turn(id, only_decider, Answer::Statuses(vec![(decider, Status::Committed(record))]))
        .await
}

/// Runs the request, and returns the record of its commit.
async fn execute(attempt: &mut Attempt, delegation: Delegation) -> Result<Record, Abort> {
    let Delegation { place, locks, copies, call, has_waited, source, regions, reports_commands, .. } =
        delegation;
    if regions != attempt.sharding.version {
        return Err(Abort::Unserved);
    }
    attempt.load_mirror(&copies, locks.clone())?;
    attempt.locks = locks;
    if let Some((digest, source)) = digest(call.args.as_args()).zip(source)
        && HAS_LUA
        && !attempt.state().scripts.knows(digest)
    {
        learn(attempt.state(), &source);
    }
    let mut report = Report::default();
    report.begin(if reports_commands { Detail::Commands } else { Detail::Figures });
    let waiting = has_waited.map_or(Waiting::Denied, |waited| Waiting::Noted { waited });
    let mut ran = run_call(attempt, call, waiting, report).await?;
    if attempt.would_wait.is_some()
        || !attempt.state().fits_for_a_crowd(attempt.id.node, ran.reply.bytes.len())
    {
        return Err(Abort::Unplanned);
    }
    let changes = attempt.take_mirrored(PartitionSet::ALL)?;
    attempt.flush(|_| true).await?;
    for (partition, change) in &changes {
        let mut writes = change.keys.iter().map(|(db, key)| Use::of(*partition, *db, key, Mode::Write));
        if !writes.all(|write| attempt.locks.allow(write)) {
            return Err(Abort::Unplanned);
        }
    }
    attempt.messages.publish(&attempt.origin.net.worker().state, ran.messages)?;
    let mut report = Vec::new();
    ran.report.add_figures(0, [attempt.hits, attempt.misses]);
    ran.report.write(|bytes| report.extend_from_slice(bytes));
    let results = Delegated {
        reply: ran.reply,
        is_error_counted: ran.is_error_counted,
        keys: attempt.messages.keys.take(),
        report,
    };
    let results = encode(&results);
    Ok(Record { place: Some(place), results, changes, is_decided_elsewhere: false })
}

async fn run_call(
    attempt: &mut Attempt,
    call: Call,
    waiting: Waiting,
    report: Report,
) -> Result<script::Ran, Abort> {
    let row = table::find(call.args.as_args()).map_err(|_| Abort::Unplanned)?;
    let proto = if call.resp3 { Proto::Resp3 } else { Proto::Resp2 };
    if !runs_script(row.command) {
        let args = call.args.as_args();
        let needs_memory = row.command.flags.has(flag::DENYOOM);
        let request = Request {
            row,
            args,
            db: call.db,
            proto,
            expect: Expect::Reply,
            in_script: false,
            needs_memory,
            waiting,
        };
        let pending = attempt.submit(request).await?;
        let reply = attempt.wait_for(pending).await?;
        return Ok(script::Ran { reply, is_error_counted: false, messages: Vec::new(), report });
    }
    if !HAS_LUA {
        return Err(Abort::Unplanned);
    }
    let mut client = Box::new(Client::for_peer(attempt.state()));
    client.user = Arc::clone(&attempt.origin.user);
    client.db = call.db;
    client.report = report;
    // All keys are on this node or in the mirror, so guessing replies would save nothing.
    let mut foresight = Foresight::default();
    foresight.stop();
    script::run(attempt, client, (row, call.args), proto, &mut foresight).await
}
