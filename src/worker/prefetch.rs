//! Looks ahead in a pipeline, and in the input of the connections that run next: finds the next few requests at once,
//! so that the processor can fetch their entries while earlier requests run.
//!
//! In a table larger than the processor's caches, waiting for an entry takes longer than the rest of a GET. A
//! GET in a pipeline of 16 out of 100,000 keys costs 1.00 us without this and 0.70 with; an HGET out of a
//! thousand hashes of a thousand fields 1.5 and 1.2. What is computed for requests and keys on the way is
//! reused.
//!
//! No answer depends on what is fetched here: at worst the wrong entries are fetched.

use super::codec::Protocol;
use crate::engine::context::Prefetched;
use crate::engine::keys::Located;
use crate::engine::place::order::Following;
use crate::engine::table;
use crate::engine::table::command::flag;
use crate::state::State;
use crate::state::keyspace::Guard;
use crate::state::keyspace::partition::Partition;
use crate::store::hasher::hash;
use crate::store::table::LookupStage;
use crate::store::value::Object;
use crate::text::number::parse_i64;
use arrayvec::ArrayVec;
use shoal_protocol::memcache;
use shoal_protocol::resp::{Args, Span, plain};
use smallvec::SmallVec;
use std::ops::Range;

/// Maximum number of requests to look ahead.
const AHEAD: usize = 16;
/// Maximum number of their arguments, all together.
const SPANS: usize = 96;

/// A request that was found.
#[derive(Clone, Copy)]
struct Found {
    /// Where the request begins.
    at: usize,
    /// Where the next request begins.
    end: usize,
    /// The range of its arguments among the spans.
    spans: (u8, u8),
    foreseen: Prefetched,
    /// How many arguments follow its first key.
    after_key: u8,
    /// The database of the key.
    db: usize,
    /// Whether another node will answer it, so that its entry is of no use.
    is_elsewhere: bool,
    /// What the rest of its input uses. Only a cluster needs to know.
    following: Following,
}

impl Found {
    /// Whether it may change its key, as far as that is known.
    #[inline]
    fn may_change(&self) -> bool {
        self.foreseen.row.is_none_or(|row| row.command.may_change())
    }

    /// A request of which only the key is known, if that.
    #[inline]
    fn of_key(db: usize, key: Option<&[u8]>) -> Found {
        let foreseen = Prefetched { row: None, key: key.map(Located::new) };
        Found {
            at: 0,
            end: 0,
            spans: (0, 0),
            foreseen,
            after_key: 0,
            db,
            is_elsewhere: false,
            following: Following::Unknown,
        }
    }
}

const _: () = assert!(SPANS <= u8::MAX as usize);

/// The input of one connection, as a part of some bytes.
pub(crate) struct Input {
    /// Which part.
    pub(crate) range: Range<usize>,
    /// The connection's protocol.
    pub(crate) protocol: Protocol,
    /// Its database.
    pub(crate) db: usize,
}

/// The inputs of connections that run one after the other, and their next requests, whose entries have been
/// prefetched.
pub(crate) struct Ahead<'a> {
    bytes: &'a [u8],
    /// The present input, and those that follow.
    inputs: &'a [Input],
    spans: [Span; SPANS],
    found: ArrayVec<Found, AHEAD>,
    /// How many of them have been passed.
    passed: usize,
    /// Whether scripts can run in this turn. Otherwise one ends it, and what follows is looked at in the next.
    runs_scripts: bool,
    /// Whether the present connection may be answered from this node's copies of other nodes' keys.
    reads_copies: bool,
}

/// A request that was found ahead.
pub struct Next<'a> {
    /// Its arguments, if the protocol is RESP.
    pub(crate) args: Args<'a>,
    /// Where the next request begins.
    pub(crate) end: usize,
    /// What was computed for it.
    pub(crate) foreseen: &'a Prefetched,
    /// What the requests behind it use, if there are any.
    pub(crate) following: Following,
}

