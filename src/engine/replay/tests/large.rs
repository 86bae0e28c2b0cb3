//! Large values reach replicas in small records.

use super::*;
use crate::state::replication::entries;
use crate::store::entry::ValueRef;
use crate::store::value::Object;

/// The size of a part. Collections with more elements than this are large.
const PART: usize = 200;

/// A primary, and a replica of the partition of `{t}`.
pub(super) struct Pair {
    pub(super) primary: State,
    client: Client,
    pub(super) replica: State,
    pub(super) follower: Follower,
    pub(super) stream: Arc<ReplicationStream>,
    pub(super) number: u8,
    /// The size of the largest record so far.
    largest: usize,
    /// The size of the latest one.
    pub(super) last_bytes: usize,
}

impl Pair {
    pub(super) fn new() -> Pair {
        let (primary, replica) = (node(Role::Primary, None), node(Role::Replica, None));
        let (client, follower) = (peer(&primary, u64::MAX, None), Follower::new(&replica, 1));
        let (stream, number) = (ReplicationStream::new(2, 1), partition_of(b"{t}"));
        Pair { primary, client, replica, follower, stream, number, largest: 0, last_bytes: 0 }
    }

    /// Makes a large value of each type.
    pub(super) fn filled() -> Pair {
        let mut pair = Pair::new();
        let many = |each: &dyn Fn(usize) -> String| (0..700).map(each).collect::<String>();
        pair.run(&format!("SADD {{t}}s{}", many(&|n| format!(" {n}"))));
        pair.run(&format!("HSET {{t}}h{}", many(&|n| format!(" {n} {n}"))));
        pair.run(&format!("ZADD {{t}}z{}", many(&|n| format!(" {n} {n}"))));
        for list in ["l", "m"] {
            pair.run(&format!("RPUSH {{t}}{list}{}", many(&|n| format!(" element-of-a-long-list-{n:0>20}"))));
        }
        (0..700).for_each(|n| pair.run(&format!("XADD {{t}}x 1-{} f {n}", n + 1)));
        pair.run("XGROUP CREATE {t}x g 0");
        pair.run("XREADGROUP GROUP g one COUNT 500 STREAMS {t}x >");
        pair.run("SETRANGE {t}b 60000 x");
        pair.run("BF.RESERVE {t}f 1e-80 702");
        pair.run(&format!("BF.MADD {{t}}f{}", many(&|n| format!(" first{n}"))));
        let (members, elements) = (many(&|n| format!(r#""m-{n}":[{n}],"#)), many(&|n| format!("{n}.1,")));
        let text = "é".repeat(15_000);
        pair.run(&format!(r#"JSON.SET {{t}}j $ {{{members}"a":[{elements}0],"s":"{text}","{text}":1}}"#));
        pair.run("PEXPIRE {t}s 100000");
        pair
    }

    pub(super) fn run(&mut self, line: &str) {
        drop(run(&self.primary, &mut self.client, line));
    }

    pub(super) fn begin(&mut self) {
        self.primary.keyspace.enter(self.number).begin_full_sync(self.number, &self.stream);
    }

    /// Sends a part; returns whether there was one.
    pub(super) fn send(&mut self) -> bool {
        let sent = self.primary.keyspace.enter(self.number).continue_catch_up(self.number, 2, PART);
        self.follow();
        sent.is_some()
    }

    pub(super) fn follow(&mut self) {
        let bytes = take_sent(&self.stream);
        let mut rest = &bytes[..];
        while let Some((record, effects)) = Record::read(&mut rest) {
            self.largest = self.largest.max(effects.len());
            self.last_bytes = effects.len();
            assert_eq!(self.follower.apply(&self.replica, record, effects), Verdict::Applied, "{record:?}");
        }
    }

    pub(super) fn assert_equal(&mut self, what: &str) {
        self.follow();
        let [ours, theirs] = [&self.primary, &self.replica].map(|state| values(state, self.number));
        assert_eq!(ours.keys().collect::<Vec<_>>(), theirs.keys().collect::<Vec<_>>(), "{what}");
        ours.iter().for_each(|(key, value)| assert!(*value == theirs[key], "{what}: {key} differs"));
        let copy = self.replica.keyspace.enter(self.number);
        assert!(copy.replication.as_ref().is_some_and(|own| own.is_whole && own.staged.is_empty()), "{what}");
    }
}

/// The keys of a partition with their values and expiries, whatever the order of their tables.
pub(super) fn values(state: &State, number: u8) -> std::collections::BTreeMap<String, Vec<Vec<u8>>> {
    let value = |entry: &Entry| {
        let mut parts: Vec<Vec<u8>> = match entry.value() {
            ValueRef::Object(Object::Set(set)) => set.iter().map(|member| member.to_vec()).collect(),
            ValueRef::Object(Object::Hash(hash)) => {
                let field =
                    |name: Vec<u8>, value| format!("{name:?} {value:?} {:?}", hash.stored_expiry(&name));
                hash.iter().map(|(name, value)| field(name.to_vec(), value.to_vec()).into_bytes()).collect()
            }
            ValueRef::Shared(text) => vec![text.to_vec()],
            // The nodes of a list that has been patched may end elsewhere.
            ValueRef::Object(Object::List(list)) => vec![format!("{:?}", Vec::from_iter(list)).into_bytes()],
            other => {
                let mut dump = Vec::new();
                rdb::append_value(other, false, &mut dump);
                vec![dump]
            }
        };
        parts.sort();
        parts.push(format!("{:?}", entry.expires_at()).into_bytes());
        (entry.key().escape_ascii().to_string(), parts)
    };
    state.keyspace.enter(number).dbs[0].iter().map(value).collect()
}

#[test]
fn large_values_are_synced_in_small_parts() {
    let mut pair = Pair::filled();
    pair.begin();
    while pair.send() {}
    pair.assert_equal("unchanged");
    // A list's node has 8 KB.
    assert!(pair.largest < 9000, "{}", pair.largest);
}

/// Changes of the values of [`Pair::filled`]. `N` stands for a number.
pub(super) const CHANGES: &[&str] = &[
    "SADD {t}s N",
    "SREM {t}s N",
    "SPOP {t}s",
    "SMOVE {t}s {t}few N",
    "SMOVE {t}few {t}s N",
    "HSET {t}h N v",
    "HDEL {t}h N",
    "HINCRBY {t}h N 1",
    "HPEXPIRE {t}h 100000 FIELDS 1 N",
    "HPERSIST {t}h FIELDS 1 N",
    "ZADD {t}z N N",
    "ZINCRBY {t}z 0.5 N",
    "ZREM {t}z N",
    "ZPOPMIN {t}z",
    "ZREMRANGEBYRANK {t}z 5 6",
    "LPUSH {t}l N",
    "RPOP {t}l",
    "LSET {t}l N changed",
    "LREM {t}l 0 changed",
    "LMOVE {t}l {t}m LEFT RIGHT",
    "LMOVEM {t}l {t}m RIGHT RIGHT COUNT 3 BULK",
    "RPUSH {t}short N",
    "LMPOP 2 {t}l {t}short LEFT",
    "XADD {t}x * f N",
    "XDEL {t}x 1-N",
    "XTRIM {t}x MAXLEN 650",
    "XREADGROUP GROUP g two COUNT 2 STREAMS {t}x >",
    "XACK {t}x g 1-N",
    "XCLAIM {t}x g three 0 1-N",
    "XNACK {t}x g FATAL IDS 1 1-N",
    "XGROUP CREATE {t}x other 0",
    "XREADGROUP GROUP other one STREAMS {t}x >",
    "XGROUP DESTROY {t}x other",
    "SETBIT {t}b N0 1",
    "APPEND {t}b N",
    "BF.ADD {t}f N",
    "BF.MADD {t}f N N0 N1",
    "BF.LOADCHUNK {t}f N0 bytes",
    "JSON.SET {t}j $.m-N N",
    "JSON.DEL {t}j $.m-N",
    "JSON.ARRINSERT {t}j $.a N N",
    "JSON.ARRPOP {t}j $.a N",
    r#"JSON.STRAPPEND {t}j $.s "-N""#,
    "PEXPIRE {t}z 100000",
];

/// Writes that give keys of [`Pair::filled`] other values.
pub(super) const REPLACEMENTS: &[&str] = &[
    "DEL {t}h",
    "DEL {t}f",
    "COPY {t}f {t}h REPLACE",
    "COPY {t}j {t}m REPLACE",
    "JSON.SET {t}j $ [1]",
    "RENAME {t}s {t}z",
    "COPY {t}l {t}m REPLACE",
    "COPY {t}x {t}b REPLACE",
    "SUNIONSTORE {t}s {t}s {t}few",
    "SET {t}b short",
    "SETRANGE {t}b 30000 x",
    "LTRIM {t}l 0 3",
    "XGROUP DELCONSUMER {t}x g one",
];

pub(super) fn with_number(line: &str, number: usize) -> String {
    line.replace(" N", &format!(" {number}")).replace("-N", &format!("-{number}"))
}

/// A change of a large value that a full sync has not reached yet must not send the whole value to all replicas.
#[test]
fn large_values_change_while_they_are_synced() {
    for seed in 0..10 {
        let (mut pair, mut rng) = (Pair::filled(), fastrand::Rng::with_seed(seed));
        pair.begin();
        let in_sync = ReplicationStream::new(3, 1);
        pair.primary
            .keyspace
            .enter(pair.number)
            .replication
            .as_mut()
            .unwrap()
            .attach(Arc::clone(&in_sync), 0);
        // A command that only marks a consumer as seen is not replicated, so none may follow the last part.
        while pair.send() && pair.primary.keyspace.enter(pair.number).is_syncing() {
            for _ in 0..rng.usize(..3) {
                let lines = if seed % 2 == 1 && rng.u8(..40) == 0 { REPLACEMENTS } else { CHANGES };
                pair.run(&with_number(lines[rng.usize(..lines.len())], rng.usize(1..700)));
            }
        }
        pair.assert_equal(&format!("seed {seed}"));
        [
            "XGROUP DELCONSUMER {t}x g two",
            "XACK {t}x g 1-400",
            "RPOP {t}l 300",
            "JSON.DEL {t}j $.m-650",
            "BF.ADD {t}f last",
        ]
        .iter()
        .for_each(|line| pair.run(line));
        pair.assert_equal(&format!("seed {seed}, afterwards"));
        let largest = entries(&take_sent(&in_sync)).map(|(_, entry)| entry.effects.len()).max();
        assert!(seed % 2 == 1 || largest < Some(1000), "seed {seed}: {largest:?}");
    }
}

#[test]
fn entries_refer_to_staged_arguments() {
    let mut pair = Pair::new();
    pair.stream.note_connected();
    pair.begin();
    while pair.send() {}
    let value = "v".repeat((1 << 20) + 1);
    let stage = |pair: &Pair| {
        let mut partition = pair.primary.keyspace.enter(pair.number);
        partition
            .replication
            .as_mut()
            .unwrap()
            .stage(pair.number, Arc::new(value.clone().into_bytes().into()))
            .unwrap()
    };
    let argument = stage(&pair);
    for _ in argument.send() {
        pair.run("INCR {t}meanwhile");
    }
    pair.follow();
    assert!(pair.largest < 300_000);
    for line in ["SET {t}a V PX 100000", "RPUSH {t}l a V b V", "APPEND {t}a V", "MSET {t}b V {t}c V {t}d d"] {
        pair.run(&line.replace(" V", &format!(" {value}")));
        assert!(pair.stream.unsent_bytes() < 300, "{line}: {}", pair.stream.unsent_bytes());
        // A hint holder could not use the entry.
        assert_eq!(pair.stream.unacked(pair.number), [], "{line}");
        pair.stream.keep(pair.stream.end());
        assert!(!pair.stream.is_safe(pair.stream.end()), "{line}");
        pair.follow();
    }
    pair.run(&format!("SET {{t}}other w{}", &value[1..]));
    drop(argument);
    pair.assert_equal("staged");
    // The copy begins anew while an argument is on its way.
    let argument = stage(&pair);
    let mut parts = argument.send();
    parts.next();
    pair.begin();
    parts.for_each(drop);
    pair.run(&format!("SET {{t}}late {value}"));
    drop(argument);
    while pair.send() {}
    pair.assert_equal("begun anew");
}
