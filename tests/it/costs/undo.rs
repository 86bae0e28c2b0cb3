//! The undo log of a script holds what its commands touch, however large their values are.

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;

/// Each value takes megabytes.
const FILL: &str = "local stream, list, text = unpack(KEYS)
    local padding = ('x'):rep(200)
    for n = ARGV[1] + 1, ARGV[1] + 1000 do
        redis.call('xadd', stream, 'idmp', n % 500, n .. padding, '*', 'job', n)
        redis.call('xreadgroup', 'group', 'all', 'consumer' .. n, 'streams', stream, '>')
        redis.call('rpush', list, n, padding)
    end
    return redis.call('append', text, padding:rep(1000))";

/// Runs the commands in `ARGV`, and returns by how much the node's memory has grown before they are committed.
const MEASURE: &str = "local names = {stream = KEYS[1], list = KEYS[2], text = KEYS[3], other = KEYS[4]}
    names.id = redis.call('xrange', KEYS[1], '-', '+', 'count', 1)[1][1]
    local function used() return redis.call('info', 'memory'):match('used_memory:(%d+)') end
    local before = used()
    for line in ARGV[1]:gmatch('[^;]+') do
        local words = {}
        for word in line:gmatch('%S+') do words[#words + 1] = names[word] or word end
        redis.call(unpack(words))
    end
    return used() - before";

/// None of these may save all groups, consumers or producers of a stream, or a whole value.
#[test]
fn a_small_change_of_a_large_value_saves_little() {
    let cluster = Cluster::start_with(2, &[LONGEST_LEASE, "--region-auto", "no"]);
    let (mut client, tag) = (cluster.nodes[0].connect(), key_at(&cluster.nodes[0], "tag"));
    let [stream, list, text, other] =
        ["stream", "list", "text", "other"].map(|key| format!("{{{tag}}}{key}"));
    client.call(&["XGROUP", "CREATE", &stream, "all", "0", "MKSTREAM"]).expect("a reply");
    let mut eval = |script: &str, arg: &str| {
        let reply = client.call(&["EVAL", script, "4", &stream, &list, &text, &other, arg]).expect("a reply");
        reply.int().unwrap_or_else(|| panic!("{arg}: {reply}"))
    };
    for from in (0..10_000).step_by(1000) {
        eval(FILL, &from.to_string());
    }
    for lines in [
        "xautoclaim stream all new 0 0 count 1",
        "xclaim stream all new 0 id",
        "xreadgroup group all new streams stream 0",
        "xreadgroup group all new count 1 claim 0 streams stream >",
        "xnack stream all fail ids 1 id",
        "xackdel stream all delref ids 1 id",
        "xdelex stream delref ids 1 id",
        "xack stream all id; xtrim stream maxlen ~ 0 limit 1 acked",
        "xtrim stream maxlen ~ 0 limit 1 delref",
        "xadd stream * job 0; xcfgset stream idmp-maxsize 100",
        "xgroup create stream few $; xgroup destroy stream few",
        "xgroup createconsumer stream all one; xgroup delconsumer stream all one",
        "xgroup setid stream all 0; xreadgroup group all new count 1 streams stream >",
        "xsetid stream 99999999999999",
        "lset list 9001 x",
        "linsert list after 5000 new; lrem list 1 new",
        "rename list other; lpop other; rename other list",
        "move list 1; select 1; lpop list; move list 0",
        "expire text 1000; setbit text 5 1",
        "setnx text 0; persist text; append text 1",
    ] {
        // The first run may build an index, and the node allocates for other work, too.
        let grown = (0..3).map(|_| eval(MEASURE, lines)).min();
        assert!(grown < Some(200_000), "{lines}: {grown:?} bytes");
    }
}
