mod attached;
mod catching_up;
mod large;
mod patches;
mod transactions;

use super::*;
use crate::cluster::metadata::samples::member;
use crate::cluster::metadata::{self, Change, Metadata};
use crate::command::memcache;
use crate::config::{Config, notify};
use crate::engine::call;
use crate::engine::client::{Caller, Peer};
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::replication::follower::{Follower, Verdict, take_over};
use crate::replication::reconciler::{self, Action, Pace, Reconciler};
use crate::state::clients::guests::{Bell, Guest, Origin};
use crate::state::clients::waiting::Waiter;
use crate::state::keyspace::expiry::Expiry;
use crate::state::keyspace::partition::{PartitionSet, partition_of};
use crate::state::replication::catch_up::{Answer, Cause};
use crate::state::replication::effect;
use crate::state::replication::recent::EntryId;
use crate::state::replication::{Head, Record, Replication, ReplicationStream, Role, Waits};
use crate::state::stats::Stats;
use crate::store::entry::Mark;
use crate::store::entry::Payload;
use crate::store::hasher::hash;
use crate::store::rdb;
use crate::store::types::hash::{Hash, HashLimits};
use crate::store::value::Stored;
use shoal_protocol::resp::OwnedArgs;
use std::sync::Arc;

/// A node with `role` in every partition. Its changes are replicated to `stream`, if given.
fn node(role: Role, stream: Option<&Arc<ReplicationStream>>) -> State {
    let state = State::new(Config::default(), 1, crate::command::server::acl::catalogue());
    state.keyspace.each(|_, partition| {
        let mut own = Box::new(Replication::new(role, 1));
        if role == Role::Primary {
            own.begin_at(EntryId { epoch: 1, sequence: 0 });
        }
        if let Some(stream) = stream {
            own.attach(Arc::clone(stream), 0);
        }
        partition.replication = Some(own);
    });
    state.cluster.turn_on(1);
    let mut map = Metadata::default();
    map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
    state.cluster.publish(Arc::new(map));
    state.cluster.extend_lease(u64::MAX);
    state
}

fn run(state: &State, client: &mut Client, line: &str) -> Vec<u8> {
    let mut args = OwnedArgs::new();
    line.split(' ').for_each(|word| args.push(word.as_bytes()));
    let (mut out, mut clock) = (Output::new(Proto::Resp2), Clock::new());
    let stats = state.stats.worker(0);
    let mut context =
        RequestContext { state, stats, client, out: &mut out, clock: &mut clock, pause: Some(&|| {}) };
    while call(&mut context, args.as_args(), &Prefetched::default()) != Flow::Next {
        assert!(crate::engine::run::ahead::has_begun(context.client), "nothing else makes it wait");
    }
    out.take_bytes()
}

impl Partition {
    fn begin_full_sync(&mut self, number: u8, stream: &Arc<ReplicationStream>) {
        let own = self.replication.as_mut().unwrap();
        own.attach_to_catch_up(number, Arc::clone(stream), 0, 0);
        let query = own.query(number, stream.node).unwrap();
        self.take_answer(stream.node, Default::default(), &query, Answer::Full(Cause::NoCopy));
        self.continue_catch_up(number, stream.node, 1);
    }
}

/// A client for a peer's request, which was sent under the map of version `known`.
fn peer(state: &State, known: u64, cover: Option<PartitionSet>) -> Client {
    Client { caller: Caller::Peer(Peer { known, cover, ..Peer::default() }), ..Client::detached(state) }
}

/// Whether the last request of a peer was refused, and whether it has strayed.
fn take_refusal(client: &mut Client) -> (bool, bool) {
    let peer = client.peer_mut().expect("a peer");
    (std::mem::take(&mut peer.refused), peer.strayed.take().is_some())
}

