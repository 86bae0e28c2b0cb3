//! Puts the notices that reach a node into the order in which its subscribers get them.
//!
//! Notices with a common key arrive in the order of their writes. But the requests of a pipeline run on several nodes at once, and
//! so do the parts of a transaction. Their notices are *held* until the client's node has their replies, and *releases* them in the
//! order of the requests. A request is *due* once it is released, or arrives without a hold. It may be answered from then on, so due
//! requests are delivered in their order. One that follows a held notice on a key waits for its release, and pulls that ahead.
//!
//! Two pipelines may have changed two keys in opposite orders. Then no order fits both rules, and that of the keys wins: a
//! subscriber must hear a key's last change last.
//!
//! The number under which a notice is held tells the client's process, so nothing waits for a release from one that has been
//! replaced.
//!
//! Invariant: the order of the messages depends only on that of the notices and releases, which is the same at all nodes (`hub.rs`).
//! So a node that sees no release coming only reports the notices as *abandoned*. Their release then reaches it as any other does.

use super::notice::{Absentee, Cause, Message, Notice, Publisher, ReleasedRequest, bytes_of};
use crate::memory::Aside;
use crate::ordered::CollectTree;
use crate::state::replication::recent::EntryId;
use hashbrown::{HashMap, HashSet};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Hands a message to the subscribers, with its *place*: the number of the first due request, or `u64::MAX` if it has not waited.
pub(super) type Deliver<'d> = &'d mut dyn FnMut(u64, &Message);

/// The notices that are not delivered yet. Each is known by the number of its arrival.
#[derive(Default)]
pub(super) struct Sequencer {
    /// The last entry of each partition whose notice has arrived.
    last: HashMap<u8, EntryId>,
    arrivals: u64,
    /// See [`Sequencer::delivered`].
    delivered: u64,
    notices: HashMap<u64, Waiting>,
    by_key: HashMap<u64, VecDeque<u64>>,
    lines: HashMap<Publisher, Line>,
    /// The connection of each due request, by [its number](Request::number).
    due: BTreeMap<u64, Publisher>,
    /// The connection whose release the first of them waits for.
    waits_for: Option<Publisher>,
    /// The holds that have been found abandoned since [`Sequencer::take_abandoned`].
    abandoned: Vec<(Publisher, Vec<u64>)>,
    /// The memory of all messages. Evicting keys would free none of it.
    memory: Aside,
}

struct Waiting {
    notice: Notice,
    line: Publisher,
    /// The [number](Request::number) of its request; `None` while it is held.
    request: Option<u64>,
    /// If it has come without a hold: that of the request after which it is released.
    follows: Option<u64>,
}

/// What waits of one connection.
#[derive(Default)]
struct Line {
    held: Vec<u64>,
    held_since_ns: u64,
    /// Whether its node is gone, so that no release will come.
    is_orphaned: bool,
    /// Whether the held notices have been reported as abandoned.
    is_reported: bool,
    released: VecDeque<Request>,
}

/// A released request.
struct Request {
    /// Grows with each one.
    number: u64,
    notices: Vec<u64>,
    step: ReleasedRequest,
}

impl Sequencer {
    /// Whether nothing waits.
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// About how much memory the waiting messages take.
    pub(super) fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// The number of the last notice or request that has had to wait.
    pub(super) fn last(&self) -> u64 {
        self.arrivals
    }

    /// The number of the last request that is due and waits, or 0.
    pub(super) fn last_due(&self) -> u64 {
        self.due.last_key_value().map_or(0, |(number, _)| *number)
    }

    /// The [place](Deliver) of the next message.
    pub(super) fn place(&self) -> u64 {
        self.due.first_key_value().map_or(u64::MAX, |(number, _)| *number)
    }

    /// The number up to which all notices and requests have been delivered or dropped.
    pub(super) fn delivered(&mut self) -> u64 {
        let limit = self.arrivals.min(self.place() - 1);
        while self.delivered < limit && !self.notices.contains_key(&(self.delivered + 1)) {
            self.delivered += 1;
        }
        self.delivered
    }

    /// Whether `notice` arrives for the first time. A new primary sends those again that its predecessor may have sent.
    pub(super) fn is_new(&mut self, notice: &Notice) -> bool {
        notice.entry.is_none_or(|(partition, entry)| {
            let last = self.last.entry(partition).or_default();
            std::mem::replace(last, entry.max(*last)) < entry
        })
    }

    /// Forgets which entries have arrived, as their numbers begin anew.
    pub(super) fn forget_entries(&mut self) {
        self.last.clear();
    }