impl<'a> Ahead<'a> {
    /// Begins with the first of `inputs`, which are ascending parts of `bytes`.
    #[inline]
    pub(crate) fn new(bytes: &'a [u8], inputs: &'a [Input]) -> Ahead<'a> {
        Ahead {
            bytes,
            inputs,
            spans: [Span::default(); SPANS],
            found: ArrayVec::new(),
            passed: 0,
            runs_scripts: false,
            reads_copies: false,
        }
    }

    /// Says whether the present requests run on a stack of their own, and whether their client has sent READONLY.
    #[inline]
    pub(crate) fn describe(&mut self, is_on_stack: bool, reads_copies: bool) {
        (self.runs_scripts, self.reads_copies) = (is_on_stack, reads_copies);
    }

    /// The present input.
    #[inline]
    pub(crate) fn input(&self) -> &'a [u8] {
        &self.bytes[self.inputs[0].range.clone()]
    }

    /// Goes on to the next input.
    #[inline]
    pub(crate) fn pass_input(&mut self) {
        self.inputs = &self.inputs[1..];
    }

    /// The request that begins at `at` in the present input, whose connection uses database `db` by now; `None`
    /// unless it is an ordinary one ([`plain`], [`memcache::peek`]). If it has not been found yet, looks at it and the
    /// following ones.
    #[inline]
    pub(crate) fn next(&mut self, state: &State, db: usize, at: usize) -> Option<Next<'_>> {
        let start = self.inputs[0].range.start;
        if self.found.get(self.passed).is_none_or(|found| found.at != start + at) {
            self.seek(state, db, start + at);
        }
        let found = self.found.get(self.passed)?;
        self.passed += 1;
        let spans = &self.spans[found.spans.0 as usize..found.spans.1 as usize];
        Some(Next {
            args: Args::new(self.bytes, spans),
            end: found.end - start,
            foreseen: &found.foreseen,
            following: found.following,
        })
    }

    /// Makes the request at `at` in the bytes the next one, or leaves none.
    fn seek(&mut self, state: &State, db: usize, at: usize) {
        // Requests that have not run, or not from here, are skipped.
        if let Some(passed) = self.found.iter().position(|found| found.at == at) {
            self.passed = passed;
            return;
        }
        self.found.clear();
        self.passed = 0;
        self.find(db, at);
        if self.found.len() > 1 {
            if state.cluster.is_on() {
                self.note_following();
            }
            if state.cluster.is_on() && !self.reads_copies {
                let (map, me) = (state.cluster.local_map(), state.cluster.me());
                for found in &mut self.found {
                    let may_read_copy = state.cluster.read_leases.allows(found.db)
                        && found.foreseen.row.is_none_or(|row| row.command.flags.has(flag::READONLY));
                    found.is_elsewhere = !may_read_copy
                        && found.foreseen.key.is_some_and(|key| map.is_elsewhere(key.partition, me));
                }
            }
            fetch(state, &mut self.found, self.bytes, &self.spans);
        }
    }

    /// Tells each request that was found what the later ones of its input use.
    fn note_following(&mut self) {
        let last_end = self.found.last().map_or(0, |last| last.end);
        let mut inputs = &self.inputs[..self.inputs.partition_point(|input| input.range.start < last_end)];
        let mut following = Following::Unknown;
        for found in self.found.iter_mut().rev() {
            while let [earlier @ .., last] = inputs
                && last.range.start > found.at
            {
                inputs = earlier;
            }
            if inputs.last().is_some_and(|input| input.range.end == found.end) {
                following = Following::Nothing;
            }
            found.following = following;
            following = following.with(found.foreseen.key.map(|key| key.partition));
        }
    }

    /// Finds the requests from `at` on, up to the first that is unusual or for which there is no room.
    fn find(&mut self, mut db: usize, mut at: usize) -> Option<()> {
        let (mut inputs, mut first, mut last) = (self.inputs, 0, None);
        while self.found.len() < AHEAD {
            while at == inputs[0].range.end {
                inputs = &inputs[1..];
                (at, db) = (inputs.first()?.range.start, inputs[0].db);
            }
            let bytes = &self.bytes[..inputs[0].range.end];
            let found = match inputs[0].protocol {
                Protocol::Resp => {
                    let (count, end) = plain(bytes, at, &mut self.spans[first..])?;
                    let args = Args::new(bytes, &self.spans[first..first + count]);
                    // Requests in a row are often of one command.
                    let head = head(&bytes[at..], self.spans[first], at);
                    let row = match last {
                        Some((known, row)) if head == Some(known) => Some(row),
                        _ => table::find(args).ok().inspect(|row| {
                            last = head.filter(|_| !row.is_subcommand()).map(|head| (head, *row));
                        }),
                    };
                    let key = first_key(row, args);
                    Found {
                        at,
                        end,
                        spans: (first as u8, (first + count) as u8),
                        foreseen: Prefetched { row, key: key.map(|key| Located::new(&args[key])) },
                        after_key: key.map_or(0, |key| count - key - 1) as u8,
                        db,
                        is_elsewhere: false,
                        following: Following::Unknown,
                    }
                }
                Protocol::Memcache => {
                    let (key, len) = memcache::peek(&bytes[at..])?;
                    Found { at, end: at + len, ..Found::of_key(db, Some(key)) }
                }
            };
            (at, first) = (found.end, first.max(found.spans.1.into()));
            self.found.push(found);
            if !self.runs_scripts && found.foreseen.row.is_some_and(|row| row.command.flags.has(flag::SCRIPT))
            {
                break;
            }
        }
        Some(())
    }
}

