//! Finds the anomalies in a history of operations on lists and queues. Pure.
//!
//! Every value is written once, and lists only grow. So the final lists tell in which order all appends took effect, and
//! a read tells between which two it stood. That gives edges "must precede" between operations, to which pipelines and real
//! time add theirs. The history is strictly serializable if there is no cycle. The method is that of Elle (Kingsbury and
//! Alvaro).
//!
//! An operation with an unknown outcome may have taken effect at any time after it was sent, but only whole and once.

mod graph;
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};

use graph::Graph;

/// The number of a list or a queue.
pub type Key = usize;
/// A value that no other write has.
pub type Element = u64;

/// One command. What its reply tells is `None` if there was no reply.
#[derive(Clone, Debug)]
pub enum Step {
    /// Appends to a list, which then has `len` elements.
    Append { list: Key, element: Element, len: Option<usize> },
    /// Reads a whole list.
    Read { list: Key, seen: Option<Vec<Element>> },
    /// Appends to a queue.
    Push { queue: Key, element: Element },
    /// Waits for the first element of any of `queues`. If it `keeps` that, it moves it to [`End::kept`].
    Pop { queues: Vec<Key>, keeps: bool, got: Option<Element> },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Done,
    /// The reply says that it had no effect.
    Refused,
    /// It got no reply, or the error of an outage. `connection.rs` judges whether a fault explains that.
    Unknown,
    /// It got an error that no single failure excuses.
    Failed,
}

/// Steps that take effect at one instant.
#[derive(Clone, Debug)]
pub struct Operation {
    /// How and where it was sent, and any error; for people.
    pub note: String,
    pub steps: Vec<Step>,
    /// The places in the history of the operations that must take effect first, as they precede it in a pipeline.
    pub follows: Vec<usize>,
    pub sent_us: u64,
    pub answered_us: u64,
    pub outcome: Outcome,
}

/// The data after all operations.
#[derive(Default, Debug)]
pub struct End {
    pub lists: BTreeMap<Key, Vec<Element>>,
    /// What is left in the queues.
    pub queued: Vec<Element>,
    /// What was moved out of the queues.
    pub kept: Vec<Element>,
}

/// What is wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Failed,
    /// An acknowledged write is missing.
    Lost,
    /// A write or a move has run twice, or an element was popped twice.
    Doubled,
    /// A write that was refused has taken effect.
    NotRefused,
    /// Only some writes of an operation have taken effect.
    Torn,
    /// An element appears that nobody has written there.
    Invented,
    /// A read is no beginning of the final list, or an append has told another length than its place gives.
    Diverged,
    /// The steps of an operation on one list were not run one right after the other.
    Interleaved,
    /// An element was popped before an earlier one of its queue.
    Overtaken,
    /// No order of the operations explains their replies.
    Cycle,
}

/// A broken promise, with the operations that show it.
#[derive(Debug)]
pub struct Anomaly {
    pub kind: Kind,
    pub lines: Vec<String>,
}

/// All anomalies of `history`, but at most one cycle.
pub fn check(history: &[Operation], end: &End) -> Vec<Anomaly> {
    let mut checker = Checker::new(history, end);
    for at in 0..history.len() {
        checker.check_outcome(at);
    }
    checker.check_origins();
    checker.check_queues();
    // An order means nothing if elements are missing or ambiguous.
    if checker.found.iter().all(|anomaly| anomaly.kind == Kind::Failed) {
        checker.check_order();
    }
    checker.found
}

struct Checker<'a> {
    history: &'a [Operation],
    end: &'a End,
    /// The operation that has written each element, and the list if it is not for a queue.
    writers: HashMap<Element, (usize, Option<Key>)>,
    /// Where each element is in its final list.
    places: HashMap<Element, usize>,
    /// How often each element is there at the end, or was handed to a client instead.
    times: HashMap<Element, usize>,
    found: Vec<Anomaly>,
}

/// The places in the history of the push and the pop of an element.
#[derive(Clone, Copy)]
struct Passage {
    push: usize,
    /// `None` if the element is still in its queue.
    pop: Option<usize>,
}

