//! Records what concurrent clients of three nodes see while one node after the other is killed, stopped or paused, and
//! has `checker.rs` judge it.
//!
//! Clients append unique values to lists and read them: by plain requests, transactions, scripts and WATCH, alone or in
//! pipelines. Some of these also push to queues, on which other requests block.

use std::collections::BTreeSet;

use fastrand::Rng;
use shoal_testkit::Value;
use shoal_testkit::resp::{Client, encode};

use super::campaign::{self, Faults};
use super::checker::{self, Element, End, Key, Operation, Outcome, Step};
use super::connection::{Cause, Connection};
use super::driver::{Role, Run, Stage, Workload, rest};
use super::nodes::{Fault, Links, NODES, Setup, bridge};
use crate::commands::keyspace::info;
use crate::harness::asking::ask;
use crate::harness::cluster::Cluster;
use crate::harness::text;

const CLIENTS: usize = 12;
/// How many lists are in use at a time, and after how many elements the oldest gives way: reads stay short.
const LISTS: usize = 5;
const ELEMENTS_PER_LIST: usize = 30;
/// The same for hot lists, which must stay in use after the nodes have found them contended.
const HOT_LISTS: usize = 3;
const ELEMENTS_PER_HOT_LIST: usize = 120;
/// The lists from this one on are used by one client each.
const FIRST_OWN_LIST: Key = 1_000_000;
const QUEUES: usize = 2;
/// The list to which BLMOVE moves elements.
const KEPT: &str = "kept";
/// Runs the steps in ARGV, each a key and an element, or `-` to read.
const SCRIPT: &str = "local replies = {}
    for at = 1, #ARGV, 2 do
        local key, element = ARGV[at], ARGV[at + 1]
        table.insert(replies, element == '-' and redis.call('LRANGE', key, 0, -1) or redis.call('RPUSH', key, element))
    end
    return replies";

/// What the clients send.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mix {
    /// Mostly plain requests.
    Even,
    /// Mostly transactions and scripts, on fewer lists.
    Hot,
    /// Pipelines that are long enough to be combined, mostly on lists of their own client.
    Long,
    /// Mostly reads, with a copy on each node.
    Reading,
    /// The same after READONLY, while writes wait for no replica. There are no faults.
    Stale,
}

impl Mix {
    /// The field of INFO that shows that requests have gone the way that is to be tested.
    fn way(self) -> &'static str {
        match self {
            Mix::Even | Mix::Stale => "total_commands_processed",
            Mix::Reading => "shoal_local_reads",
            Mix::Hot => "shoal_transactions_ordered",
            Mix::Long => "shoal_requests_combined",
        }
    }
}

/// Where the keys lie.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Placement {
    Unsharded,
    Sharded,
    /// Regions gather them and dissolve all the time.
    Changing,
}

fn run(placement: Placement, mix: Mix, links: Links) {
    run_in(placement, mix, Setup { links, ..Setup::DEFAULT });
}

fn run_in(placement: Placement, mix: Mix, setup: Setup) {
    let sharded = if placement == Placement::Unsharded { "no" } else { "yes" };
    let mut directives = vec!["--region-auto", "no", "--sharded", sharded];
    match mix {
        Mix::Reading => directives.extend(["--copies", "3"]),
        Mix::Stale => directives.extend(["--copies", "3", "--ack", "primary"]),
        Mix::Even | Mix::Hot | Mix::Long => {}
    }
    let seconds = campaign::seconds();
    let faults = match mix {
        Mix::Stale => Faults::Drawn { due: &[], more: &[], seconds },
        _ if matches!(setup.links, Links::Bridged(_)) => {
            Faults::Drawn { due: Fault::OF_SURROUNDINGS, more: Fault::OF_SURROUNDINGS, seconds }
        }
        _ => Faults::Drawn { due: &[Fault::Kill, Fault::Stop, Fault::Pause], more: Fault::COMMON, seconds },
    };
    let setup = Setup { directives: &directives, variant: placement as u64, ..setup };
    campaign::run(Lists { placement, mix }, setup, faults);
}

#[derive(Clone)]
struct Lists {
    placement: Placement,
    mix: Mix,
}

#[derive(Default, Debug)]
struct History {
    operations: Vec<Operation>,
    end: End,
    /// How many more regions must be made or dissolved.
    region_changes_due: usize,
    /// Whether a node has counted requests of [`Mix::way`].
    has_taken_way: bool,
}