    /// Takes a `notice` of `publisher` that arrives at `now_ns`.
    pub(super) fn take(
        &mut self,
        notice: &Notice,
        publisher: Option<Publisher>,
        now_ns: u64,
        deliver: Deliver,
    ) {
        let is_behind = !self.due.is_empty()
            || publisher.is_some_and(|publisher| self.lines.contains_key(&publisher))
            || notice.keys.iter().any(|key| self.by_key.contains_key(key));
        if notice.hold.is_none() && !is_behind {
            return notice.messages.iter().for_each(|message| deliver(u64::MAX, message));
        }
        self.arrivals += 1;
        self.memory.set(self.bytes() + bytes_of(&notice.messages));
        let arrival = self.arrivals;
        let publisher = publisher.unwrap_or(Publisher { client: arrival, ..Publisher::default() });
        notice.keys.iter().for_each(|key| self.by_key.entry(*key).or_default().push_back(arrival));
        // A request is not held if nobody listened to its events when it was sent. First in line, it would pull ahead the held one that
        // it follows on a key. So it is held too, under a number that no step names.
        let follows = if notice.hold.is_none() { self.held_before(notice, publisher) } else { None };
        let hold = notice.hold.or(follows.map(|_| !arrival));
        let notice = Notice { hold, ..notice.clone() };
        self.notices.insert(arrival, Waiting { notice, line: publisher, request: None, follows });
        let line = self.lines.entry(publisher).or_default();
        if hold.is_none() {
            self.line_up(publisher, vec![arrival], ReleasedRequest::default());
            return self.advance(deliver);
        }
        if line.held.is_empty() {
            line.held_since_ns = now_ns;
        }
        line.held.push(arrival);
    }

    /// The hold of the latest request of `publisher` that has a key in common with `notice`, and has yet to be released.
    fn held_before(&self, notice: &Notice, publisher: Publisher) -> Option<u64> {
        self.lines.get(&publisher).filter(|line| !line.held.is_empty())?;
        let is_held = |arrival: &&u64| {
            self.notices.get(*arrival).is_some_and(|it| it.line == publisher && it.request.is_none())
        };
        let queues = notice.keys.iter().filter_map(|key| self.by_key.get(key));
        let latest = &self.notices[queues.filter_map(|queue| queue.iter().rev().find(is_held)).max()?];
        latest.follows.or(latest.notice.hold)
    }

    /// Releases the `steps` of `publisher` in their order, and then its other notices as they have come. Mere messages release no
    /// others, as they may have left before the end of their pipeline.
    pub(super) fn release(&mut self, publisher: Publisher, steps: &[ReleasedRequest], deliver: Deliver) {
        if self.due.is_empty() && !self.lines.contains_key(&publisher) {
            return steps
                .iter()
                .flat_map(|step| &step.messages)
                .for_each(|message| deliver(u64::MAX, message));
        }
        let is_early = !steps.is_empty() && steps.iter().all(|step| step.holds.is_empty());
        let mut held = Vec::new();
        if let Some(line) = self.lines.get_mut(&publisher).filter(|_| !is_early) {
            line.is_orphaned = false;
            line.is_reported = false;
            held = std::mem::take(&mut line.held);
            self.waits_for.take_if(|holder| *holder == publisher);
        }
        let holds = Vec::from_iter(held.iter().filter_map(|arrival| self.notices[arrival].notice.hold));
        let mut followers: HashMap<u64, Vec<u64>> = HashMap::new();
        for (hold, arrival) in holds.iter().zip(&held) {
            if let Some(followed) = self.notices[arrival].follows {
                followers.entry(followed).or_default().push(*hold);
            }
        }
        let mut by_hold: HashMap<u64, Vec<u64>> = HashMap::new();
        holds.iter().zip(held).for_each(|(hold, arrival)| by_hold.entry(*hold).or_default().push(arrival));
        for step in steps {
            let notices = step.holds.iter().filter_map(|hold| by_hold.remove(hold)).flatten().collect();
            self.line_up(publisher, notices, step.clone());
            for hold in step.holds.iter().filter_map(|hold| followers.remove(hold)).flatten() {
                self.line_up(
                    publisher,
                    by_hold.remove(&hold).unwrap_or_default(),
                    ReleasedRequest::default(),
                );
            }
        }
        for notices in holds.iter().filter_map(|hold| by_hold.remove(hold)) {
            let parts = &self.notices[&notices[0]].notice.parts;
            // Its coordinator has gone on without knowing the outcome.
            if !steps.is_empty() && parts.as_ref().is_some_and(|parts| notices.len() < parts.count) {
                self.lines.entry(publisher).or_default().held.extend(notices);
            } else {
                self.line_up(publisher, notices, ReleasedRequest::default());
            }
        }
        self.advance(deliver);
    }