impl Passage {
    /// When its pop was sent. An element that is left counts as popped last.
    fn pop_sent_us(self, history: &[Operation]) -> u64 {
        self.pop.map_or(u64::MAX, |pop| history[pop].sent_us)
    }
}

impl Step {
    fn written(&self) -> Option<Element> {
        match self {
            Step::Append { element, .. } | Step::Push { element, .. } => Some(*element),
            Step::Read { .. } | Step::Pop { .. } => None,
        }
    }

    /// The list that it concerns.
    pub fn list(&self) -> Option<Key> {
        match self {
            Step::Append { list, .. } | Step::Read { list, .. } => Some(*list),
            Step::Push { .. } | Step::Pop { .. } => None,
        }
    }
}

impl Operation {
    fn is_certain(&self) -> bool {
        matches!(self.outcome, Outcome::Done | Outcome::Refused)
    }
}

/// All steps, with the places of their operations.
fn steps(history: &[Operation]) -> impl Iterator<Item = (usize, &Step)> {
    history.iter().enumerate().flat_map(|(at, operation)| operation.steps.iter().map(move |step| (at, step)))
}

impl<'a> Checker<'a> {
    fn new(history: &'a [Operation], end: &'a End) -> Checker<'a> {
        let writers = steps(history).filter_map(|(at, step)| Some((step.written()?, (at, step.list()))));
        let places = end.lists.values().flat_map(|list| list.iter().copied().zip(0..));
        let handed = steps(history).filter_map(|(_, step)| match step {
            Step::Pop { keeps: false, got, .. } => got.as_ref(),
            _ => None,
        });
        let mut times = HashMap::new();
        for element in end.lists.values().flatten().chain(&end.queued).chain(&end.kept).chain(handed) {
            *times.entry(*element).or_default() += 1;
        }
        Checker {
            history,
            end,
            writers: writers.collect(),
            places: places.collect(),
            times,
            found: Vec::new(),
        }
    }

    fn report(&mut self, kind: Kind, what: String, operations: &[usize]) {
        let lines = operations.iter().map(|at| self.describe(*at));
        self.found.push(Anomaly { kind, lines: [what].into_iter().chain(lines).collect() });
    }

    fn describe(&self, at: usize) -> String {
        format!("#{at} {:?}", self.history[at])
    }

    fn times(&self, element: Element) -> usize {
        self.times.get(&element).copied().unwrap_or(0)
    }

    /// Whether an operation is known to have taken effect.
    fn has_run(&self, at: usize) -> bool {
        let operation = &self.history[at];
        operation.outcome == Outcome::Done
            || operation.steps.iter().filter_map(Step::written).any(|element| self.times(element) > 0)
    }

    /// Compares the reply to an operation with how often its writes are there.
    fn check_outcome(&mut self, at: usize) {
        let (operation, has_run) = (&self.history[at], self.has_run(at));
        match operation.outcome {
            Outcome::Failed => self.report(Kind::Failed, "an error".into(), &[at]),
            Outcome::Refused if has_run => return self.report(Kind::NotRefused, "it has run".into(), &[at]),
            Outcome::Done | Outcome::Refused | Outcome::Unknown => {}
        }
        for step in &operation.steps {
            let Some(element) = step.written() else { continue };
            let kind = match self.times(element) {
                2.. => Kind::Doubled,
                // What is missing from queues is counted there.
                0 if has_run && step.list().is_some() && operation.is_certain() => Kind::Lost,
                0 if has_run && step.list().is_some() => Kind::Torn,
                _ => continue,
            };
            self.report(kind, format!("{element} is there {} times", self.times(element)), &[at]);
        }
    }

    /// Checks that every element is where somebody has written it.
    fn check_origins(&mut self) {
        let end = self.end;
        let listed =
            end.lists.iter().flat_map(|(key, list)| list.iter().map(|element| (*element, Some(*key))));
        let popped = pops(self.history).map(|(_, element)| element);
        let queued = end.queued.iter().chain(&end.kept).copied().chain(popped).map(|element| (element, None));
        for (element, list) in listed.chain(queued) {
            if self.writers.get(&element).is_none_or(|(_, meant)| *meant != list) {
                self.report(Kind::Invented, format!("{element} in list {list:?}"), &[]);
            }
        }
    }

    /// Checks that queues lose nothing, and hand out their elements in order.
    fn check_queues(&mut self) {
        let history = self.history;
        let mut poppers = HashMap::new();
        for (at, element) in pops(history) {
            if let Some(other) = poppers.insert(element, at) {
                self.report(Kind::Doubled, format!("{element} was popped twice"), &[other, at]);
            }
        }
        let (mut missing, mut queues) = (BTreeMap::<Key, Vec<_>>::new(), BTreeMap::<Key, Vec<_>>::new());
        let left: HashSet<&Element> = self.end.queued.iter().collect();
        for (at, step) in steps(history) {
            match step {
                Step::Push { queue, element } if self.times(*element) == 0 && self.has_run(at) => {
                    missing.entry(*queue).or_default().push(at)
                }
                Step::Push { queue, element } if poppers.contains_key(element) || left.contains(element) => {
                    let pop = poppers.get(element).copied();
                    queues.entry(*queue).or_default().push(Passage { push: at, pop });
                }
                Step::Pop { keeps: true, got: Some(element), .. } if !self.end.kept.contains(element) => {
                    self.report(Kind::Lost, format!("{element} has not arrived"), &[at]);
                }
                _ => {}
            }
        }
        let unclaimed: Vec<_> = self.end.kept.iter().filter(|kept| !poppers.contains_key(*kept)).collect();
        let excuses = uncertain_pops(history, true).count();
        if unclaimed.len() > excuses {
            self.report(Kind::Doubled, format!("only {excuses} pops may have moved {unclaimed:?}"), &[]);
        }
        self.check_missing(&missing);
        queues.into_values().for_each(|passages| self.check_first_come(passages));
    }

    /// Checks that each element that is `missing` from a queue may have gone to the client of another uncertain pop on that
    /// queue. By Hall's theorem that is so unless some set of queues misses more elements than it has such pops.
    fn check_missing(&mut self, missing: &BTreeMap<Key, Vec<usize>>) {
        let mut sets = vec![Vec::new()];
        for queue in missing.keys() {
            sets.extend(sets.clone().into_iter().map(|set| [set, vec![*queue]].concat()));
        }
        for set in sets {
            let pushes: Vec<usize> = set.iter().flat_map(|queue| &missing[queue]).copied().collect();
            let names_one = |queues: &&[Key]| queues.iter().any(|queue| set.contains(queue));
            let excuses = uncertain_pops(self.history, false).filter(names_one).count();
            if pushes.len() > excuses {
                let what = format!("only {excuses} pops may have taken these elements from queues {set:?}");
                return self.report(Kind::Lost, what, &pushes);
            }
        }
    }

    /// `passages` are those of one queue, in the order of the history.
    fn check_first_come(&mut self, mut passages: Vec<Passage>) {
        for together in passages.chunk_by(|one, other| one.push == other.push) {
            for (nth, later) in together.iter().enumerate() {
                together[..nth].iter().for_each(|earlier| self.check_behind(*earlier, *later));
            }
        }
        let history = self.history;
        for (nth, later) in passages.iter().enumerate() {
            let follows = &history[later.push].follows;
            let piped = passages[..nth]
                .iter()
                .rev()
                .take_while(|earlier| follows.first().is_some_and(|first| earlier.push >= *first));
            piped
                .filter(|earlier| follows.contains(&earlier.push) && history[earlier.push].is_certain())
                .for_each(|earlier| self.check_behind(*earlier, *later));
        }
        let mut pushed: Vec<_> =
            passages.iter().copied().filter(|one| history[one.push].is_certain()).collect();
        pushed.sort_by_key(|one| history[one.push].answered_us);
        passages.sort_by_key(|one| history[one.push].sent_us);
        // Of the elements that were there before the present push began, the one whose pop began last.
        let (mut pushed, mut latest) = (pushed.into_iter().peekable(), None);
        for later in passages {
            let is_earlier = |other: &Passage| history[other.push].answered_us < history[later.push].sent_us;
            while let Some(earlier) = pushed.next_if(is_earlier) {
                latest = latest.into_iter().chain([earlier]).max_by_key(|one| one.pop_sent_us(history));
            }
            if let Some(earlier) = latest {
                self.check_behind(earlier, later);
            }
        }
    }

    /// Checks that the element that was pushed `later` has not left its queue first.
    fn check_behind(&mut self, earlier: Passage, later: Passage) {
        let Some(pop) = later.pop else { return };
        if self.history[pop].answered_us < earlier.pop_sent_us(self.history) {
            let shown: Vec<_> = [earlier.push, later.push, pop].into_iter().chain(earlier.pop).collect();
            self.report(Kind::Overtaken, "two pushes and their pops".into(), &shown);
        }
    }

    /// Looks for a cycle among the operations that have taken effect.
    fn check_order(&mut self) {
        let history = self.history;
        let run: Vec<usize> = (0..history.len()).filter(|at| self.has_run(*at)).collect();
        let mut graph = Graph::new(history.len());
        for at in run.iter().copied() {
            self.add_dependencies(&mut graph, at);
            for earlier in history[at].follows.iter().filter(|earlier| self.has_run(**earlier)) {
                graph.add(*earlier, at, "precedes in a pipeline");
            }
        }
        for (at, element) in pops(history) {
            graph.add(self.writers[&element].0, at, "pushed what is popped by");
        }
        let span = |at: &usize| {
            let operation = &history[*at];
            (*at, operation.sent_us, operation.is_certain().then_some(operation.answered_us))
        };
        graph.add_real_time(&run.iter().map(span).collect::<Vec<_>>());
        if let Some(cycle) = graph.cycle() {
            let lines = cycle.into_iter().map(|(at, why)| format!("{}, which {why}", self.describe(at)));
            self.found
                .push(Anomaly { kind: Kind::Cycle, lines: lines.chain(["the first".into()]).collect() });
        }
    }

    /// Adds the edges that an operation's places in the final lists give.
    fn add_dependencies(&mut self, graph: &mut Graph, at: usize) {
        let (history, end) = (self.history, self.end);
        // The length of each list after the operation's last step on it.
        let mut lengths = HashMap::new();
        for step in &history[at].steps {
            let Some(key) = step.list() else { continue };
            let list = end.lists.get(&key).map_or(&[][..], Vec::as_slice);
            let (before, after, agrees) = match step {
                Step::Append { element, len, .. } => {
                    let place = self.places[element];
                    (place, place + 1, len.is_none_or(|len| len == place + 1))
                }
                Step::Read { seen: Some(seen), .. } => (seen.len(), seen.len(), list.starts_with(seen)),
                _ => continue,
            };
            if !agrees {
                return self.report(Kind::Diverged, format!("list {key} is {list:?}"), &[at]);
            }
            if lengths.insert(key, after).is_some_and(|len| len != before) {
                return self.report(Kind::Interleaved, format!("list {key} is {list:?}"), &[at]);
            }
            if let Some(last) = list[..before].last() {
                graph.add(self.writers[last].0, at, "appended what was there for");
            }
            if let Some(next) = list.get(after) {
                graph.add(at, self.writers[next].0, "did not find what was appended by");
            }
        }
    }
}

/// The queues of each pop that may have taken an element without telling: of those that keep it, or of the others.
fn uncertain_pops(history: &[Operation], keeping: bool) -> impl Iterator<Item = &[Key]> {
    steps(history).filter_map(move |(at, step)| match step {
        Step::Pop { queues, keeps, .. } if *keeps == keeping && !history[at].is_certain() => {
            Some(&queues[..])
        }
        _ => None,
    })
}

/// The elements that clients have got from queues, with the places of their operations.
fn pops(history: &[Operation]) -> impl Iterator<Item = (usize, Element)> {
    steps(history).filter_map(|(at, step)| match step {
        Step::Pop { got, .. } => Some((at, (*got)?)),
        _ => None,
    })
}