impl History {
    fn count(&self, outcome: Outcome) -> usize {
        self.operations.iter().filter(|operation| operation.outcome == outcome).count()
    }
}

impl Workload for Lists {
    type History = History;

    fn start(run: &Run<Self>) {
        for number in 0..CLIENTS {
            run.spawn(Role::Worker, move |stage, rng| {
                let node = rng.usize(..NODES);
                let connection = stage.connect(node)?.accepting(|_| true);
                Session { number, stage, mix: stage.workload.mix, rng, node, connection }.run()
            });
        }
        if run.stage.workload.placement == Placement::Changing {
            change_regions(run);
        }
    }

    fn progress(history: &History) -> Vec<(Option<usize>, usize)> {
        vec![(None, history.count(Outcome::Done))]
    }

    /// A restart resets the counters of its node.
    fn before_fault(stage: &Stage<Self>, cluster: &Cluster) {
        if cluster.nodes.iter().any(|node| info(&mut node.connect(), stage.workload.mix.way()) > 0) {
            stage.history().has_taken_way = true;
        }
    }

    /// On a busy machine, regions change too slowly for a short run.
    fn needs_more(history: &History) -> bool {
        history.region_changes_due > 0
    }

    fn check(run: &Run<Self>, cluster: &Cluster) {
        let stage = &run.stage;
        // Even the node that has the fault refuses nothing, and closes no connection while it runs.
        stage.timeline.forbid(|broken| broken.cause.is_refusal());
        stage.timeline.forbid(|broken| matches!(broken.cause, Cause::Closed(_)) && !broken.has_lost_its_node);
        Self::before_fault(stage, cluster);
        let mut history = stage.history();
        let mut client = stage.observer();
        let mut read =
            |key: &str| elements(&ask(&mut client, &format!("LRANGE {key} 0 -1"))).expect("a list");
        let used: BTreeSet<Key> =
            history.operations.iter().flat_map(|operation| &operation.steps).filter_map(Step::list).collect();
        history.end = End {
            lists: used.into_iter().map(|key| (key, read(&list(key)))).collect(),
            queued: (0..QUEUES).flat_map(|key| read(&queue(key))).collect(),
            kept: read(KEPT),
        };
        for anomaly in checker::check(&history.operations, &history.end) {
            stage.report(anomaly.kind, anomaly.lines.join("\n"));
        }
        let is_mostly_known = history.count(Outcome::Done) > history.count(Outcome::Unknown);
        assert!(is_mostly_known && !history.end.kept.is_empty(), "too little was done to tell");
        assert_eq!(history.region_changes_due, 0, "too few regions were made or dissolved");
        assert!(history.has_taken_way, "{} stayed 0", stage.workload.mix.way());
    }
}

/// Starts a client that makes and dissolves regions.
fn change_regions(run: &Run<Lists>) {
    run.stage.history().region_changes_due = 3;
    let mut regions = ["list:", "list:1", "queue:", ""].map(|prefix| (prefix, false));
    run.spawn(Role::Worker, move |stage, rng| {
        rest(rng, 200);
        let (prefix, exists) = &mut regions[rng.usize(..4)];
        let order = ["CLUSTER", "REGION", if *exists { "DEL" } else { "ADD" }, "0", prefix];
        // An order to a node that is down is given again.
        let reply = Client::connect(stage.addr(rng.usize(..NODES))).ok()?.call(&order).ok()?;
        *exists = !*exists;
        if !reply.is_error() {
            let due = &mut stage.history().region_changes_due;
            *due = due.saturating_sub(1);
        }
        Some(())
    });
}

fn list(key: Key) -> String {
    format!("list:{key}")
}

fn queue(key: Key) -> String {
    format!("queue:{key}")
}

pub fn elements(reply: &Value) -> Option<Vec<Element>> {
    let Value::Array(items) = reply else { return None };
    items.iter().map(|item| text(item).parse().ok()).collect()
}

/// The commands for some steps, of which the last one's reply tells their results.
struct Request {
    form: Form,
    steps: Vec<Step>,
    commands: Vec<Vec<String>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Form {
    Plain,
    Multi,
    /// A transaction after WATCH. Its first step is the earlier read of the watched list, which must still hold.
    Watched,
    Script,
}

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(String::from).collect()
}

/// The key of a step that is no pop, and the element that it writes.
fn operands(step: &Step) -> (String, Option<Element>) {
    match step {
        Step::Append { list: key, element, .. } => (list(*key), Some(*element)),
        Step::Read { list: key, .. } => (list(*key), None),
        Step::Push { queue: key, element } => (queue(*key), Some(*element)),
        Step::Pop { .. } => unreachable!("pops are requests of their own"),
    }
}

