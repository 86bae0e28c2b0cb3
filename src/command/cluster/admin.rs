//! Cluster administration: CLUSTER DRAIN, MOVE, REBALANCE, FAILOVER, FORGET, RECOVER, COPIES.
//!
//! Each command requests a [`Change`] of the cluster metadata. It can be sent to any node, and the leader
//! applies it. The resulting moves take time; CLUSTER STATUS shows their progress. Only the client's
//! connection waits for the change. With DRYRUN, nothing is changed and the plan is only simulated to its
//! end.
//!
//! Partitions placed manually by MOVE and FAILOVER stay there, whatever the plan prefers, until REBALANCE
//! gives control back to the plan.

use super::naming;
use super::view::{find_one, name_of, slots_text};
use crate::cluster::absence;
use crate::cluster::metadata::{Change, Member, Metadata, NodeId, Outcome, Refusal, Standing};
use crate::cluster::plan::{Movement, forecast};
use crate::engine::client::job::{BackgroundJob, Lookup, Resolved};
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use crate::engine::run::blocking::{self, Nothing, Timeout};
use crate::engine::table::command::Cx;
use crate::state::State;
use crate::state::clients::Mail;
use crate::state::cluster::{AdminProposal, Cluster};
use crate::state::keyspace::partition::{SLOTS, SLOTS_PER_PARTITION};
use crate::state::replication::Waits;
use crate::text::address::Address;
use shoal_protocol::resp::{Args, Output, OwnedArgs};
use std::sync::Arc;

/// Maximum number of copies that can be configured.
const MAX_COPIES: i64 = 16;

/// What a command about one node comes to.
enum NodeAction {
    Propose(Change),
    DryRun(Change),
}

/// CLUSTER DRAIN node [DRYRUN | CANCEL]
pub(crate) fn drain(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    about_node(cx, args, &args[2], false, order_drain)
}

fn order_drain(_: &Cluster, map: &Metadata, node: NodeId, args: Args) -> Result<NodeAction, CmdError> {
    let (dry, cancel) = match args.get(3) {
        None => (false, false),
        Some(word) if args.len() == 4 && parse::is(word, "dryrun") => (true, false),
        Some(word) if args.len() == 4 && parse::is(word, "cancel") => (false, true),
        Some(_) => return Err(error::SYNTAX),
    };
    let mut change = Change::Drain { node, drain: !cancel };
    let member = &map.members[&node];
    if !cancel {
        // Unlike a node that stops, it is not expected back.
        change = Change::Several(vec![Change::Set(vec![absence::write_off(member)]), change]);
        must_hold_data(member)?;
        if member.standing == Standing::Down {
            return Err(CmdError::new(
                "ERR that node is down and serves nothing: CLUSTER FORGET it if it is gone for good",
            ));
        }
        if !map.members.keys().any(|other| *other != node && map.takes_partitions(*other)) {
            return Err(CmdError::new("ERR there is no other node that could take over what that one holds"));
        }
    }
    Ok(if dry { NodeAction::DryRun(change) } else { NodeAction::Propose(change) })
}

/// CLUSTER MOVE first-last node [DRYRUN]
pub(crate) fn r#move(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    about_node(cx, args, &args[3], false, order_move)
}

fn order_move(_: &Cluster, map: &Metadata, node: NodeId, args: Args) -> Result<NodeAction, CmdError> {
    let partitions = partitions(&args[2])?;
    must_hold_data(&map.members[&node])?;
    if !map.takes_partitions(node) {
        return Err(CmdError::new("ERR that node is down or being drained: it can be given nothing"));
    }
    let change = Change::Pin { partitions, node: Some(node) };
    Ok(if dry_run(args, 4)? { NodeAction::DryRun(change) } else { NodeAction::Propose(change) })
}