/// A node may lose a partition and regain it before a request from its first epoch there arrives. By then the client
/// has been told that the outcome is unknown, and others may have written.
#[test]
fn requests_from_an_earlier_epoch_are_refused() {
    let state = node(Role::Primary, None);
    let lines = ["SET a 1", "MSET a 1", "EVAL return{redis.call('incr','a')} 1 a"];
    for (since, known) in [(7, 6), (7, 7), (7, 8)] {
        state.keyspace.each(|_, partition| {
            if let Some(own) = &mut partition.replication {
                own.since = since;
            }
        });
        let mut client = peer(&state, known, None);
        for line in lines {
            let reply = run(&state, &mut client, line);
            let is_run = !take_refusal(&mut client).0 && !reply.starts_with(b"-");
            assert_eq!(is_run, known >= since, "{line}: {}", reply.escape_ascii());
        }
        // A script that needs an undeclared key is left to the client's node in any epoch.
        assert!(run(&state, &mut client, "EVAL return{redis.call('incr','a')} 0").is_empty());
        assert_eq!(take_refusal(&mut client), (true, true));
        let mut cover = PartitionSet::default();
        cover.insert(partition_of(b"a"));
        let mut client = peer(&state, known, Some(cover));
        drop(run(&state, &mut client, "FLUSHALL"));
        assert_eq!(client.is_refused(), known < since);
    }
}

/// A distributed BLMOVE runs on copies, and the primary replays it. Meanwhile a guest may have been promised the element.
#[test]
fn a_replayed_pop_takes_a_promised_element() {
    let state = node(Role::Primary, None);
    let mut client = Client::detached(&state);
    run(&state, &mut client, "RPUSH q job");
    let pop = OwnedArgs::from_iter("BLMOVE q {q}kept LEFT RIGHT 0".split(' ').map(str::as_bytes));
    let row = table::find(pop.as_args()).expect("a command");
    let origin = Arc::new(Origin::new(1, Arc::default(), Arc::clone(&client.shared)));
    let id = crate::state::transaction::WaitId { node: 1, client: 7, number: 0 };
    let guest = Guest::new(&Arc::new(Bell::new(id, origin, true)));
    guest.wake(&state.cluster);
    let keys = vec![b"q"[..].into()];
    let mut waiter =
        Waiter::new(&client.shared, state.acl.peer(), 0, Proto::Resp2, row.id, pop.clone(), keys);
    (waiter.author, waiter.guest) = (Author { node: 2, client: 7 }, Some(guest));
    let (number, mut effects) = (partition_of(b"q"), Vec::new());
    let mut partition = state.keyspace.enter(number);
    partition.enqueue(&Arc::new(waiter), b"q");
    effect::write_command(&mut effects, 0, crate::state::unix_ms(), pop.as_args().iter());
    assert_eq!(
        Replayer::new(&state).apply(&state, state.stats.worker(0), number, partition, &effects),
        Ok(())
    );
    assert_eq!(run(&state, &mut client, "LLEN {q}kept"), b":1\r\n");
}

/// The contents of all partitions, in some order of the keys.
fn contents(state: &State) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    state.keyspace.each(|_, partition| {
        for (number, db) in partition.dbs.iter().enumerate() {
            for entry in db.iter() {
                let dump = rdb::dump(entry.value());
                let sorted = if entry.type_name() == "set" { sorted(&dump) } else { dump };
                let expires = format!("{:?}", entry.expires_at());
                all.push([&[number as u8], entry.key(), b" ", &sorted, expires.as_bytes()].concat());
            }
        }
    });
    all.sort();
    all
}

/// The bytes of a set's dump in sorted order, as members are stored in different orders.
fn sorted(dump: &[u8]) -> Vec<u8> {
    let mut bytes = dump[..dump.len() - 10].to_vec();
    bytes.sort_unstable();
    bytes
}

/// The records of a stream that were not taken before.
fn take_sent(stream: &ReplicationStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(frame) = stream.frame_after(stream.acked()) {
        bytes.extend_from_slice(&frame.records);
        stream.ack(frame.end);
    }
    bytes
}

fn apply(state: &State, stream: &ReplicationStream) {
    let own = Stats::new(0, table::len());
    let mut replayer = Replayer::new(state);
    let bytes = take_sent(stream);
    let mut rest = &bytes[..];
    while let Some((Record::Entry(head), effects)) = Record::read(&mut rest) {
        let guard = state.keyspace.enter(head.partition);
        assert_eq!(replayer.apply(state, own.worker(0), head.partition, guard, effects), Ok(()));
    }
    assert!(rest.is_empty());
}

