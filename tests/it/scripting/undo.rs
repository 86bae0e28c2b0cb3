//! Scripts on large values answer, and leave behind, what they do on a single node: also those that are undone and run
//! again, for which only the parts of the values that they change are saved.

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::node;
use shoal_testkit::resp::Client;
use std::fmt::Write;

/// Number of elements of each value.
const LARGE: usize = 3000;
const KEYS: [&str; 8] = ["jobs", "done", "fields", "members", "delayed", "events", "seen", "doc"];

fn call(client: &mut Client, args: &[&str]) -> String {
    client.call(args).expect("a reply").to_string()
}

/// Creates the values; their keys begin with `tag`.
fn fill(client: &mut Client, tag: &str) {
    let mut add = |first: &[&str], element: &dyn Fn(usize) -> Vec<String>| {
        let all: Vec<String> = (1..=LARGE).flat_map(element).collect();
        let key = format!("{tag}{}", first[1]);
        let args: Vec<&str> = [first[0], &key].into_iter().chain(all.iter().map(String::as_str)).collect();
        assert!(!client.call(&args).expect("a reply").is_error(), "{first:?}");
    };
    add(&["RPUSH", "jobs"], &|i| vec![format!("job number {i}")]);
    add(&["RPUSH", "done"], &|i| vec![i.to_string()]);
    add(&["HSET", "fields"], &|i| vec![format!("field{i}"), format!("value {i}")]);
    add(&["SADD", "members"], &|i| vec![format!("member{i}")]);
    add(&["ZADD", "delayed"], &|i| vec![i.to_string(), format!("member{i}")]);
    // The filter is about to grow.
    add(&["BF.MADD", "seen"], &|i| (0..1 + usize::from(i <= 120)).map(|n| format!("item{i}-{n}")).collect());
    let members: String = (1..=LARGE).map(|i| format!(r#""m{i}":{i},"#)).collect();
    assert_eq!(
        call(client, &["JSON.SET", &format!("{tag}doc"), "$", &format!(r#"{{{members}"log":[]}}"#)]),
        "+OK"
    );
    let events = "for i = 1, ARGV[1] do redis.call('xadd', KEYS[1], i .. '-1', 'field', 'value ' .. i) end";
    call(client, &["EVAL", events, "1", &format!("{tag}events"), &LARGE.to_string()]);
}

/// A command of a script, as Lua arguments.
fn command(rng: &mut fastrand::Rng) -> String {
    let list = if rng.bool() { "KEYS[1]" } else { "KEYS[2]" };
    let other = if rng.u8(..4) == 0 { "KEYS[1]" } else { "KEYS[2]" };
    let side = |rng: &mut fastrand::Rng| if rng.bool() { "'left'" } else { "'right'" };
    // Some that exist, some that do not, and often the same ones.
    let n = if rng.bool() { rng.usize(1..20) } else { rng.usize(1..LARGE + 50) };
    let (few, i) = (rng.usize(1..40), rng.i32(-30..30));
    match rng.u8(..73) {
        0 => format!("'lpop', {list}"),
        1 => format!("'rpop', {list}, {few}"),
        2 => format!("'lpush', {list}, 'new {n}', {n}"),
        3 => format!("'rpush', {list}, 'last {n}'"),
        4 => format!("'llen', {list}"),
        5 => format!("'lindex', {list}, {i}"),
        6 => format!("'lrange', {list}, {i}, {}", i + few as i32),
        7 => format!("'lmove', {list}, {other}, {}, {}", side(rng), side(rng)),
        8 => format!("'rpoplpush', {list}, {other}"),
        9 => format!("'lrem', {list}, 0, 'new {n}'"),
        10 => format!("'lpushx', {list}, 'x'"),
        11 => format!("'lset', {list}, {i}, 'set'"),
        12 => format!("'linsert', {list}, 'before', 'set', 'inserted'"),
        13 => format!("'lpop', {list}, {few}"),
        14 => format!("'hget', KEYS[3], 'field{n}'"),
        15 => format!("'hset', KEYS[3], 'field{n}', 'new', 'field{few}', 'also new'"),
        16 => format!("'hdel', KEYS[3], 'field{n}'"),
        17 => format!("'hmget', KEYS[3], 'field{n}', 'field{few}', 'none'"),
        18 => "'hlen', KEYS[3]".into(),
        19 => format!("'hincrby', KEYS[3], 'counter{few}', {n}"),
        20 => format!("'hsetnx', KEYS[3], 'field{n}', 'absent'"),
        21 => format!("'hexists', KEYS[3], 'field{n}'"),
        22 => format!("'sadd', KEYS[4], 'member{n}', 'other{few}'"),
        23 => format!("'srem', KEYS[4], 'member{n}', 'member{few}'"),
        24 => format!("'sismember', KEYS[4], 'member{n}'"),
        25 => "'scard', KEYS[4]".into(),
        26 => format!("'smismember', KEYS[4], 'member{n}', 'member{few}'"),
        27 => format!("'zadd', KEYS[5], {n}, 'member{few}', {few}, 'new{n}'"),
        28 => format!("'zadd', KEYS[5], 'nx', 'ch', {n}, 'member{n}'"),
        29 => format!("'zrem', KEYS[5], 'member{n}'"),
        30 => format!("'zscore', KEYS[5], 'member{n}'"),
        31 => format!("'zincrby', KEYS[5], {i}, 'member{n}'"),
        32 => "'zcard', KEYS[5]".into(),
        33 => format!("'zrangebyscore', KEYS[5], '-inf', {few}"),
        34 => format!("'zrangebyscore', KEYS[5], 0, {n}, 'limit', 0, {few}"),
        35 => format!("'zrevrangebyscore', KEYS[5], '+inf', {n}, 'withscores', 'limit', 2, {few}"),
        36 => format!("'zremrangebyrank', KEYS[5], 0, {few}"),
        37 => format!("'zremrangebyscore', KEYS[5], '-inf', {few}"),
        38 => format!("'zrange', KEYS[5], {i}, {}", i + few as i32),
        39 => format!("'zrevrange', KEYS[5], {i}, {}, 'withscores'", i + few as i32),
        40 => "'zpopmin', KEYS[5]".into(),
        41 => format!("'zpopmax', KEYS[5], {few}"),
        42 => format!("'zcount', KEYS[5], {n}, '+inf'"),
        43 => format!("'zrank', KEYS[5], 'member{n}'"),
        44 => format!("'xadd', KEYS[6], 'maxlen', '~', {LARGE}, '*', 'field', {n}"),
        45 => "'xlen', KEYS[6]".into(),
        46 => format!("'xrange', KEYS[6], {n}, {}", n + few),
        47 => format!("'expire', KEYS[{}], 10000", rng.u8(1..9)),
        48 => format!("'type', KEYS[{}]", rng.u8(1..9)),
        49 => format!("'hget', KEYS[{}], 'field1'", rng.u8(1..9)),
        50 => format!("'lpush', KEYS[{}], 'one'", rng.u8(1..9)),
        51 => format!("'zrevrangebyscore', KEYS[5], '+inf', '-inf', 'limit', {few}, 5"),
        52 => format!("'zrangebyscore', KEYS[5], '-inf', '+inf', 'limit', {few}, 5"),
        // Moves members past those whose ranks are known.
        53 => format!("'zadd', KEYS[5], {n}.5, 'member{few}'"),
        54 => format!("'zpopmin', KEYS[5], {few}"),
        55 => format!("'xadd', KEYS[6], 'maxlen', '=', {}, '*', 'field', {n}", LARGE - few),
        56 => format!("'expire', KEYS[{}], -1", rng.u8(1..9)),
        57 => {
            let members: Vec<String> = (1..=few).map(|i| format!("'member{i}'")).collect();
            format!("'zrem', KEYS[5], {}", members.join(", "))
        }
        58 => format!("'xadd', KEYS[6], 'maxlen', '~', {}, '*', 'field', {n}", few / 20),
        59 | 60 => format!("'bf.add', KEYS[7], 'item{n}-1'"),
        61 | 62 => (0..few).fold("'bf.madd', KEYS[7]".into(), |all, more| format!("{all}, {}", n + more)),
        63 => format!("'bf.loadchunk', KEYS[7], {n}, 'bytes'"),
        64 => format!("'json.numincrby', KEYS[8], '$.m{n}', {i}"),
        65 => format!("'json.del', KEYS[8], '$.m{n}'"),
        66 => format!("'json.arrappend', KEYS[8], '.log', {n}"),
        67 => format!("'json.set', KEYS[8], '$.new{few}', {n}, 'nx'"),
        68 => format!("'json.merge', KEYS[8], '$', '{{\"m{n}\":null,\"m{few}\":0}}'"),
        69 => {
            let (how, order) = (["'count'", "'exactly'"][n % 2], ["'obo'", "'bulk'"][few % 2]);
            format!("'lmovem', {list}, {other}, {}, {}, {how}, {few}, {order}", side(rng), side(rng))
        }
        70 => format!("'blmovem', {list}, {other}, {}, {}, 0, 'exactly', {n}, 'bulk'", side(rng), side(rng)),
        71 => format!("'sunioncard', 1, KEYS[4], 'limit', {n}"),
        _ if rng.u8(..8) > 0 => format!("'exists', KEYS[{}], KEYS[1]", rng.u8(1..9)),
        _ => format!("'del', KEYS[{}]", rng.u8(1..9)),
    }
}

/// A script with several commands that returns their replies; the generated ids of streams differ.
fn script(rng: &mut fastrand::Rng) -> String {
    let mut script = String::from("local r = {}\n");
    for _ in 0..rng.usize(1..7) {
        let command = command(rng);
        let shown = if command.starts_with("'xadd'") { "type" } else { "" };
        writeln!(script, "r[#r + 1] = {shown}(redis.pcall({command})) or 'nothing'").expect("memory");
    }
    // On the node of the declared keys, everything is undone here.
    script + "redis.call('incr', 'runs') return r"
}

/// The complete values.
fn contents(client: &mut Client, tag: &str) -> Vec<String> {
    let mut all = vec![call(client, &["XLEN", &format!("{tag}events")])];
    all.extend(["seen", "doc"].map(|key| call(client, &["DUMP", &format!("{tag}{key}")])));
    for key in ["jobs", "done"] {
        all.push(call(client, &["LRANGE", &format!("{tag}{key}"), "0", "-1"]));
    }
    all.push(call(client, &["ZRANGE", &format!("{tag}delayed"), "0", "-1", "WITHSCORES"]));
    for line in [format!("SORT {tag}members ALPHA"), format!("HGETALL {tag}fields"), "MGET runs".into()] {
        let reply = client.line(&line).expect("a reply");
        let mut items: Vec<String> = reply.items().iter().map(ToString::to_string).collect();
        items.sort();
        all.push(items.concat());
    }
    all
}

#[test]
fn transactions_use_large_values_of_several_nodes() {
    let cluster = Cluster::shared();
    for node in &cluster.nodes {
        let mut client = node.connect();
        let watched = key_at(node, "watched");
        fill(&mut client, "");
        for line in [
            &format!("WATCH {watched}"),
            "MULTI",
            "RPUSH jobs x",
            "LLEN jobs",
            "HLEN fields",
            "LPOP jobs",
            "RPUSH names ields",
            "SORT names BY nosort GET f*->field2000",
            "ZCARD delayed",
        ] {
            client.line(line).expect("a reply");
        }
        let expected = "[:3001 :3001 :3000 \"job number 1\" :1 [\"value 2000\"] :3000]";
        assert_eq!(call(&mut client, &["EXEC"]), expected, "{}", cluster.logs());
        client.line("FLUSHDB").expect("a reply");
    }
}

#[test]
fn scripts_use_large_values_of_several_nodes() {
    scripts_do_what_they_do_on_one_node("");
}

#[test]
fn scripts_that_stray_are_undone_completely() {
    scripts_do_what_they_do_on_one_node("{tag}");
}

fn scripts_do_what_they_do_on_one_node(tag: &str) {
    let (cluster, alone) = (Cluster::shared(), node(&[]));
    let mut spread: Vec<Client> = cluster.nodes.iter().map(|node| node.connect()).collect();
    let mut alone = alone.connect();
    let mut rng = fastrand::Rng::with_seed(7);
    let keys = KEYS.map(|key| format!("{tag}{key}"));
    for turn in 0..240 {
        if turn % 40 == 0 {
            for client in [&mut spread[0], &mut alone] {
                call(client, &["FLUSHDB"]);
                fill(client, tag);
            }
        }
        // Nodes remember by its text that a script strays, and other tests share them.
        let script = format!("-- {tag}\n{}", script(&mut rng));
        let args: Vec<&str> =
            ["EVAL", &script, "8"].into_iter().chain(keys.iter().map(String::as_str)).collect();
        let (one, other) = (call(&mut spread[turn % 3], &args), call(&mut alone, &args));
        assert_eq!(one, other, "script {turn}:\n{script}\n{}", cluster.logs());
        if turn % 40 == 39 {
            assert!(contents(&mut spread[turn % 3], tag) == contents(&mut alone, tag), "after script {turn}");
        }
    }
}

/// A change of the streams `s` and `t`, the list `l` or the string `b`.
fn change(rng: &mut fastrand::Rng) -> String {
    let mut any = |words: &'static str| rng.choice(Vec::from_iter(words.split(' '))).expect("a word");
    let (group, consumer, references) = (any("g g h"), any("c d e"), any("keepref delref acked"));
    let (key, side, exactly) = (any("s l b"), any("before after nowhere"), any("= ~"));
    let (n, few, count) = (rng.usize(1..330), rng.usize(1..9), rng.i32(-2..3));
    match rng.u8(..35) {
        0 => format!("xautoclaim s {group} {consumer} 0 {n} count {few}"),
        1 => format!("xclaim s {group} {consumer} 0 {n} {few} {n} force lastid {n}"),
        2 => format!("xnack s {group} fail ids 2 {n} {few} force"),
        3 => format!("xack s {group} {n} {few}"),
        4 => format!("xackdel s {group} {references} ids 2 {n} {few}"),
        5 => format!("xdelex s {references} ids 2 {n} {few}"),
        6 => format!("xreadgroup group {group} {consumer} count {few} streams s s > 0"),
        7 => format!("xreadgroup group {group} {consumer} count {few} claim 0 streams s >"),
        8 => format!("xgroup destroy s h; xgroup create s h {n}"),
        9 => format!("xgroup setid s {group} {n} entriesread {few}"),
        10 => format!("xgroup createconsumer s {group} {consumer}"),
        11 => format!("xgroup delconsumer s {group} {consumer}"),
        12 => format!("xtrim s minid {exactly} {} {references}", n / 2),
        13 => format!("xadd s {references} maxlen {exactly} {n} * f v"),
        14..=16 => format!("xadd s idmp {consumer} {few} * f v"),
        17 => format!("xcfgset s idmp-maxsize {}", few / 3),
        18 => format!("xidmprecord s {consumer} {few} {n}"),
        19 => format!("xsetid s 1{n} entriesadded 1{n}"),
        20 => format!("xdel s {n}"),
        21 => format!("rename {key} t; {}; rename t {key}", change(rng).replace(&format!(" {key} "), " t ")),
        22 => format!("rename {key} t; copy t {key}; expire t {count}000"),
        23 => format!("copy {key} t replace; del {key}; renamenx t {key}"),
        24 => format!("lset l {} {}", n * few, "x".repeat(n)),
        25 | 26 => format!("linsert l {side} job{n} job{few}"),
        27 | 28 => format!("lrem l {count} job{n}"),
        29 => format!("rpush l job{n}; lrem l -1 job{n}"),
        30 => format!("expire {key} 1000{n}"),
        31 => format!("setnx b 0; getex b persist; setbit b {n} 1"),
        32 => format!("set b {n} ex 1000; setrange b 5000 {few}"),
        33 => format!("move {key} 1; select 1; xdel s {n}; lpop l; move {key} 0; select 0"),
        _ => format!("expire b 1000{n}; setrange b {n} {few}; append b {n}"),
    }
}

/// Each script strays after its changes. Its second run must find what there was before the first, down to the times of deliveries.
#[test]
fn a_script_that_runs_again_finds_everything_as_it_was() {
    const FILL: &str = "run('del s t l b; setrange b 5000 x')
        for n = 1, 300 do run('xadd s ' .. n .. ' f v') end
        for n = 1, 3000 do redis.call('rpush', keys.l, 'job' .. n % 300) end
        run('xgroup create s g 0; xreadgroup group g c count 150 streams s >; xreadgroup group g d count 90 streams s >')
        run('xgroup create s h 20; xreadgroup group h c count 200 streams s >')
        return redis.call('xpending', keys.s, 'h')[1]";
    const FUNCTIONS: &str = "local keys = {s = KEYS[1], t = KEYS[2], l = KEYS[3], b = KEYS[4]}
        local function run(lines)
            for line in lines:gmatch('[^;]+') do
                local words = {}
                for word in line:gmatch('%S+') do words[#words + 1] = keys[word] or word end
                redis.pcall(unpack(words))
            end
        end
        local function state()
            local all = {}
            for at, key in ipairs(KEYS) do
                local is_list = redis.call('type', key).ok == 'list'
                local value = is_list and redis.call('lrange', key, 0, -1) or redis.call('dump', key)
                local counts = redis.pcall('xpending', key, 'g')[4] or 0
                local indexed = #redis.pcall('xpending', key, 'g', '-', '+', 1000, 'd')
                all[at] = redis.sha1hex(cjson.encode({value, counts, indexed, redis.call('pexpiretime', key)}))
            end
            return all
        end";
    let cluster = Cluster::start(2);
    let (mut client, mut rng) = (cluster.nodes[0].connect(), fastrand::Rng::with_seed(58));
    let mut eval = |body: &str| {
        let script = format!("{FUNCTIONS}\n{body}");
        let reply = client.call(&["EVAL", &script, "4", "{u}s", "{u}t", "{u}l", "{u}b"]).expect("a reply");
        assert!(!reply.is_error(), "{body}: {reply}");
        reply.to_string()
    };
    for turn in 0..150 {
        if turn % 10 == 0 {
            assert_eq!(eval(FILL), ":200");
        }
        let changes = Vec::from_iter((0..rng.usize(1..12)).map(|_| change(&mut rng))).join("; ");
        let script =
            format!("local found = state() run('{changes}') redis.call('set', 'turn', {turn}) return found");
        assert_eq!(eval("return state()"), eval(&script), "{changes}");
    }
}

/// The key expires in the first run, and the second must find it with its lock. So saving only the expiry and the lock
/// of a long string or a collection is not enough.
#[test]
fn a_key_that_expires_when_it_is_unlocked_is_restored() {
    const SCRIPT: &str = "redis.call('item.unlock', KEYS[1], ARGV[1], 'pxat', 1)
        local count = redis.call('exists', KEYS[1])
        redis.call('set', 'undeclared', 1)
        return count";
    let cluster = Cluster::shared();
    let mut client = cluster.nodes[0].connect();
    for fill in ["SETRANGE {page}draft 5000 x", "HSET {page}draft field 1"] {
        client.line("SET page x").expect("a reply");
        let handle = crate::harness::text(&client.line("ITEM.LOCK page 90000").expect("a reply").items()[1]);
        client.line(fill).expect("a reply");
        client.line("RENAME {page}draft page").expect("a reply");
        // Nodes remember which scripts stray.
        let script = format!("{SCRIPT} -- {fill}");
        let reply = client.call(&["EVAL", &script, "1", "page", &handle]).expect("a reply");
        assert_eq!(reply.to_string(), ":0", "{fill}");
    }
}

/// An attempt that is undone may have created, flushed or swapped watched keys. The next one must not take that for a change.
#[test]
fn what_is_undone_is_no_change_to_watch() {
    let cluster = Cluster::start(3);
    let [absent, present] = ["absent", "present"].map(|name| key_at(&cluster.nodes[0], name));
    let failing = key_at(&cluster.nodes[1], "failing");
    for undone in [format!("'set', '{absent}', 1"), "'flushall'".into(), "'swapdb', 0, 1".into()] {
        for node in &cluster.nodes {
            let mut client = node.connect();
            for line in
                ["FLUSHALL", &format!("SET {present} 1"), &format!("WATCH {absent} {present}"), "MULTI"]
            {
                client.line(line).expect("a reply");
            }
            let script =
                format!("local done = redis.call({undone}) redis.call('incrby', '{failing}', 'x') return 1");
            call(&mut client, &["EVAL", &script, "0"]);
            let reply = call(&mut client, &["EXEC"]);
            assert!(reply.contains("not an integer"), "{undone}: {reply}");
        }
    }
}

/// A transaction that only reads pending entries again has changed their counts, and must not be undone as if it had
/// changed nothing.
#[test]
fn a_transaction_counts_the_deliveries_of_pending_entries() {
    let cluster = Cluster::shared();
    let (stream, other) = (key_at(&cluster.nodes[0], "stream"), key_at(&cluster.nodes[1], "other"));
    let mut client = cluster.nodes[2].connect();
    for line in [
        &format!("XADD {stream} 1-1 a b"),
        &format!("XGROUP CREATE {stream} group 0"),
        &format!("XREADGROUP GROUP group consumer STREAMS {stream} >"),
        "MULTI",
        &format!("GET {other}"),
        &format!("XREADGROUP GROUP group consumer STREAMS {stream} 0"),
        "EXEC",
    ] {
        assert!(!client.line(line).expect("a reply").is_error(), "{line}");
    }
    let pending = client.line(&format!("XPENDING {stream} group - + 1")).expect("a reply");
    assert_eq!(pending.items()[0].items()[3].int(), Some(2));
}