/// CLUSTER REBALANCE [DRYRUN]
pub(crate) fn rebalance(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let map = map(cx)?;
    let change = Change::Pin { partitions: (0..=u8::MAX).collect(), node: None };
    if dry_run(args, 2)? { tell_forecast(cx, &map, change) } else { propose(cx, args, change) }
}

/// CLUSTER FAILOVER [FORCE | TAKEOVER]: this node takes over the partitions of which it has copies. The
/// options have no effect: the partitions of a failed node are taken over automatically, before an
/// administrator could react.
pub(crate) fn failover(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let is_known = |word: &[u8]| parse::is(word, "force") || parse::is(word, "takeover");
    if args.len() > 3 || args.get(2).is_some_and(|word| !is_known(word)) {
        return Err(error::SYNTAX);
    }
    let map = map(cx)?;
    let me = cx.state.cluster.me();
    let copied = map.numbered().filter(|(_, assignment)| assignment.replicas().contains(&me));
    let partitions: Vec<u8> = copied.map(|(number, _)| number).collect();
    if partitions.is_empty() {
        return Err(CmdError::new("ERR You should send CLUSTER FAILOVER to a replica"));
    }
    propose(cx, args, Change::Pin { partitions, node: Some(me) })
}

/// CLUSTER FORGET node [FORCE]. With FORCE, data that only this node had is given up, and its partitions
/// start empty on other nodes.
pub(crate) fn forget(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    about_node(cx, args, &args[2], true, order_forget)
}

fn order_forget(cluster: &Cluster, map: &Metadata, node: NodeId, args: Args) -> Result<NodeAction, CmdError> {
    let gives_up = match args.get(3) {
        None => false,
        Some(word) if args.len() == 4 && parse::is(word, "force") => true,
        Some(_) => return Err(error::SYNTAX),
    };
    if node == cluster.me() {
        return Err(CmdError::new("ERR I tried hard but I can't forget myself..."));
    }
    if map.members[&node].standing != Standing::Down {
        return Err(CmdError::new(if cluster.doubted().contains(&node) {
            "ERR that node does not answer, but most voters have to agree that it is down: see CLUSTER STATUS"
        } else {
            IS_UP
        }));
    }
    let mut changes = Vec::new();
    let mut heirs = map.serving_nodes().cycle();
    for (partition, assignment) in map.numbered().filter(|(_, assignment)| assignment.in_sync == [node]) {
        if let Some(node) = heirs.next().filter(|_| gives_up) {
            changes.push(Change::Restart { partition, epoch: assignment.epoch, node });
        }
    }
    changes.push(Change::Leave(node));
    Ok(NodeAction::Propose(if changes.len() == 1 { Change::Leave(node) } else { Change::Several(changes) }))
}

/// Carries out the `order` for the member with this `name`, which probably `is_gone`. The connection waits if a host name has to be looked up.
fn about_node(
    cx: &mut Cx,
    args: Args,
    name: &[u8],
    is_gone: bool,
    order: fn(&Cluster, &Metadata, NodeId, Args) -> Result<NodeAction, CmdError>,
) -> Result<(), CmdError> {
    let map = map(cx)?;
    let address = match find_one(&map, name, is_gone) {
        Ok(node) => {
            return match order(&cx.state.cluster, &map, node, args)? {
                NodeAction::Propose(change) => propose(cx, args, change),
                NodeAction::DryRun(change) => tell_forecast(cx, &map, change),
            };
        }
        Err(unknown) => str::from_utf8(name).ok().and_then(Address::parse).ok_or(unknown)?,
    };
    crate::engine::admit::users::may_change_cluster(cx.state, cx.client)?;
    let answer = defer_with(cx, args, |forecast: Option<String>, out| match forecast {
        Some(text) => out.verbatim(*b"txt", text.as_bytes()),
        None => out.simple("OK"),
    })?;
    let (args, hosts) =
        (OwnedArgs::from_iter(args.iter()), naming::hosts_to_look_up(&address, cx.state, &map));
    let resume = move |state: &State, resolved: &Resolved| {
        let (cluster, map) = (&state.cluster, state.cluster.map());
        let node = naming::member(&address, state, &map, resolved, is_gone);
        match node.and_then(|node| order(cluster, &map, node, args.as_args())) {
            Ok(NodeAction::Propose(change)) => submit(cluster, change, |done| answer(done.map(|()| None))),
            Ok(NodeAction::DryRun(change)) => answer(describe_forecast(&map, change).map(Some)),
            Err(error) => answer(Err(error)),
        }
    };
    cx.client.request.errand = Some(BackgroundJob::Lookup(Lookup { hosts, resume: Box::new(resume) }));
    Ok(())
}