#[test]
fn a_replica_ends_up_as_its_primary_is() {
    let stream = ReplicationStream::new(2, 1);
    let (primary, replica) = (node(Role::Primary, Some(&stream)), node(Role::Replica, None));
    let mut client = peer(&primary, u64::MAX, None);
    // A log is replayed under the directives of a later start.
    let other_defaults: [(&[u8], &[u8]); 2] = [(b"bf-initial-size", b"7"), (b"bf-expansion-factor", b"0")];
    drop(
        replica
            .config
            .change(&other_defaults, crate::config::Caller { local: true, loading: false })
            .unwrap(),
    );
    let lines = [
        "SET a 1 EX 100",
        "INCR a",
        "INCREX a BYFLOAT 0.5 EX 50 UBOUND 10",
        "APPEND a xyz",
        "SETRANGE a 3 Q",
        "MSET b 1 c 2 d 3",
        "DEL c nosuch",
        "RENAME b renamed",
        "RPUSH l 1 2 3 4",
        "LPOP l",
        "BRPOP nosuch l 0",
        "RPUSH l 5 6 7 8",
        "LMPOP 2 nosuch l LEFT COUNT 2",
        "LMOVE l other RIGHT LEFT",
        "RPUSH l 9 10 11 12 13",
        "LMOVEM l other LEFT LEFT COUNT 2 BULK",
        "LMOVEM l l LEFT LEFT COUNT 9 OBO",
        "BLMOVEM l l RIGHT LEFT 0 EXACTLY 2 OBO",
        "SADD s 1 2 3 4 5 6 7 8 9",
        "SPOP s",
        "SPOP s 3",
        "SADD t x y z",
        "SUNIONSTORE u s t",
        "SMOVE t s x",
        "HSET h f 1 g 2",
        "HINCRBYFLOAT h f 0.5",
        "HEXPIRE h 100 FIELDS 1 g",
        "ZADD z 1 a 2 b 3 c",
        "ZINCRBY z 5 a",
        "ZPOPMIN z",
        "BZPOPMAX nosuch z 0",
        "ZADD z 4 d 5 e 6 f",
        "ZMPOP 2 nosuch z MAX COUNT 2",
        "ZRANGESTORE zz z 0 -1",
        "XADD x * f 1",
        "XADD x MAXLEN 1 * f 2",
        "XADD x IDMP p 1 * f 3",
        "XADD x IDMP p 1 * f 3",
        "XADD x IDMPAUTO p * f 3",
        "XCFGSET x IDMP-MAXSIZE 7",
        "XGROUP CREATE x g 0",
        "XREADGROUP GROUP g one COUNT 2 CLAIM 0 STREAMS x >",
        "XREADGROUP GROUP g two CLAIM 0 STREAMS x >",
        "XADD x 9999999999999-1 f 4",
        "XNACK x g FATAL IDS 1 9999999999999-1 FORCE",
        "PFADD hll a b c",
        "BF.RESERVE seen 0.001 2",
        "BF.MADD seen a b c d",
        "BF.ADD made a",
        "BF.INSERT fixed CAPACITY 2 NONSCALING ITEMS a b c",
        "BF.LOADCHUNK seen 4 abc",
        "COPY seen also-seen",
        r#"JSON.SET doc $ {"a":[1,2.5],"b":{"c":"x"}}"#,
        "JSON.NUMINCRBY doc $.a[*] 0.1",
        r#"JSON.MERGE doc $ {"b":null,"d":true}"#,
        "JSON.MSET doc $.e 1 second $ []",
        "JSON.ARRPOP doc .a",
        "RENAME doc moved",
        "SETBIT bits 7 1",
        "BITOP NOT notbits bits",
        "GETEX a PERSIST",
        "PEXPIRE d 100000",
        "COPY a copy",
        "SELECT 3",
        "SET in3 1",
        "MOVE in3 4",
        "SWAPDB 3 5",
        "SET in3 again",
        "FLUSHDB",
        "SET last 1",
        "SELECT 0",
        "MULTI",
        "INCR m",
        "RPUSH l2 a",
        "EXEC",
        "EVAL return\u{a0}redis.call('set',KEYS[1],'v')..redis.call('sadd',KEYS[2],'m').. 2 k1 k2",
    ];
    for line in lines {
        let line = line.replace("..redis.call('sadd',KEYS[2],'m')..", "");
        let words: Vec<u8> = run(&primary, &mut client, &line.replace('\u{a0}', "\t"));
        assert!(!words.starts_with(b"-"), "{line}: {}", words.escape_ascii());
        apply(&replica, &stream);
        assert_eq!(contents(&primary), contents(&replica), "after {line}");
    }
}