/// The keys of changes that are about to be applied one after the other, for another node.
#[derive(Default)]
pub(crate) struct Expected {
    requests: Vec<Found>,
    /// How many of them have begun, and how many have been prefetched.
    begun: usize,
    fetched: usize,
}

impl Expected {
    /// Adds a request, with its database and key if these are known. Neither need exist.
    #[inline]
    pub(crate) fn add(&mut self, state: &State, key: Option<(usize, &[u8])>) {
        let (db, key) = key.filter(|(db, _)| *db < state.keyspace.max_databases()).unzip();
        self.requests.push(Found::of_key(db.unwrap_or_default(), key));
    }

    /// Call this before each request runs. It prefetches only for the next few: the processor would forget the
    /// addresses of more pages before they are used.
    #[inline]
    pub(crate) fn begin_next(&mut self, state: &State) {
        if self.begun == self.fetched {
            if self.begun * 2 >= self.requests.len() {
                self.requests.drain(..std::mem::take(&mut self.begun));
            }
            self.fetched = self.requests.len().min(self.begun + AHEAD);
            if let next @ [_, _, ..] = &mut self.requests[self.begun..self.fetched] {
                fetch(state, next, &[], &[]);
            }
        }
        self.begun = self.fetched.min(self.begun + 1);
    }
}

/// The position of the first key of a request, if it is valid and has one.
#[inline(always)]
fn first_key(row: Option<&table::Row>, args: Args) -> Option<usize> {
    row?.first_key(args).filter(|key| *key < args.len())
}

/// The bytes of a `request` up to the end of its `name`, as a number, if they are few. They include the number of
/// arguments, so they decide on its row, unless that is a subcommand's. It begins at the offset `at`.
#[inline(always)]
fn head(request: &[u8], name: Span, at: usize) -> Option<u128> {
    let spare = size_of::<u128>().checked_sub(name.start + name.len - at)?;
    Some(u128::from_le_bytes(*request.first_chunk()?) << (8 * spare))
}