fn command(step: &Step) -> Vec<String> {
    words(&match operands(step) {
        (key, Some(element)) => format!("RPUSH {key} {element}"),
        (key, None) => format!("LRANGE {key} 0 -1"),
    })
}

impl Request {
    fn plain(step: Step) -> Request {
        Request { form: Form::Plain, commands: vec![command(&step)], steps: vec![step] }
    }

    fn multi(steps: Vec<Step>) -> Request {
        let commands = [words("MULTI")].into_iter().chain(steps.iter().map(command)).chain([words("EXEC")]);
        Request { form: Form::Multi, commands: commands.collect(), steps }
    }

    /// A script that declares the keys of its first `declared` steps, for this `place` in a pipeline.
    fn script(steps: Vec<Step>, declared: usize, place: usize) -> Request {
        // A node remembers which scripts have used undeclared keys, and runs them in another way. Until one has, its calls
        // go to their nodes at once, in no order for undeclared keys. So a pipeline must not have such a script twice.
        let source =
            if declared < steps.len() { format!("{SCRIPT} -- strays {place}") } else { SCRIPT.into() };
        let only_reads = steps.iter().all(|step| matches!(step, Step::Read { .. }));
        let mut command =
            vec![if only_reads { "EVAL_RO" } else { "EVAL" }.into(), source, declared.to_string()];
        command.extend(steps[..declared].iter().map(|step| operands(step).0));
        for (key, element) in steps.iter().map(operands) {
            command.extend([key, element.map_or("-".into(), |element| element.to_string())]);
        }
        Request { form: Form::Script, steps, commands: vec![command] }
    }

    /// Enters the results into the steps; `None` if the reply has another shape than they call for.
    fn note(&mut self, reply: &Value) -> Option<Outcome> {
        let (steps, replies) = match (self.form, reply) {
            (_, Value::Error(_)) => {
                return Cause::Error(reply.to_string()).may_follow_a_stall().then_some(Outcome::Unknown);
            }
            (Form::Watched, Value::NullArray) => return Some(Outcome::Refused),
            (Form::Watched, _) => (&mut self.steps[1..], reply.items()),
            (Form::Multi | Form::Script, _) => (&mut self.steps[..], reply.items()),
            (Form::Plain, _) => (&mut self.steps[..], std::slice::from_ref(reply)),
        };
        for (step, reply) in steps.iter_mut().zip(replies) {
            match step {
                Step::Append { len, .. } => *len = Some(usize::try_from(reply.int()?).ok()?),
                Step::Read { seen, .. } => *seen = Some(elements(reply)?),
                Step::Push { .. } => _ = reply.int()?,
                Step::Pop { .. } if matches!(reply, Value::NullArray | Value::NullBulk) => {}
                Step::Pop { got, .. } => {
                    *got = Some(text(reply.items().last().unwrap_or(reply)).parse().ok()?)
                }
            }
        }
        (steps.len() == replies.len()).then_some(Outcome::Done)
    }
}

/// A client's stay with one node.
struct Session<'s> {
    number: usize,
    stage: &'s Stage<Lists>,
    mix: Mix,
    rng: &'s mut Rng,
    node: usize,
    connection: Connection<'s>,
}