/// A job queue that is polled together with others must not be sent to the replicas whole for every job.
#[test]
fn a_pop_from_one_of_several_keys_is_replicated_as_such() {
    let stream = ReplicationStream::new(2, 1);
    let primary = node(Role::Primary, Some(&stream));
    let mut client = peer(&primary, u64::MAX, None);
    let many: String = (0..1000).map(|n| format!(" {n}")).collect();
    let scored: String = (0..1000).map(|n| format!(" {n} {n}")).collect();
    run(&primary, &mut client, &format!("RPUSH l{many}"));
    run(&primary, &mut client, &format!("ZADD z{scored}"));
    for line in ["BRPOP none l 0", "LMPOP 2 none l LEFT COUNT 5", "BZPOPMIN none z 0", "ZMPOP 2 none z MAX"] {
        take_sent(&stream);
        assert_ne!(run(&primary, &mut client, line), b"*-1\r\n", "{line}");
        assert!((1..100).contains(&stream.unsent_bytes()), "{line}: {}", stream.unsent_bytes());
    }
}

/// A client may read a copy just before the primary renews the expiry of a field. The copy must keep the field, or a
/// later increment would count from 0 there.
#[test]
fn fields_hidden_by_readers_of_a_copy_stay_for_the_primary() {
    let stream = ReplicationStream::new(2, 1);
    let (primary, replica) = (node(Role::Primary, Some(&stream)), node(Role::Replica, None));
    let mut client = peer(&primary, u64::MAX, None);
    let many: String = (0..1000).map(|n| format!(" f{n} 5")).collect();
    run(&primary, &mut client, &format!("HSET h{many}"));
    run(&primary, &mut client, "HPEXPIRE h 100000 FIELDS 1 f0");
    apply(&replica, &stream);
    let number = partition_of(b"h");
    let mut guard = replica.keyspace.enter(number);
    let entry = guard.dbs[0].find_mut(hash(b"h"), b"h").expect("it is there");
    entry.object_mut().and_then(Hash::of_mut).expect("a hash").hide_due(u64::MAX);
    drop(guard);
    for line in ["HPERSIST h FIELDS 1 f0", "HINCRBY h f0 1"] {
        run(&primary, &mut client, line);
        apply(&replica, &stream);
    }
    assert_eq!(contents(&primary), contents(&replica));
}

/// Removing a million expired fields in one command would take half a second.
#[test]
fn a_command_hides_many_due_fields_and_they_go_little_by_little_on_all_nodes() {
    let stream = ReplicationStream::new(2, 1);
    let (primary, replica) = (node(Role::Primary, Some(&stream)), node(Role::Replica, None));
    let number = partition_of(b"h");
    for node in [&primary, &replica] {
        let mut hash = Hash::new();
        for n in 0..1000 {
            let name = n.to_string().into_bytes();
            hash.set(&name, b"v", HashLimits::default());
            hash.set_expiry(&name, (n > 0).then_some(1));
        }
        let entry = Entry::new(b"h", Payload::Object(hash.into_object()), Extras::default());
        node.keyspace.enter(number).dbs[0].insert(entry, 0);
    }
    let mut client = peer(&primary, u64::MAX, None);
    let mut check = |line: &str, reply: &[u8]| {
        assert_eq!(run(&primary, &mut client, line), reply, "{line}");
        apply(&replica, &stream);
        assert_eq!(contents(&primary), contents(&replica), "after {line}");
    };
    check("HGET h 5", b"$-1\r\n");
    check("HGET h 0", b"$1\r\nv\r\n");
    check("HSET h 5 new", b":1\r\n");
    check("HDEL h 0 1", b":1\r\n");
    check("HRANDFIELD h", b"$1\r\n5\r\n");
    check("HLEN h", b":999\r\n");
    let remove_due = || {
        let mut expiry = Expiry::new(&primary, primary.stats.worker(0), 1_000_000);
        expiry.remove_due(number, &mut primary.keyspace.enter(number), 256)
    };
    assert!(remove_due());
    check("HLEN h", b":743\r\n");
    while remove_due() {}
    check("HLEN h", b":1\r\n");
}