/// Prefetches the entries of up to [`AHEAD`] requests, whose arguments are `spans` of `bytes`.
///
/// Each step towards an entry waits for the one before. So each step is made for all requests before the
/// next one. All partitions are locked first, as an atomic exchange (`state/sync/lock.rs`) makes the processor
/// wait for all outstanding loads.
fn fetch(state: &State, requests: &mut [Found], bytes: &[u8], spans: &[Span]) {
    requests
        .iter()
        .filter_map(|found| found.foreseen.key)
        .for_each(|key| state.keyspace.prefetch_lock(key.partition));
    let mut entered: [Option<Guard>; AHEAD] = [const { None }; AHEAD];
    // For each request, the one that holds the guard of its partition: if a partition is locked, an
    // earlier request may have locked it just now.
    let mut inside = [0; AHEAD];
    for (at, found) in requests.iter().enumerate() {
        let Some(key) = found.foreseen.key else { continue };
        if found.is_elsewhere {
            inside[at] = at;
            continue;
        }
        entered[at] = state.keyspace.glance(key.partition);
        inside[at] = if entered[at].is_some() { at } else { first_in(requests, key.partition) };
    }
    let db_of = |at: usize, db: usize| entered[at].as_ref().map(|partition| &partition.dbs[db]);
    let for_replication = |requests: &[Found], step: fn(&Partition, bool)| {
        if state.writes_effects() {
            for (found, partition) in requests.iter().zip(&entered) {
                partition.iter().for_each(|partition| step(partition, found.may_change()));
            }
        }
    };
    for_replication(requests, Partition::prefetch_role);
    for (found, at) in requests.iter().zip(inside) {
        if let (Some(key), Some(db)) = (&found.foreseen.key, db_of(at, found.db)) {
            db.prefetch_table(key.hash);
        }
    }
    for (found, at) in requests.iter_mut().zip(inside) {
        if let (Some(key), Some(db)) = (&mut found.foreseen.key, db_of(at, found.db)) {
            key.seen = db.prefetch(key.hash);
        }
    }
    for_replication(requests, Partition::prefetch_replicas);
    // The contents of a collection take another wait after its entry. The elements of a large one lie in a table,
    // which takes three more.
    let mut parts: SmallVec<(&Object, u32), AHEAD> = SmallVec::new();
    for (found, at) in requests.iter().zip(inside) {
        let (Some(key), Some(db)) = (&found.foreseen.key, db_of(at, found.db)) else { continue };
        let Some(entry) = db.at(key.seen) else { continue };
        let rest = Args::new(bytes, &spans[(found.spans.1 - found.after_key).into()..found.spans.1.into()]);
        let Some(object) = entry.object() else {
            // Stop at the first plain string, as further looks would rarely pay.
            let Some(offset) = bit_offset(found, rest) else { break };
            entry.prefetch_byte(offset / 8);
            continue;
        };
        let reads = found.foreseen.row.is_some_and(|row| row.command.flags.has(flag::READONLY));
        if reads && rest.is_empty() && matches!(object, Object::List(_)) {
            // A list knows its length.
            continue;
        }
        // A request that names nothing but the key seldom searches. A walk over a longer listpack triggers the
        // processor's own prefetching.
        object.prefetch_contents(if rest.is_empty() { 1 } else { 8 });
        if object.approach(LookupStage::Table, 0) && !rest.is_empty() {
            // In sorted set commands the member comes last, after its score.
            let name = if matches!(object, Object::ZSet(_)) { rest.len() - 1 } else { 0 };
            parts.push((object, hash(&rest[name])));
        }
    }
    for step in [LookupStage::Segment, LookupStage::Place, LookupStage::Item] {
        for (object, part) in &parts {
            object.approach(step, *part);
        }
    }
}

/// The bit that a request concerns, if it is about one; `rest` are its arguments after the key.
fn bit_offset(found: &Found, rest: Args) -> Option<usize> {
    found.foreseen.row.filter(|row| row.command.flags.has(flag::ONE_BIT))?;
    usize::try_from(parse_i64(rest.get(0)?)?).ok()
}