/// CLUSTER RECOVER FORCE. It needs no leader: see `membership/recovering.rs`.
pub(super) fn recover(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() > 3 || args.get(2).is_some_and(|word| !parse::is(word, "force")) {
        return Err(error::SYNTAX);
    }
    if !cx.state.cluster.is_on() {
        return Err(IS_ALONE);
    }
    super::must_be_member(cx.state)?;
    if args.len() == 2 {
        return Err(CmdError::new(
            "ERR this gives up all nodes that cannot be reached, and what only they have. Make sure that they are gone \
             for good, then send CLUSTER RECOVER FORCE",
        ));
    }
    let answer = defer(cx, args)?;
    cx.state.cluster.recoveries.send(Box::new(move |recovered| {
        let refuse = |why: String| CmdError::quoting(&[b"ERR cannot recover: ", why.as_bytes()]);
        answer(recovered.map(|summary| format!("OK, {summary}")).map_err(refuse));
    }));
    Ok(())
}

const IS_ALONE: CmdError = CmdError::new("ERR this node is alone: nodes join it by --join");
const IS_UP: &str = "ERR that node is up: empty it by CLUSTER DRAIN and stop it first";

/// CLUSTER RESET [HARD | SOFT]
///
/// Always fails: a node that left on its own would still be counted as a voter by the others.
pub(crate) fn reset(_: &mut Cx, _: Args) -> Result<(), CmdError> {
    Err(CmdError::new(
        "ERR CLUSTER RESET is not supported: empty the node by CLUSTER DRAIN, stop it, and CLUSTER FORGET it elsewhere",
    ))
}

/// CLUSTER COPIES count
pub(crate) fn copies(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let serving_nodes = map(cx)?.serving_nodes().count();
    let copies = parse::int(&args[2])?;
    match usize::try_from(copies) {
        // While a cluster is being set up, the number may be configured before all nodes have joined.
        Ok(count @ 1..) if copies <= MAX_COPIES && count > serving_nodes => {
            let reply =
                format!("OK, but only {serving_nodes} nodes can hold copies until more join or come back");
            propose_saying(cx, args, Change::Copies(count), reply)
        }
        Ok(count @ 1..) if copies <= MAX_COPIES => propose(cx, args, Change::Copies(count)),
        _ => Err(CmdError::with(format!(
            "ERR a partition has between 1 and {MAX_COPIES} copies, the one that serves included"
        ))),
    }
}

pub(super) fn map(cx: &Cx) -> Result<Arc<Metadata>, CmdError> {
    if !cx.state.cluster.is_on() {
        return Err(IS_ALONE);
    }
    let map = cx.state.cluster.map();
    if map.is_founded() {
        return Ok(map);
    }
    Err(CmdError::new("ERR this node has not been let into its cluster yet"))
}

fn must_hold_data(member: &Member) -> Result<(), CmdError> {
    let refuse = CmdError::new("ERR that node only votes and holds no data");
    if member.witness { Err(refuse) } else { Ok(()) }
}

/// Whether the argument at `at` is DRYRUN; it must be the last one.
fn dry_run(args: Args, at: usize) -> Result<bool, CmdError> {
    match args.get(at) {
        None => Ok(false),
        Some(word) if args.len() == at + 1 && parse::is(word, "dryrun") => Ok(true),
        Some(_) => Err(error::SYNTAX),
    }
}