#[test]
fn contents_make_an_equal_partition() {
    let source = node(Role::Primary, None);
    let mut client = peer(&source, u64::MAX, None);
    for line in
        ["SET a 1 PX 100000", "RPUSH l 1 2", "HSET h f v", "SADD s 1 2 x", "ZADD z 1 m", "XADD x 1-1 f v"]
    {
        run(&source, &mut client, line);
    }
    // Marks that memcached requests set on a value are replicated, too.
    source.keyspace.each(|_, partition| {
        if let Some(entry) = partition.dbs[0].find_mut(hash(b"a"), b"a") {
            entry.mark(Mark::Won, true);
        }
    });
    let copy = node(Role::Replica, None);
    let (stream, mut follower) = (ReplicationStream::new(2, 1), Follower::new(&copy, 1));
    source.keyspace.each(|number, partition| {
        partition.begin_full_sync(number, &stream);
        while partition.continue_catch_up(number, 2, 16).is_some() {}
    });
    follow(&copy, &mut follower, &stream);
    assert_eq!(contents(&source), contents(&copy));
}

/// Applies everything that a stream holds to a copy.
fn follow(copy: &State, follower: &mut Follower, stream: &ReplicationStream) {
    let bytes = take_sent(stream);
    let mut rest = &bytes[..];
    while let Some((record, effects)) = Record::read(&mut rest) {
        assert_eq!(follower.apply(copy, record, effects), Verdict::Applied, "{record:?}");
    }
}

/// Whatever changes during a full sync, the copy ends up identical to its primary.
#[test]
fn a_copy_is_synced_while_the_partition_changes() {
    let verbs = [
        "SET K 1",
        "INCR K",
        "APPEND K xy",
        "DEL K",
        "RENAME K K",
        "COPY K K REPLACE",
        "MSET K 1 K 2",
        "MSETNX K 1 K 2",
        "RPUSH {t}l1 a b c",
        "RPUSH {t}l2 x",
        "LMOVE {t}l1 {t}l2 LEFT RIGHT",
        "LMPOP 2 {t}l2 {t}l1 LEFT",
        "SADD {t}s1 1 2 3 4",
        "SADD {t}s2 3 4 5",
        "SPOP {t}s1",
        "BF.MADD {t}f K K",
        "JSON.SET {t}j $ [0] NX",
        "JSON.ARRAPPEND {t}j $ 1",
        "SMOVE {t}s1 {t}s2 2",
        "SINTERSTORE {t}s1 {t}s2 {t}s1",
        "PEXPIRE K 100000",
        "SELECT 1",
        "SELECT 0",
        "MOVE K 1",
        "SWAPDB 0 1",
        "FLUSHDB",
        "EVAL return{redis.call('set',KEYS[1],'e'),redis.call('incr',KEYS[2])} 2 K K",
    ];
    for seed in 0..60 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (primary, replica) = (node(Role::Primary, None), node(Role::Replica, None));
        let (stream, mut follower) = (ReplicationStream::new(2, 1), Follower::new(&replica, 1));
        let mut client = peer(&primary, u64::MAX, None);
        let number = partition_of(b"{t}");
        for key in 0..300 {
            drop(run(&primary, &mut client, &format!("SET {{t}}{key} {key}")));
        }
        // Flush rarely, or there is little to sync.
        let rare = |verb: &str| verb.starts_with("FLUSH") || verb.starts_with("SWAP");
        let mut is_whole = false;
        while !is_whole {
            let mut guard = primary.keyspace.enter(number);
            if guard.replication.as_mut().and_then(|own| own.replica(2)).is_none() {
                guard.begin_full_sync(number, &stream);
            }
            is_whole = guard.continue_catch_up(number, 2, 200).is_some() && !guard.is_syncing();
            drop(guard);
            for _ in 0..rng.usize(..12) {
                let verb = verbs[rng.usize(..verbs.len())];
                if rare(verb) && rng.u8(..20) > 0 {
                    continue;
                }
                let named = verb.split(' ').map(|word| match word {
                    "K" => format!("{{t}}{}", rng.usize(..300)),
                    word => word.to_string(),
                });
                drop(run(&primary, &mut client, &named.collect::<Vec<_>>().join(" ")));
            }
            if rng.bool() {
                follow(&replica, &mut follower, &stream);
            }
        }
        follow(&replica, &mut follower, &stream);
        assert!(contents(&primary) == contents(&replica), "seed {seed}");
        let place = |state: &State| {
            let guard = state.keyspace.enter(number);
            guard.replication.as_ref().map(|own| (own.sequence, own.made_in, own.is_whole))
        };
        let (sequence, made_in, _) = place(&primary).expect("it has one");
        assert_eq!(place(&replica), Some((sequence, made_in, true)));
    }
}