/// The first request whose key lies in `partition`; there must be one.
#[cold]
fn first_in(requests: &[Found], partition: u8) -> usize {
    let lies_there = |found: &Found| found.foreseen.key.is_some_and(|key| key.partition == partition);
    requests.iter().position(lies_there).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn state() -> State {
        State::new(Config::default(), 1, Default::default())
    }

    /// `parts` as the inputs of so many connections: their bytes, and where each lies.
    fn inputs(parts: &[&[u8]]) -> (Vec<u8>, Vec<Input>) {
        let (mut bytes, mut inputs) = (Vec::new(), Vec::new());
        for part in parts {
            let protocol = if part.starts_with(b"get") { Protocol::Memcache } else { Protocol::Resp };
            inputs.push(Input { range: bytes.len()..bytes.len() + part.len(), protocol, db: 0 });
            bytes.extend_from_slice(part);
        }
        (bytes, inputs)
    }

    /// All requests found from `at` in the present input, as lines of words, and where the last one ends.
    fn lines_from(ahead: &mut Ahead, mut at: usize) -> (Vec<String>, usize) {
        let (state, mut lines) = (state(), Vec::new());
        while at < ahead.input().len()
            && let Some(next) = ahead.next(&state, 0, at)
        {
            assert!(
                next.foreseen.key.is_none_or(|key| key.is(&next.args[1])),
                "it is the key of another request"
            );
            let words: Vec<_> = next.args.iter().map(|arg| arg.escape_ascii().to_string()).collect();
            lines.push(words.join(" "));
            at = next.end;
        }
        (lines, at)
    }

    fn lines(wire: &[u8]) -> (Vec<String>, usize) {
        let (bytes, inputs) = inputs(&[wire]);
        lines_from(&mut Ahead::new(&bytes, &inputs), 0)
    }

    #[test]
    fn every_request_of_a_pipeline_is_found_with_its_key() {
        let (mut wire, mut expected) = (Vec::new(), Vec::new());
        for n in 0..100 {
            let key = format!("key:{{{n}}}");
            wire.extend(format!("*2\r\n$3\r\nGET\r\n${}\r\n{key}\r\n", key.len()).bytes());
            expected.push(format!("GET {key}"));
            wire.extend(b"*1\r\n$4\r\nPING\r\n");
            expected.push("PING".into());
        }
        assert_eq!(lines(&wire), (expected, wire.len()));
    }

    #[test]
    fn a_request_gets_its_own_row_whatever_came_before() {
        let lines = [
            "GET a", "GET b", "GET a b", "SET a b", "SET a", "GETEX a", "ACL LOG", "ACL LIST", "ACL NONE",
            "get a", "GEO a",
        ];
        let wire =
            lines.map(|line| shoal_testkit::resp::encode(&line.split(' ').collect::<Vec<_>>())).concat();
        let (state, (bytes, inputs)) = (state(), inputs(&[&wire]));
        let (mut ahead, mut at) = (Ahead::new(&bytes, &inputs), 0);
        for line in lines {
            let next = ahead.next(&state, 0, at).expect("it is plain");
            assert_eq!(
                next.foreseen.row.map(|row| row.id),
                table::find(next.args).ok().map(|row| row.id),
                "{line}"
            );
            at = next.end;
        }
    }

    #[test]
    fn the_key_is_where_the_command_has_it() {
        for (line, key) in [
            ("MGET a b", Some("a")),
            ("EVAL script 1 a b", Some("a")),
            ("XREAD COUNT 1 STREAMS a 0", Some("a")),
            ("OBJECT ENCODING a", Some("a")),
            ("EVAL script 0", None),
            ("EVAL script 2 a", None),
            ("ECHO a", None),
            ("GET a b", None),
            ("UNKNOWN a", None),
        ] {
            let wire = shoal_testkit::resp::encode(&line.split(' ').collect::<Vec<_>>());
            let (bytes, inputs) = inputs(&[&wire]);
            let mut ahead = Ahead::new(&bytes, &inputs);
            let Next { args, foreseen, .. } = ahead.next(&state(), 0, 0).expect("it is plain");
            assert_eq!(first_key(foreseen.row, args).map(|at| &args[at]), key.map(str::as_bytes), "{line}");
        }
    }

    #[test]
    fn unusual_requests_are_left_to_the_parser() {
        let (bytes, inputs) = inputs(&[b"*1\r\n$4\r\nPING\r\nPING\r\n*1\r\n$4\r\nECHO\r\n*2\r\n$3\r\nGET"]);
        let mut ahead = Ahead::new(&bytes, &inputs);
        assert_eq!(lines_from(&mut ahead, 0), (vec!["PING".into()], 14));
        // It continues after the line that the parser has handled.
        assert_eq!(lines_from(&mut ahead, 20), (vec!["ECHO".into()], 34));
    }

    #[test]
    fn requests_with_more_arguments_than_there_is_room_for_are_left_to_the_parser() {
        let request = |count| [format!("*{count}\r\n").into_bytes(), b"$1\r\nx\r\n".repeat(count)].concat();
        assert_eq!(lines(&request(40).repeat(3)).0.len(), 3);
        assert_eq!(lines(&request(SPANS)).0.len(), 1);
        assert_eq!(lines(&request(SPANS + 1)).0.len(), 0);
    }

    #[test]
    fn the_requests_of_several_connections_are_found_at_once() {
        let get = |key| format!("*2\r\n$3\r\nGET\r\n$1\r\n{key}\r\n").into_bytes();
        let (bytes, inputs) = inputs(&[&get('a'), b"", b"get b\r\n", &get('c'), &get('d')]);
        let mut ahead = Ahead::new(&bytes, &inputs);
        assert_eq!(lines_from(&mut ahead, 0).0, ["GET a"]);
        assert_eq!(ahead.found.len(), 4);
        // Connections that wait run nothing.
        (0..4).for_each(|_| ahead.pass_input());
        assert_eq!(lines_from(&mut ahead, 0), (vec!["GET d".into()], 20));
        assert_eq!((ahead.found.len(), ahead.passed), (4, 4));
    }

    #[test]
    fn one_connection_does_not_complete_the_request_of_another() {
        let (bytes, inputs) = inputs(&[b"*1\r\n$4\r\nPING\r\n*2\r\n$3\r\nDEL\r\n", b"$1\r\nk\r\n"]);
        let mut ahead = Ahead::new(&bytes, &inputs);
        assert_eq!(lines_from(&mut ahead, 0), (vec!["PING".into()], 14));
        ahead.pass_input();
        assert_eq!(lines_from(&mut ahead, 0), (vec![], 0));
    }

    #[test]
    fn expected_requests_are_prefetched_in_time_and_do_not_pile_up() {
        let (state, mut expected) = (state(), Expected::default());
        let add = |expected: &mut Expected| expected.add(&state, Some((0, b"key")));
        (0..40).for_each(|_| add(&mut expected));
        for _ in 0..1000 {
            expected.begin_next(&state);
            assert_eq!(expected.requests.len() - expected.begun, 39);
            assert!(expected.begun <= expected.fetched && expected.fetched < expected.begun + AHEAD);
            add(&mut expected);
        }
        assert!(expected.requests.len() < 100);
        // More may begin than were expected.
        (0..100).for_each(|_| expected.begin_next(&state));
        assert!(expected.requests.is_empty());
    }

    #[test]
    fn keys_of_another_protocol_are_looked_at_a_few_at_once() {
        let (state, (bytes, inputs)) = (state(), inputs(&[&b"get a\r\n".repeat(20)]));
        let mut ahead = Ahead::new(&bytes, &inputs);
        for at in 0..20 {
            ahead.next(&state, 0, at * 7);
            assert_eq!(ahead.found.len(), if at < 16 { 16 } else { 4 });
        }
    }
}