    /// Releases the `steps` that a subscribers' node has made for the `absentee`. Several may do so, and the absentee too, so this
    /// has no effect unless one of them is still held.
    pub(super) fn release_abandoned(
        &mut self,
        absentee: Absentee,
        steps: &[ReleasedRequest],
        deliver: Deliver,
    ) {
        let holds: HashSet<u64> = steps.iter().flat_map(|step| &step.holds).copied().collect();
        let is_named =
            |arrival: &u64| self.notices[arrival].notice.hold.is_some_and(|hold| holds.contains(&hold));
        let found = self.lines.iter().find(|(publisher, line)| {
            (publisher.node, publisher.client) == (absentee.node, absentee.client)
                && line.held.iter().any(is_named)
        });
        let Some((publisher, is_orphaned)) = found.map(|(publisher, line)| (*publisher, line.is_orphaned))
        else {
            return;
        };
        self.release(publisher, steps, deliver);
        self.check_orphan(publisher, is_orphaned);
    }

    /// Abandons what is held of the connections whose node `is_gone`, or was, as soon as their transactions are whole.
    /// A part that left alone would let later writes to its keys overtake the messages in another.
    pub(super) fn check_orphans(&mut self, is_gone: impl Fn(Publisher) -> bool) {
        for publisher in self.lines.keys().copied().collect_tree::<BTreeSet<_>>() {
            self.check_orphan(publisher, is_gone(publisher));
        }
    }

    /// [`Sequencer::check_orphans`] for one connection.
    pub(super) fn check_orphan(&mut self, publisher: Publisher, is_gone: bool) {
        let Some(line) = self.lines.get_mut(&publisher) else { return };
        line.is_orphaned |= is_gone;
        // The release that is on its way takes later notices along.
        if !line.is_orphaned || line.is_reported {
            return;
        }
        let held = || line.held.iter().map(|arrival| &self.notices[arrival].notice);
        let mut arrived: HashMap<Option<u64>, usize> = HashMap::new();
        held().for_each(|notice| *arrived.entry(notice.hold).or_default() += 1);
        let lacks_parts =
            |notice: &Notice| notice.parts.as_ref().is_some_and(|parts| arrived[&notice.hold] < parts.count);
        if !held().any(lacks_parts) {
            self.abandon(publisher);
        }
    }

    /// Abandons the notices that have been held for more than `limit_ns` at `now_ns`.
    pub(super) fn check_overdue(&mut self, now_ns: u64, limit_ns: u64) {
        let mut overdue = BTreeSet::new();
        for (publisher, line) in self.lines.iter_mut().filter(|(_, line)| !line.held.is_empty()) {
            if now_ns.saturating_sub(line.held_since_ns) > limit_ns {
                line.held_since_ns = now_ns;
                overdue.insert(*publisher);
            }
        }
        if self.is_empty() {
            self.clear();
        }
        overdue.into_iter().for_each(|publisher| self.abandon(publisher));
    }

    fn abandon(&mut self, publisher: Publisher) {
        let Some(line) = self.lines.get_mut(&publisher).filter(|line| !line.held.is_empty()) else { return };
        line.is_reported = true;
        // The hold of a follower has a meaning only at this node.
        let held = line.held.iter().map(|arrival| &self.notices[arrival]).filter(|it| it.follows.is_none());
        self.abandoned.push((publisher, held.filter_map(|it| it.notice.hold).collect()));
    }

    /// Takes the holds that need a release, by connection and in the order of their arrival.
    pub(super) fn take_abandoned(&mut self) -> Vec<(Publisher, Vec<u64>)> {
        std::mem::take(&mut self.abandoned)
    }

    /// Drops all that waits, and frees its memory.
    pub(super) fn clear(&mut self) {
        let (last, arrivals) = (std::mem::take(&mut self.last), self.arrivals);
        *self = Sequencer { last, arrivals, delivered: arrivals, ..Sequencer::default() };
    }

    fn line_up(&mut self, publisher: Publisher, notices: Vec<u64>, step: ReleasedRequest) {
        if notices.is_empty() && step.messages.is_empty() {
            return;
        }
        self.arrivals += 1;
        self.memory.set(self.bytes() + bytes_of(&step.messages));
        let number = self.arrivals;
        for arrival in &notices {
            self.notices.entry(*arrival).and_modify(|waiting| waiting.request = Some(number));
        }
        self.due.insert(number, publisher);
        self.lines.entry(publisher).or_default().released.push_back(Request { number, notices, step });
    }

    /// Delivers the due requests, and before each those that have to precede it.
    fn advance(&mut self, deliver: Deliver) {
        // The first request of each of these lines waits for the next line.
        let (mut path, mut on_path) = (Vec::new(), HashSet::new());
        while self.waits_for.is_none()
            && let Some(publisher) = path.pop().or_else(|| self.due.values().next().copied())
        {
            let request = self.lines[&publisher].released.front().expect("it is due");
            let Some(before) = self.predecessor(request) else {
                on_path.remove(&publisher);
                self.deliver_request(publisher, request.number, deliver);
                continue;
            };
            on_path.insert(publisher);
            match self.break_cycle(before, &on_path, deliver).map(|before| &self.notices[&before]) {
                Some(Waiting { line, request: Some(_), .. }) => path.extend([publisher, *line]),
                Some(Waiting { line, .. }) => self.waits_for = Some(*line),
                None => (path, on_path) = Default::default(),
            }
        }
    }