#[test]
fn bytes_that_are_no_effects_are_said_to_be_none() {
    let state = node(Role::Replica, None);
    let (own, mut replayer) = (Stats::new(0, table::len()), Replayer::new(&state));
    let mut rng = fastrand::Rng::with_seed(7);
    for _ in 0..2000 {
        let mut bytes: Vec<u8> = (0..rng.usize(1..40)).map(|_| rng.u8(..)).collect();
        bytes[0] = rng.u8(..12);
        // Random bytes must neither cause a panic nor huge allocations.
        let _ = replayer.apply(&state, own.worker(0), 0, state.keyspace.enter(0), &bytes);
    }
}

/// A paused replica may be sent a copy before it knows that its old one is given up. If it accepted the new one, it
/// would drop both when it hears of that, and count as in sync with an empty partition.
#[test]
fn a_copy_is_taken_only_under_the_map_by_which_it_was_sent() {
    let replica = node(Role::Replica, None);
    let version = replica.cluster.version() + 1;
    let head = Head { partition: 7, epoch: 1, sequence: 1, stream: 1, origin: version };
    let mut follower = Follower::new(&replica, 1);
    let epoch = 1u64.to_le_bytes();
    assert_eq!(follower.apply(&replica, Record::Begin(head), b""), Verdict::Early);
    let mut map = Metadata::clone(&replica.cluster.map());
    map.version = version;
    replica.cluster.publish(Arc::new(map));
    assert_eq!(follower.apply(&replica, Record::Begin(head), b""), Verdict::Applied);
    assert_eq!(follower.apply(&replica, Record::Last(head), &epoch), Verdict::Applied);
    assert!(replica.keyspace.enter(7).replication.as_ref().is_some_and(|own| own.is_whole));
}

/// A partition may know a new primary's epoch before the map does. A replica that refused the first entry then would be
/// cut off just after a failover, and all its copies would be made anew.
#[test]
fn a_record_waits_for_the_map_that_names_its_primary() {
    let replica = node(Role::Replica, None);
    if let Some(own) = &mut replica.keyspace.enter(7).replication {
        (own.epoch, own.is_whole) = (2, true);
    }
    let entry = Record::Entry(Head { partition: 7, epoch: 2, sequence: 1, stream: 1, origin: 0 });
    let mut follower = Follower::new(&replica, 2);
    assert_eq!(follower.apply(&replica, entry, b""), Verdict::Early);
    let mut map = Metadata::clone(&replica.cluster.map());
    (map.partitions[7].epoch, map.partitions[7].in_sync) = (2, vec![2, 1]);
    replica.cluster.publish(Arc::new(map));
    assert_eq!(follower.apply(&replica, entry, b""), Verdict::Applied);
}

