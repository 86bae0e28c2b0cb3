//! Programs that were written for the released version still compile: every module that was public is where it was, and
//! so is every item that has been moved or renamed since. Lines are added to this file, never changed.

#![expect(unused_imports, reason = "the imports are the test")]

use shoal::cluster::{
    consensus as _, joining as _, keepers as _, lead as _, lease as _, link as _, metadata as _, plan as _,
};
use shoal::command::cluster::view as _;
use shoal::command::engine::{
    blocking as _, call as _, client as _, clock as _, distributed as _, excerpt as _, follow as _,
    forward as _, permission as _, recall as _, record as _, rename as _, replay as _, script_run as _,
    settings as _,
};
use shoal::command::{
    acl as _, bitfield as _, bitmap as _, category as _, client_admin as _, client_filter as _, cluster as _,
    config as _, connection as _, counter as _, database as _, debug as _, dump as _, engine as _,
    error as _, expire as _, flag as _, function as _, geo as _, geo_search as _, hash as _,
    hash_expire as _, hyperloglog as _, info as _, introspect as _, keys as _, keyspace as _, latency as _,
    lcs as _, list as _, list_blocking as _, memcache as _, memory as _, object as _, parse as _,
    persistence as _, pubsub as _, replication as _, reply as _, scan as _, script as _, sentinel as _,
    server as _, set as _, set_algebra as _, slowlog as _, sort as _, sorted_set as _,
    sorted_set_combine as _, sorted_set_pop as _, sorted_set_range as _, spec as _, stream as _,
    stream_claim as _, stream_group as _, stream_info as _, stream_read as _, string as _, syntax as _,
    table as _, tracking as _, transaction as _,
};
use shoal::config::{acl_file as _, id as _, notify as _, table as _};
use shoal::script::{eval as _, library as _, shebang as _};
use shoal::server::{log as _, node as _, service as _};
use shoal::state::acl::{catalogue as _, log as _, rules as _, selector as _};
use shoal::state::clients::client_flag as _;
use shoal::state::effect::kind as _;
use shoal::state::memcache::{logins as _, watchers as _};
use shoal::state::two_phase::queue as _;
use shoal::state::{
    access as _, acl as _, clients as _, cluster as _, command_log as _, completions as _, contact as _,
    copies as _, effect as _, errors as _, event_count as _, evict as _, expiry as _, full_sync as _,
    hints as _, histogram as _, keyspace as _, latency as _, lazyfree as _, limits as _, lock as _,
    mailbox as _, memcache as _, monitors as _, partition as _, pause as _, pubsub as _, rates as _,
    recent as _, remote_subscribers as _, replication as _, scripts as _, stats as _, tracking as _,
    two_phase as _, version as _, waiting as _,
};
use shoal::store::types::{
    bits as _, geohash as _, hash as _, hyperloglog as _, intset as _, lcs as _, list as _, listpack as _,
    set as _, stream as _, zset as _,
};
use shoal::store::{
    db as _, digest as _, entry as _, excerpt as _, hasher as _, prefetch as _, rdb as _, table as _,
    types as _, value as _, wheel as _,
};
use shoal::text::{glob as _, long_double as _, number as _, words as _};
use shoal::transaction::{coordinator as _, participant as _};
use shoal::worker::tick as _;
use shoal::{
    cluster as _, command as _, config as _, error as _, memory as _, process as _, script as _, server as _,
    state as _, store as _, text as _, transaction as _, worker as _,
};

use shoal::cluster::joining::Vigil;
use shoal::command::cluster::view::to_ask as _;
use shoal::command::debug::Reach;
use shoal::command::dump::{Migration as _, limits as _};
use shoal::command::engine::call::{Foreseen, Site};
use shoal::command::engine::client::Errand;
use shoal::command::hash::limits as _;
use shoal::command::list::limits as _;
use shoal::command::pubsub::{
    Message as _, allowed_while_subscribed as _, answers_by_messages as _, not_while_subscribed as _,
};
use shoal::command::replication::{have_few_copies as _, lacks_copies as _, wants_copies as _};
use shoal::command::set::limits as _;
use shoal::command::sorted_set::limits as _;
use shoal::command::tracking::{Tracked as _, remember as _};
use shoal::command::transaction::{end_watches as _, leave as _, watches_hold as _};
use shoal::command::{Categories, Channels, Command, Cx, Databases, Flags, Group, Merge, Run, Spread};
use shoal::command::{category, command, flag, flags, reply_help};
use shoal::state::copies::Copies;
use shoal::state::{recording, silently};
use shoal::store::db::Met;

use shoal::engine::call::{Flow, Needs, Prefetched, RequestContext, call, run};
use shoal::engine::client::{
    BackgroundJob, Blocked, Conditions, Migration, Subscriptions, Survey, WaitRequest, Waiting, WouldWait,
};
use shoal::engine::route::{
    Caller, Form, Forwarded, Part, Parts, Target, by_primary, moved, redirects, to_ask,
};
use shoal::engine::{
    blocking as _, client_filter as _, command as _, distributed as _, min_replicas as _, multi as _,
    permission as _, rename as _, script_run as _, spec as _, tracking as _,
};

use shoal::config::Config;
use shoal::error::Error;
use shoal::memory::Counting;
use shoal::{Node, Signals};
use std::io::{Read, Write};

#[test]
fn the_documented_api_is_unchanged() {
    let mut config = Config::default();
    config.set("port", "0").unwrap();
    config.set("memcached-port", "0").unwrap();
    let started: Result<Node, Error> = Node::start(config);
    let node = started.unwrap();

    let mut stream = node.connect().unwrap();
    stream.write_all(b"PING\r\n").unwrap();
    let mut reply = [0; 7];
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"+PONG\r\n");
    assert_eq!(node.state().clients.len(), 1);
    node.leave();
}