/// The partitions of the slots `first-last`, which must cover whole partitions.
fn partitions(range: &[u8]) -> Result<Vec<u8>, CmdError> {
    let text = String::from_utf8_lossy(range);
    let slot = |text: &str| text.parse::<u16>().ok().filter(|slot| *slot < SLOTS);
    let ends = text.split_once('-').and_then(|(first, last)| Some((slot(first)?, slot(last)?)));
    let Some((first, last)) = ends.filter(|(first, last)| first <= last) else {
        return Err(CmdError::new(
            "ERR Invalid or out of range slot: slots are given as first-last, from 0-63 to 0-16383",
        ));
    };
    let of = |slot: u16| (slot / SLOTS_PER_PARTITION) as u8;
    let all: Vec<u8> = (of(first)..=of(last)).collect();
    if first % SLOTS_PER_PARTITION != 0 || (last + 1) % SLOTS_PER_PARTITION != 0 {
        let whole = slots_text(all);
        return Err(CmdError::with(format!(
            "ERR slots move in whole partitions of {SLOTS_PER_PARTITION}: did you mean {whole}?"
        )));
    }
    Ok(all)
}

/// Requests a change and makes the connection wait for the result.
fn propose(cx: &mut Cx, args: Args, change: Change) -> Result<(), CmdError> {
    propose_saying(cx, args, change, "OK".into())
}

/// [`propose`] with a `reply` for the client once the change is applied.
fn propose_saying(cx: &mut Cx, args: Args, change: Change, reply: String) -> Result<(), CmdError> {
    crate::engine::admit::users::may_change_cluster(cx.state, cx.client)?;
    let answer = defer(cx, args)?;
    submit(&cx.state.cluster, change, |done| answer(done.map(|()| reply)));
    Ok(())
}

/// Sends a change to the leader, and calls `answer` with the result.
fn submit(cluster: &Cluster, change: Change, answer: impl FnOnce(Result<(), CmdError>) + Send + 'static) {
    let done = move |outcome: Result<Outcome, String>| {
        answer(match outcome {
            Ok(Outcome::Changed | Outcome::Unchanged | Outcome::Set(_)) => Ok(()),
            Ok(Outcome::Refused(why)) => Err(refusal(why)),
            Err(why) => Err(CmdError::with(format!(
                "ERR no leader has made the change so far ({why}): look at CLUSTER STATUS and ask again"
            ))),
        });
    };
    cluster.admin_proposals.send(AdminProposal { change, done: Box::new(done) });
}

/// Makes the connection wait; returns the function with which another thread answers it.
pub(super) fn defer(
    cx: &mut Cx,
    args: Args,
) -> Result<impl FnOnce(Result<String, CmdError>) + Send + use<>, CmdError> {
    defer_with(cx, args, |text: String, out| out.simple(text))
}

/// [`defer`] for a result that `write` turns into the reply.
pub(super) fn defer_with<T, W: FnOnce(T, &mut Output) + Send>(
    cx: &mut Cx,
    args: Args,
    write: W,
) -> Result<impl FnOnce(Result<T, CmdError>) + Send + use<T, W>, CmdError> {
    blocking::wait(cx, args, std::iter::empty(), Timeout::NEVER, Nothing::Null);
    let Some(waiter) = cx.client.request.blocked.as_ref().map(|blocked| Arc::clone(&blocked.waiter)) else {
        return Err(CmdError::new("ERR the cluster cannot be changed from here"));
    };
    Ok(move |reply: Result<T, CmdError>| {
        if !waiter.begin() {
            return;
        }
        let mut out = Output::new(waiter.proto);
        match reply {
            Ok(result) => write(result, &mut out),
            Err(error) => out.error(error.text()),
        }
        waiter.served();
        waiter.client.send(Mail::Unblocked { reply: out.take_bytes(), waits: Waits::default() });
    })
}