#[test]
fn a_late_record_is_told_from_one_that_does_not_fit() {
    let replica = node(Role::Replica, None);
    if let Some(own) = &mut replica.keyspace.enter(7).replication {
        (own.stream, own.is_whole) = (2, true);
    }
    for (epoch, stream, sequence, is_late) in [(0, 2, 1, true), (1, 1, 1, true), (1, 2, 9, false)] {
        let head = Head { partition: 7, epoch, sequence, stream, origin: 0 };
        assert_eq!(Follower::new(&replica, 1).apply(&replica, Record::Entry(head), b""), Verdict::Wrong);
        assert_eq!(crate::replication::follower::is_late(&replica, head), is_late);
    }
}

/// One of three replicas is being synced from a new primary when that dies as well. The replica counts as in sync and
/// is promoted, so it must not be empty.
#[test]
fn a_replica_promoted_while_it_is_refilled_has_what_it_had() {
    let replica = node(Role::Replica, None);
    let mut map = Metadata::clone(&replica.cluster.map());
    metadata::samples::admit(&mut map, member(2));
    map.partitions[7].in_sync = vec![2, 1];
    replica.cluster.publish(Arc::new(map.clone()));
    let put = |payload: &[u8]| {
        let mut effects = Vec::new();
        effect::write_put(&mut effects, 0, &Entry::new(b"k", Payload::string(payload), Extras::default()));
        effects
    };
    let (mut follower, epoch) = (Follower::new(&replica, 2), map.partitions[7].epoch);
    let head = |stream, sequence| Head { partition: 7, epoch, sequence, stream, origin: map.version };
    let records = [
        (Record::Begin(head(1, 0)), vec![]),
        (Record::Part(head(1, 0)), put(b"old")),
        (Record::Last(head(1, 4)), epoch.to_le_bytes().to_vec()),
        (Record::Entry(Head { origin: 0, ..head(1, 5) }), put(b"acknowledged")),
        (Record::Begin(head(2, 0)), vec![]),
        (Record::Part(head(2, 0)), put(b"half")),
    ];
    for (record, effects) in records {
        assert_eq!(follower.apply(&replica, record, &effects), Verdict::Applied, "{record:?}");
    }
    let incarnation = map.members[&1].incarnation;
    map.apply(metadata::Change::Down(2));
    map.apply(metadata::Change::Cut { primary: 1, incarnation, replica: 2 });
    let mut copies = Reconciler::new(1, incarnation, Pace::default());
    drop(copies.adopt(&replica, Arc::new(map), 0));
    let guard = replica.keyspace.enter(7);
    let own = guard.replication.as_ref().expect("it is a member");
    // Its five entries, and the first of its own epoch.
    assert_eq!((own.role, own.sequence, own.made_in), (Role::Primary, 6, epoch + 1));
    let entry = guard.dbs[0].find(hash(b"k"), b"k").expect("it is there");
    assert_eq!(
        rdb::dump(entry.value()),
        rdb::dump(Entry::new(b"k", Payload::string(b"acknowledged"), Extras::default()).value())
    );
}

/// If `flush_all` emptied the replicas on each node separately, they would lose what the primary has acknowledged since
/// its own flush.
#[test]
fn replicas_are_flushed_by_their_primary_alone() {
    let stream = ReplicationStream::new(2, 1);
    let (primary, replica) = (node(Role::Primary, Some(&stream)), node(Role::Replica, None));
    replica
        .keyspace
        .each(|_, partition| partition.replication.iter_mut().for_each(|own| own.is_whole = true));
    drop(run(&primary, &mut peer(&primary, u64::MAX, None), "SET a 1"));
    let mut follower = Follower::new(&replica, 1);
    follow(&replica, &mut follower, &stream);
    let flush = |state: &State| {
        state.memcache.flush_at(0, Some(1));
        memcache::flush_due(state, state.stats.worker(0));
        contents(state).len()
    };
    assert_eq!((flush(&replica), flush(&primary)), (1, 0));
    follow(&replica, &mut follower, &stream);
    assert_eq!(contents(&replica).len(), 0);
}