impl Session<'_> {
    fn run(mut self) -> Option<()> {
        if self.mix == Mix::Stale {
            self.connection.round_trip("READONLY")?;
        }
        while self.stage.runs(Role::Worker) && self.rng.u8(..100) > 0 {
            let requests = match self.rng.u8(..10) {
                // A pipeline is a transaction, which waits for the replicas.
                _ if self.mix == Mix::Stale => vec![self.request(0)],
                0..3 => vec![self.request(0)],
                3..6 if self.mix == Mix::Long => self.long_pipeline(),
                3..6 => (0..self.rng.usize(2..7)).map(|place| self.request(place)).collect(),
                6 => vec![self.watched()?],
                _ => vec![self.pop()],
            };
            self.perform(requests)?;
            // A client that rests is not caught by the first moment of a fault, and sends during its later ones.
            let most_ms = if self.rng.u8(..20) == 0 { 500 } else { 10 };
            rest(self.rng, most_ms);
        }
        Some(())
    }

    /// The lists that all clients use now.
    fn lists(&self) -> std::ops::Range<Key> {
        let (count, elements_each) = match self.mix {
            Mix::Even | Mix::Reading | Mix::Stale => (LISTS, ELEMENTS_PER_LIST),
            Mix::Long => (LISTS, CLIENTS * ELEMENTS_PER_LIST),
            Mix::Hot => (HOT_LISTS, ELEMENTS_PER_HOT_LIST),
        };
        let oldest = self.stage.last_number() as usize / elements_each;
        oldest..oldest + count
    }

    fn step(&mut self) -> Step {
        let list = self.rng.usize(self.lists());
        let element = || self.stage.number();
        match self.rng.u8(..20) {
            0 => Step::Push { queue: self.rng.usize(..QUEUES), element: element() },
            3..11 if self.mix == Mix::Reading => Step::Read { list, seen: None },
            1..11 => Step::Append { list, element: element(), len: None },
            _ => Step::Read { list, seen: None },
        }
    }

    fn steps(&mut self) -> Vec<Step> {
        (0..self.rng.usize(1..5)).map(|_| self.step()).collect()
    }

    /// A step on a shared key and an append to a list of this client, in either order.
    fn own_and_shared(&mut self) -> Vec<Step> {
        let list = FIRST_OWN_LIST + self.lists().start * CLIENTS + self.number;
        let element = self.stage.number();
        let mut steps = vec![Step::Append { list, element, len: None }, self.step()];
        self.rng.shuffle(&mut steps);
        steps
    }

    /// Requests on the lists of this client, of which some may also use a shared one.
    fn long_pipeline(&mut self) -> Vec<Request> {
        let (shares, has_scripts, len) = (self.rng.bool(), self.rng.bool(), self.rng.usize(8..24));
        let request = |place| {
            let mut steps = self.steps();
            for step in &mut steps {
                if let Step::Append { list, .. } | Step::Read { list, .. } = step
                    && !(shares && self.rng.u8(..10) == 0)
                {
                    *list = FIRST_OWN_LIST + *list * CLIENTS + self.number;
                }
            }
            match (self.rng.u8(..3), steps.len()) {
                (0, _) => Request::plain(steps.remove(0)),
                (1, declared) if has_scripts => Request::script(steps, declared, place),
                _ => Request::multi(steps),
            }
        };
        (0..len).map(request).collect()
    }

    fn request(&mut self, place: usize) -> Request {
        if self.mix != Mix::Hot {
            return self.even_request(place);
        }
        match self.rng.u8(..10) {
            0..3 => Request::multi(self.steps()),
            3 => Request::multi(self.own_and_shared()),
            4 => Request::multi(self.lists().map(|list| Step::Read { list, seen: None }).collect()),
            5..7 => Request::script(self.own_and_shared(), 2, place),
            _ => self.even_request(place),
        }
    }

    fn even_request(&mut self, place: usize) -> Request {
        match self.rng.u8(..8) {
            0 => Request::multi(self.steps()),
            1 => {
                let steps = self.steps();
                let declared = if self.rng.bool() { steps.len() } else { self.rng.usize(..steps.len()) };
                Request::script(steps, declared, place)
            }
            _ => Request::plain(self.step()),
        }
    }

    fn pop(&mut self) -> Request {
        let first = self.rng.usize(..QUEUES);
        let second = (first + 1) % QUEUES;
        let (one, other) = (queue(first), queue(second));
        let (queues, keeps, line) = match self.rng.u8(..3) {
            0 => (vec![first], true, format!("BLMOVE {one} {KEPT} LEFT RIGHT 0.05")),
            1 => (vec![first], false, format!("BLPOP {one} 0.05")),
            _ => (vec![first, second], false, format!("BLPOP {one} {other} 0.05")),
        };
        Request {
            form: Form::Plain,
            steps: vec![Step::Pop { queues, keeps, got: None }],
            commands: vec![words(&line)],
        }
    }

    /// Watches and reads a list. Returns the transaction that is to follow.
    fn watched(&mut self) -> Option<Request> {
        let key = self.rng.usize(self.lists());
        let watch = Request {
            form: Form::Multi,
            steps: Vec::new(),
            commands: vec![words(&format!("WATCH {}", list(key)))],
        };
        let answered = self.perform(vec![watch, Request::plain(Step::Read { list: key, seen: None })])?;
        if answered.iter().any(|operation| operation.outcome != Outcome::Done) {
            // A watch that stays would concern the next transaction.
            return None;
        }
        let multi = Request::multi(self.steps());
        Some(Request { form: Form::Watched, steps: [&answered[1].steps[..], &multi.steps].concat(), ..multi })
    }

    /// Sends `requests` in one pipeline, and adds them to the history. `None` if the connection has broken.
    fn perform(&mut self, requests: Vec<Request>) -> Option<Vec<Operation>> {
        let Session { stage, connection, node, .. } = self;
        let commands = requests.iter().flat_map(|request| &request.commands);
        let bytes = commands.flat_map(|command| encode(command)).collect();
        let sent_us = stage.now_us();
        let mut is_open = connection.send_raw(bytes).is_some();
        let mut operations = Vec::new();
        for mut request in requests {
            let reply = if is_open { connection.last_of(request.commands.len()) } else { None };
            is_open = reply.is_some();
            let outcome = match &reply {
                Some(reply) => request.note(reply).unwrap_or(Outcome::Failed),
                // The connection has recorded why, and the driver judges that.
                None => Outcome::Unknown,
            };
            let mut note = format!("{:?} at node {node}", request.form);
            if outcome != Outcome::Done
                && let Some(reply) = reply
            {
                note += &format!(": {reply}");
                if outcome == Outcome::Unknown {
                    connection.record(Cause::Error(reply.to_string()));
                }
            }
            let (steps, follows, answered_us) = (request.steps, Vec::new(), stage.now_us());
            operations.push(Operation { note, steps, follows, sent_us, answered_us, outcome });
        }
        let history = &mut stage.history().operations;
        let first = history.len();
        for (at, operation) in operations.iter().enumerate() {
            let follows = (first..first + at).collect();
            let note = format!("#{} {}", first + at, operation.note);
            history.push(Operation { note, follows, ..operation.clone() });
        }
        is_open.then_some(operations)
    }
}

