//! The end of CLUSTER STATUS: one line that says whether all is well, and one for each thing to do. `shoal status` prints these first.

use super::health::Health;
use crate::cluster::metadata::Assignment;
use crate::state::State;
use crate::state::readiness::NotReady;

/// What precedes the verdict, and each step.
pub(crate) const VERDICT: &str = "\nverdict: ";
pub(crate) const STEP: &str = "to do: ";
/// The first word of a verdict, from the best to the worst.
pub(crate) const HEALTHY: &str = "healthy";
const WARNING: &str = "warning";
const DEGRADED: &str = "degraded";
pub(crate) const UNAVAILABLE: &str = "unavailable";

/// The beginnings of those lines of a status that need an administrator, although all keys may be served.
#[derive(Default)]
pub(super) struct Warnings(Vec<String>);

impl Warnings {
    /// Appends such a `line` to the `text`.
    pub(super) fn write(&mut self, text: &mut String, line: &str) {
        self.0.push(line.split_once(": ").map_or(line, |(start, _)| start).into());
        *text += line;
        text.push('\n');
    }
}

/// What is wrong, with the worst first.
#[derive(Default)]
struct Findings {
    grade: Option<&'static str>,
    facts: Vec<String>,
    steps: Vec<String>,
}

impl Findings {
    fn add(&mut self, grade: &'static str, fact: String, step: impl Into<String>) {
        self.grade.get_or_insert(grade);
        self.facts.push(fact);
        self.steps.extend(Some(step.into()).filter(|step| !step.is_empty()));
    }
}

/// Appends the verdict to the `text` of a status. A node that is alone has no `health`.
pub(super) fn append(
    state: &State,
    health: Option<&Health>,
    Warnings(warnings): Warnings,
    text: &mut String,
) {
    let mut found = Findings::default();
    if let Err(why) = state.readiness() {
        let this = if state.cluster.is_gateway() { "gateway" } else { "node" };
        found.add(UNAVAILABLE, format!("this {this} does not serve ({why})"), remedy(why));
    }
    if let Some(health) = health.filter(|health| health.map.is_founded()) {
        look_at_cluster(state, health, &mut found);
    }
    if let Some(first) = warnings.first() {
        let fact = if warnings.len() == 1 {
            "a line needs".into()
        } else {
            format!("{} lines need", warnings.len())
        };
        found.add(WARNING, fact + " attention", format!("read the details, from the line `{first}` on"));
    }
    *text += VERDICT;
    *text += &match found.grade {
        Some(grade) => format!("{grade}: {}\n", found.facts.join("; ")),
        None => format!("{HEALTHY}: {}\n", summary(state, health)),
    };
    found.steps.iter().for_each(|step| *text += &format!("{STEP}{step}\n"));
}

fn remedy(why: NotReady) -> &'static str {
    match why {
        NotReady::Joining => {
            "start the nodes that `join` names, and give all the same cluster-secret. If they have a cluster-port of their own, join them as host:port@cluster-port"
        }
        NotReady::NoLease => "start the nodes that have ended, or repair the network to them",
        NotReady::Busy => "wait for the script, or end it by SCRIPT KILL",
        NotReady::Paused => "wait for the end of the pause, or send CLIENT UNPAUSE",
        NotReady::Stopping | NotReady::Loading | NotReady::Applying => "wait, or ask another node",
    }
}

fn look_at_cluster(state: &State, health: &Health, found: &mut Findings) {
    let (map, doubted) = (&*health.map, state.cluster.doubted());
    let gone =
        Vec::from_iter(map.members.values().filter(|it| !map.is_up(it.id) || doubted.contains(&it.id)));
    if let count @ 1.. = health.unserved() {
        let step = if gone.is_empty() && !health.is_stalled {
            "wait: their nodes are about to serve them"
        } else {
            ""
        };
        found.add(
            UNAVAILABLE,
            format!("{count} of {} partitions are not served", map.partitions.len()),
            step,
        );
    }
    for member in &gone {
        let (address, id) = (member.address(), member.id);
        if map.is_up(id) {
            found.add(
                DEGRADED,
                format!("{address} does not answer"),
                format!("check {address} and the network to it"),
            );
        } else {
            let is_needed = |(number, assignment): (u8, &Assignment)| {
                health.waiting.contains(number) || map.is_unserved(number) && assignment.involves(id)
            };
            let step = if map.numbered().any(is_needed) {
                format!(
                    "start {address} again with its dir, as keys wait for it; only if its data is lost for good, give up what \
                     no other node has: CLUSTER FORGET {id:016x} FORCE"
                )
            } else {
                format!(
                    "start {address} again; if it is gone for good, start a new node, then CLUSTER FORGET {id:016x}"
                )
            };
            found.add(DEGRADED, format!("{address} is down"), step);
        }
    }
    if let count @ 1.. = health.degraded() {
        let step = match map.members.keys().filter(|node| map.takes_partitions(**node)).count() {
            _ if !gone.is_empty() => "",
            holders if holders < map.copies => "add a node, or lower `copies`",
            _ => "wait while the copies are made; if their number does not fall, read the details",
        };
        found.add(DEGRADED, format!("{count} partitions lack a copy"), step);
    }
}

fn summary(state: &State, health: Option<&Health>) -> String {
    let Some(Health { map, .. }) = health else {
        return "this node is alone, and serves all keys without a replica".into();
    };
    let counted =
        |count: usize, one: &str, many: &str| format!("{count} {}", if count == 1 { one } else { many });
    let serves = |node| map.partitions.iter().any(|assignment| assignment.involves(node));
    let drained = map.members.keys().filter(|node| map.is_draining(**node)).count();
    let mut text = format!(
        "all keys are served by {}, with {} of each",
        counted(map.serving_nodes().filter(|node| serves(*node)).count(), "node", "nodes"),
        counted(map.copies, "copy", "copies")
    );
    for (count, one, many) in [
        (drained, "node is being drained, or has been", "nodes are being drained, or have been"),
        (state.cluster.gateway_count(), "gateway is connected", "gateways are connected"),
        (
            map.moving(),
            "partition is on its way to another node",
            "partitions are on their way to other nodes",
        ),
    ] {
        if count > 0 {
            text += &format!("; {}", counted(count, one, many));
        }
    }
    text
}