    /// A notice of another request that has to precede `request`, as they have a common key.
    fn predecessor(&self, request: &Request) -> Option<u64> {
        let is_foreign = |other: &u64| self.notices[other].request != Some(request.number);
        request.notices.iter().find_map(|arrival| self.earlier(*arrival).find(is_foreign))
    }

    /// The notices that have come before that of `arrival` on any of its keys.
    fn earlier(&self, arrival: u64) -> impl Iterator<Item = u64> {
        let of_key = move |key| {
            self.by_key.get(key).into_iter().flatten().copied().take_while(move |other| *other < arrival)
        };
        self.notices[&arrival].notice.keys.iter().flat_map(of_key)
    }

    /// If the notice `arrival` stands in one of the `lines` that wait for it, delivers its request ahead of that line, or else one
    /// that it waits for by its keys. Returns the first such notice that is held or stands in another line, if it meets one.
    fn break_cycle(&mut self, mut arrival: u64, lines: &HashSet<Publisher>, deliver: Deliver) -> Option<u64> {
        let mut seen = HashSet::new();
        loop {
            let Waiting { line: publisher, request, .. } = self.notices[&arrival];
            let (Some(number), true) = (request, lines.contains(&publisher)) else { return Some(arrival) };
            let at = self.lines[&publisher].position(number);
            // Requests that are not atomic, such as a `gat` of several keys, may have changed their keys in opposite orders. They are split.
            let is_split = !seen.insert(number);
            let before = if is_split {
                self.earlier(arrival).next()
            } else {
                self.predecessor(&self.lines[&publisher].released[at])
            };
            match before {
                Some(before) => arrival = before,
                None if is_split => {
                    self.lines.entry(publisher).or_default().released[at]
                        .notices
                        .retain(|other| *other != arrival);
                    self.remove(arrival).iter().for_each(|message| deliver(self.place(), message));
                    return None;
                }
                None => {
                    self.deliver_request(publisher, number, deliver);
                    return None;
                }
            }
        }
    }

    fn deliver_request(&mut self, publisher: Publisher, number: u64, deliver: Deliver) {
        let line = self.lines.entry(publisher).or_default();
        let Request { mut notices, step, .. } =
            line.released.remove(line.position(number)).expect("it is in line");
        let place = self.place();
        self.due.remove(&number);
        self.memory.set(self.bytes() - bytes_of(&step.messages));
        notices.sort_unstable();
        let parts = notices.into_iter().map(|arrival| self.remove(arrival)).chain([step.messages]);
        merge(parts, &step.keys).iter().for_each(|(_, message)| deliver(place, message));
        self.tidy(publisher);
    }

    /// Removes a notice that is the first on all its keys, and returns its messages.
    fn remove(&mut self, arrival: u64) -> Vec<Message> {
        let notice = self.notices.remove(&arrival).expect("it is delivered once").notice;
        for key in &notice.keys {
            let queue = self.by_key.get_mut(key).expect("it is queued");
            let first = queue.pop_front();
            debug_assert_eq!(first, Some(arrival));
            if queue.is_empty() {
                self.by_key.remove(key);
            }
        }
        self.memory.set(self.bytes() - bytes_of(&notice.messages));
        notice.messages
    }

    fn tidy(&mut self, publisher: Publisher) {
        if self.lines.get(&publisher).is_some_and(|line| line.held.is_empty() && line.released.is_empty()) {
            self.lines.remove(&publisher);
        }
    }
}

impl Line {
    fn position(&self, number: u64) -> usize {
        self.released.partition_point(|request| request.number < number)
    }
}

/// Merges the `parts` of a request by the order in which it has used its `keys` (`notice::use_of`). The events of each part keep their order.
fn merge(parts: impl Iterator<Item = Vec<Message>>, keys: &[u64]) -> Vec<((usize, bool), Message)> {
    let first_use: HashMap<u64, usize> = keys.iter().enumerate().rev().map(|(at, key)| (*key, at)).collect();
    let mut all = Vec::new();
    for part in parts {
        let mut latest = 0;
        for message in part {
            let rank = match message.cause {
                Cause::Publish(used) => (used, false),
                Cause::Event(key) => {
                    latest = latest.max(first_use.get(&key).copied().unwrap_or(0));
                    (latest, true)
                }
            };
            all.push((rank, message));
        }
    }
    if !keys.is_empty() {
        all.sort_by_key(|(rank, _)| *rank);
    }
    all
}

#[cfg(test)]
mod tests;