/// A distributed transaction may end while a script is paused. That must not send replicas what the script has done so far.
#[test]
fn copies_hear_nothing_of_half_a_script() {
    let stream = ReplicationStream::new(2, 1);
    let state = node(Role::Primary, Some(&stream));
    let number = partition_of(b"a");
    let held = Held::from_iter([(number, state.keyspace.enter(number))]);
    let mut keys = Keys::new(&state, state.stats.worker(0), held, Routed::new(), 0, 0);
    let change = |keys: &mut Keys| {
        keys.put(b"a", Payload::string(b"1"), Extras::default());
        keys.modified(notify::STRING, "set", b"a");
        keys.note_states();
    };
    change(&mut keys);
    assert!(keys.pause(&|| state.keyspace.enter(number).tell_copies(number)));
    assert_eq!(stream.end(), 0);
    change(&mut keys);
    drop(keys.leave(&mut Waits::default()));
    let bytes = take_sent(&stream);
    let (_, effects) = Record::read(&mut &bytes[..]).expect("an entry");
    assert_eq!(effects.iter().filter(|byte| **byte == b'a').count(), 2, "both changes are in one entry");
}

/// Of several replicas that outlive their primary, those that lack an entry need only that entry. With much data, a
/// full sync could cost the new primary its lease.
#[test]
fn replicas_give_each_other_what_they_lack() {
    let mut map = Metadata::default();
    map.apply(Change::Found { cluster: 1, member: member(9), copies: 4 });
    for node in 1..4 {
        metadata::samples::admit(&mut map, member(node));
    }
    map.partitions[7].in_sync = vec![9, 1, 2, 3];
    let epoch = map.partitions[7].epoch;
    let nodes = [(1, 4), (2, 6), (3, 2)].map(|(me, entries)| {
        let state = node(Role::Replica, None);
        state.cluster.turn_on(me);
        state.keyspace.each(|_, partition| partition.replication = None);
        let mut copies = Reconciler::new(me, map.members[&me].incarnation, Pace::default());
        drop(copies.adopt(&state, Arc::new(map.clone()), 0));
        state.keyspace.enter(7).replication.iter_mut().for_each(|own| own.is_whole = true);
        let mut follower = Follower::new(&state, 9);
        for sequence in 1..=entries {
            let mut effects = Vec::new();
            let key = format!("k{sequence}");
            let entry = Entry::new(key.as_bytes(), Payload::string(b"v"), Extras::default());
            effect::write_put(&mut effects, 0, &entry);
            let head = Head { partition: 7, epoch, sequence, stream: 1, origin: 0 };
            assert_eq!(follower.apply(&state, Record::Entry(head), &effects), Verdict::Applied);
        }
        (state, copies)
    });
    map.apply(Change::Down(9));
    map.apply(Change::Cut { primary: 1, incarnation: map.members[&1].incarnation, replica: 9 });
    let [(first, mut copies), (second, mut copies2), (third, mut copies3)] = nodes;
    drop(copies.adopt(&first, Arc::new(map.clone()), 0));
    drop(copies2.adopt(&second, Arc::new(map.clone()), 0));
    drop(copies3.adopt(&third, Arc::new(map.clone()), 0));
    let mut streams = Vec::new();
    for action in copies.look(&first, 0) {
        let Action::AskPositions { node, questions } = action else { continue };
        let told =
            reconciler::positions(if node == 2 { &second } else { &third }, &questions).expect("an answer");
        take_over(&first, node, &questions, &told);
        for action in copies.told_positions(&first, node, &questions, Some(&told), 0) {
            if let Action::Send(stream) = action {
                streams.push(stream);
            }
        }
    }
    for stream in &streams {
        assert!(stream.end() <= 5, "entries, and not all there is");
        let copy = if stream.node == 2 { &second } else { &third };
        follow(copy, &mut Follower::new(copy, 1), stream);
    }
    let last = |state: &State| state.keyspace.enter(7).replication.as_ref().map(|own| own.last_entry());
    for state in [&first, &second, &third] {
        assert_eq!(
            (last(state), contents(state).len()),
            (Some(EntryId { epoch: epoch + 1, sequence: 7 }), 6)
        );
    }
}