mod long {
    use super::*;

    #[test]
    fn sharded_lists_are_strictly_serializable_under_faults() {
        run(Placement::Sharded, Mix::Even, Links::Direct);
    }

    #[test]
    fn lists_are_strictly_serializable_under_cuts_and_throttling() {
        let Some(network) = bridge() else { return };
        run(Placement::Sharded, Mix::Even, Links::Bridged(&network));
    }

    #[test]
    fn unsharded_lists_are_strictly_serializable_under_faults() {
        run(Placement::Unsharded, Mix::Even, Links::Direct);
    }

    #[test]
    fn lists_are_strictly_serializable_while_regions_come_and_go_under_faults() {
        run(Placement::Changing, Mix::Even, Links::Direct);
    }

    #[test]
    fn distant_lists_are_strictly_serializable_under_faults() {
        run(Placement::Sharded, Mix::Even, Links::Distant);
    }

    #[test]
    fn hot_lists_are_strictly_serializable_under_faults() {
        run(Placement::Sharded, Mix::Hot, Links::Direct);
    }

    #[test]
    fn distant_hot_lists_are_strictly_serializable_under_faults() {
        run(Placement::Sharded, Mix::Hot, Links::Distant);
    }

    #[test]
    fn long_pipelines_are_strictly_serializable_under_faults() {
        run(Placement::Sharded, Mix::Long, Links::Direct);
    }

    #[test]
    fn long_pipelines_are_strictly_serializable_while_distant_regions_come_and_go_under_faults() {
        run(Placement::Changing, Mix::Long, Links::Distant);
    }

    #[test]
    fn local_reads_are_strictly_serializable_under_faults() {
        run(Placement::Sharded, Mix::Reading, Links::Direct);
    }

    #[test]
    fn local_reads_are_strictly_serializable_while_distant_regions_come_and_go_under_faults() {
        run(Placement::Changing, Mix::Reading, Links::Distant);
    }

    #[test]
    fn lists_are_strictly_serializable_through_gateways_while_regions_come_and_go() {
        run_in(Placement::Changing, Mix::Even, Setup::GATEWAYS);
    }

    #[test]
    fn nearby_reads_of_gateways_are_strictly_serializable_under_faults() {
        run_in(Placement::Sharded, Mix::Reading, Setup::GATEWAYS);
    }

    #[test]
    fn lists_are_strictly_serializable_through_gateways_under_cuts_and_throttling() {
        let Some(network) = bridge() else { return };
        run_in(Placement::Sharded, Mix::Even, Setup { links: Links::Bridged(&network), ..Setup::GATEWAYS });
    }

    #[test]
    #[should_panic = "Cycle"]
    fn planted_stale_reads_are_found() {
        run(Placement::Sharded, Mix::Stale, Links::Distant);
    }
}