fn refusal(why: Refusal) -> CmdError {
    CmdError::new(match why {
        Refusal::Unknown => "ERR Unknown node",
        Refusal::WrongRole => "ERR that node only votes and holds no data",
        Refusal::Up => IS_UP,
        Refusal::LastCopy => {
            "ERR that node has the only copy of some partitions: start it again. If its keys are lost for good, \
             CLUSTER FORGET node FORCE has them begin anew, empty or from older copies"
        }
        Refusal::Founded | Refusal::OldIncarnation | Refusal::OldEpoch => {
            "ERR the cluster has changed meanwhile: ask again"
        }
    })
}

/// Replies with the predicted effect of a change.
fn tell_forecast(cx: &mut Cx, map: &Metadata, change: Change) -> Result<(), CmdError> {
    cx.out.verbatim(*b"txt", describe_forecast(map, change)?.as_bytes());
    Ok(())
}

fn describe_forecast(map: &Metadata, change: Change) -> Result<String, CmdError> {
    Ok(difference(map, &forecast(map, change).map_err(refusal)?))
}

/// Describes the steps from one map to another in human-readable form.
fn difference(now: &Metadata, then: &Metadata) -> String {
    let address = |node: &NodeId| now.members.get(node).map_or_else(|| name_of(*node), Member::address);
    let mut steps: Vec<(String, Vec<u8>)> = Vec::new();
    for ((number, now), then) in now.numbered().zip(&then.partitions) {
        let fresh: Vec<String> =
            then.in_sync.iter().filter(|node| !now.in_sync.contains(node)).map(address).collect();
        let mut step = Vec::new();
        if !fresh.is_empty() {
            step.push(format!("copied to {}", fresh.join(" and ")));
        }
        if let (Some(from), Some(to)) = (now.primary(), then.primary())
            && from != to
        {
            step.push(format!("handed over by {} to {}", address(&from), address(&to)));
        }
        let step = step.join(", then ");
        match steps.iter_mut().find(|(known, _)| *known == step) {
            _ if step.is_empty() => {}
            Some((_, numbers)) => numbers.push(number),
            None => steps.push((step, vec![number])),
        }
    }
    let Movement { copies, hand_overs, .. } = Movement::between(now, then);
    let mut text = format!(
        "dry run, nothing is changed: {copies} copies would be made and {hand_overs} partitions handed over\n\n"
    );
    text += "node                   serves now  then   holds now  then\n";
    let count = |map: &Metadata, counts: &dyn Fn(&[NodeId]) -> bool| {
        map.partitions.iter().filter(|assignment| counts(&assignment.in_sync)).count()
    };
    for node in now.members.values().filter(|member| !member.witness).map(|member| member.id) {
        let serves = |holders: &[NodeId]| holders.first() == Some(&node);
        let holds = |holders: &[NodeId]| holders.contains(&node);
        text += &format!(
            "{:<21}  {:>10}  {:>4}  {:>10}  {:>4}\n",
            address(&node),
            count(now, &serves),
            count(then, &serves),
            count(now, &holds),
            count(then, &holds)
        );
    }
    if !steps.is_empty() {
        text.push('\n');
    }
    steps.into_iter().for_each(|(step, numbers)| text += &format!("slots {}: {step}\n", slots_text(numbers)));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_of_whole_partitions() {
        assert_eq!(partitions(b"0-63").expect("one"), [0]);
        assert_eq!(partitions(b"64-255").expect("three"), [1, 2, 3]);
        assert_eq!(partitions(b"0-16383").expect("all").len(), 256);
        for wrong in ["", "5", "0-16384", "127-64", "0-", "-5", "a-b", "0-63-127", "0-100", "1-63"] {
            assert!(partitions(wrong.as_bytes()).is_err(), "{wrong}");
        }
        let told = partitions(b"10-100").expect_err("halves");
        assert!(String::from_utf8_lossy(told.text()).ends_with("did you mean 0-127?"));
    }
}
