//! Compares the replies of Shoal with those of Redis, Valkey and memcached.
//!
//! Random sequences of commands are drawn from a table ([`commands`]) and sent to both servers. The first
//! reply that differs, unless the difference is [`known`], is reported with the seed and the shortest
//! sequence that still shows it. Environment variables for longer or restricted runs:
//!
//! - `SHOAL_DIFF_SECONDS`: duration of each test (10);
//! - `SHOAL_DIFF_SEED`: the first seed (1), to repeat a reported sequence;
//! - `SHOAL_DIFF_ONLY`, `SHOAL_DIFF_EXCEPT`: commands to include or exclude, separated by commas.

mod blocks;
mod caches;
mod cluster;
mod commands;
mod derived;
mod drawn;
mod followers;
mod grammar;
mod judge;
mod known;
mod memcached;
mod memcached_binary;
mod metadata;
mod modules;
mod newer;
mod play;
mod reference;

use std::collections::BTreeMap;
use std::env;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use shoal_testkit::Server;

use crate::cluster::Servers;
use crate::drawn::Protocol;
use crate::grammar::{Allowed, Row};
use crate::memcached::Text;
use crate::memcached_binary::Binary;
use crate::play::{Pair, Sequence, shrink};
use crate::reference::{ALL, REDIS_7, REDIS_8, Reference};

/// Number of different failures after which a run stops.
const ENOUGH: usize = 25;

#[test]
fn shoal_answers_as_redis_does() {
    compare_shoal(Reference::Redis7);
}

#[test]
fn shoal_answers_as_redis_8_does() {
    compare_shoal(Reference::Redis8);
}

#[test]
fn shoal_answers_as_valkey_does() {
    compare_shoal(Reference::Valkey9);
}

#[test]
fn three_nodes_run_scripts_and_transactions_as_redis_does() {
    compare_cluster(Reference::Redis7);
}

#[test]
fn three_nodes_run_scripts_and_transactions_as_redis_8_does() {
    compare_cluster(Reference::Redis8);
}

/// The rules also hold for commands on keys of several nodes: LMOVE to a deleted key must not drop its element.
#[test]
fn three_nodes_follow_the_rules_of_caches_as_one_does() {
    let servers = caches::Servers::start(Path::new(env!("CARGO_BIN_EXE_shoal"))).expect("all servers start");
    let (first, deadline) = (first_seed(), Instant::now() + seconds() * 2);
    let (mut seed, mut mistakes) = (first, Mistakes::new());
    while mistakes.len() < ENOUGH && (seed == first || Instant::now() < deadline) {
        let sequence = servers.draw(seed, |against, row| chosen_rows(against)(row));
        if let Some(found) = servers.find(&sequence).unwrap_or_else(|e| panic!("SHOAL_DIFF_SEED={seed}: {e}"))
        {
            let report = || servers.report(&sequence, found.clone()).expect("all answer");
            mistakes
                .entry(found.kind.clone())
                .or_insert_with(|| (0, format!("SHOAL_DIFF_SEED={seed}\n{}", report())))
                .0 += 1;
        }
        seed += 1;
    }
    println!("{} sequences", seed - first);
    verdict(&mistakes);
}

#[test]
fn followers_hold_what_one_node_and_three_hold() {
    let Some(servers) = installed(followers::Servers::start(Path::new(env!("CARGO_BIN_EXE_shoal")))) else {
        return;
    };
    let (first, deadline) = (first_seed(), Instant::now() + seconds());
    let (mut seed, mut mistakes) = (first, Mistakes::new());
    while mistakes.len() < ENOUGH && (seed == first || Instant::now() < deadline) {
        let sequence = servers.sources.draw(seed, |against, row| chosen_rows(against)(row));
        if let Some((kind, text)) =
            servers.play(sequence).unwrap_or_else(|e| panic!("SHOAL_DIFF_SEED={seed}: {e}"))
        {
            mistakes.entry(kind).or_insert_with(|| (0, format!("SHOAL_DIFF_SEED={seed}\n{text}"))).0 += 1;
        }
        seed += 1;
    }
    println!("{} sequences", seed - first);
    verdict(&mistakes);
    servers.assert_undisturbed();
}

#[test]
fn shoal_answers_as_memcached_does() {
    let Some(reference) = installed(Server::memcached(CALM)) else { return };
    compare_memcached::<Text>(&reference, &shoal(), seconds());
}

#[test]
fn shoal_answers_as_memcached_does_in_its_binary_protocol() {
    let Some(reference) = installed(Server::memcached(CALM)) else { return };
    compare_memcached::<Binary>(&reference, &shoal(), seconds() / 2);
}

#[test]
fn shoal_describes_its_commands_as_redis_does() {
    compare_metadata(REDIS_7, metadata::PARTS);
}

#[test]
fn shoal_describes_its_commands_as_one_of_all_references_does() {
    compare_metadata(ALL, metadata::PARTS);
}

/// go-redis splits MGET and MSET among the nodes by their tips.
#[test]
fn shoal_gives_the_tips_of_redis_8() {
    compare_metadata(REDIS_8, metadata::TIPS);
}

fn compare_metadata(against: &[Reference], parts: &[(usize, &str)]) {
    let references: Option<Vec<Server>> = against.iter().map(|one| installed(one.start())).collect();
    let Some(references) = references else { return };
    let differences = metadata::compare(&references, &shoal(), parts).expect("all servers answer");
    assert!(differences.is_empty(), "{} differences\n{}", differences.len(), differences.join("\n"));
}

/// It compresses, which must not show. The single node of `cluster.rs` does not, and is compared with three that do.
fn shoal() -> Server {
    let args = ["--workers", "2", "--compression", "yes"];
    Server::shoal(Path::new(env!("CARGO_BIN_EXE_shoal")), &args).expect("shoal starts")
}

/// Random replies must not be reported as differences.
#[test]
fn redis_agrees_with_itself() {
    let Some(reference) = installed(Server::redis(&[])) else { return };
    let subject = Server::redis(&[]).expect("it was just started once");
    compare(&Pair { against: Reference::Redis7, reference, subject }, seconds() / 4);
}

#[test]
fn memcached_agrees_with_itself() {
    let Some(reference) = installed(Server::memcached(CALM)) else { return };
    let subject = Server::memcached(CALM).expect("it was just started once");
    compare_memcached::<Text>(&reference, &subject, seconds() / 4);
}

/// Starts memcached without the threads that occasionally hold items: a counter that is held cannot be
/// changed in place, and the reply then has a different length.
const CALM: &[&str] = &["-t", "1", "-o", "no_lru_maintainer,no_lru_crawler"];

/// Duration of a test.
fn seconds() -> Duration {
    Duration::from_secs(env::var("SHOAL_DIFF_SECONDS").ok().and_then(|s| s.parse().ok()).unwrap_or(10))
}

/// The server; `None` if it is not installed.
fn installed<S>(server: io::Result<S>) -> Option<S> {
    match server {
        Ok(server) => Some(server),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            // The text begins with the name of the program.
            shoal_testkit::missing(e.to_string().split(':').next().unwrap_or_default());
            None
        }
        Err(e) => panic!("{e}"),
    }
}

fn compare_shoal(against: Reference) {
    let Some(reference) = installed(against.start()) else { return };
    compare(&Pair { against, reference, subject: shoal() }, seconds());
}

/// Tells whether a row is for this reference, and is not left out by the environment variables.
fn chosen_rows(against: Reference) -> impl Fn(&Row) -> bool {
    let named = |variable: &str| -> Vec<String> {
        let names = env::var(variable).unwrap_or_default().to_lowercase();
        names.split(',').filter(|n| !n.is_empty()).map(String::from).collect()
    };
    let (only, except) = (named("SHOAL_DIFF_ONLY"), named("SHOAL_DIFF_EXCEPT"));
    move |row| {
        let name = row.command().to_lowercase();
        (only.is_empty() || only.contains(&name)) && !except.contains(&name) && row.against.contains(&against)
    }
}

fn compare_cluster(against: Reference) {
    let Some(reference) = installed(against.start()) else { return };
    let binary = Path::new(env!("CARGO_BIN_EXE_shoal"));
    let servers = Servers::start(against, reference, binary).expect("all servers start");
    let (is_chosen, writes) = (chosen_rows(against), servers.writes().expect("the reference answers"));
    // A cluster has replicas to wait for.
    let allowed = |row: &Row| is_chosen(row) && !row.name.starts_with("WAIT");
    let (first, deadline) = (first_seed(), Instant::now() + seconds());
    let (mut seed, mut mistakes, mut shared) = (first, Mistakes::new(), Vec::new());
    while mistakes.len() < ENOUGH && (seed == first || Instant::now() < deadline) {
        let (blocks, resp) =
            (blocks::draw(seed, Allowed { against, row: &allowed }, &writes, &[]), 2 + (seed % 2) as u8);
        let found = servers.play(resp, &blocks);
        match found.unwrap_or_else(|e| panic!("SHOAL_DIFF_SEED={seed}: {e}\n{}", servers.logs())) {
            None => {}
            Some(found) if found.is_shared => shared.push(format!("SHOAL_DIFF_SEED={seed}\n{}", found.text)),
            Some(found) => {
                println!("SHOAL_DIFF_SEED={seed}\n{}", found.text);
                let report = || {
                    let (blocks, found) = servers.shrink(resp, &blocks, found.clone()).expect("all answer");
                    (0, format!("SHOAL_DIFF_SEED={seed}\n{}{}", cluster::transcript(&blocks), found.text))
                };
                mistakes.entry(found.kind.clone()).or_insert_with(report).0 += 1;
            }
        }
        seed += 1;
    }
    println!("{} sequences; one node differs too in {}\n{}", seed - first, shared.len(), shared.concat());
    verdict(&mistakes);
    // A script hides known differences now and then: it drops their replies, or ends with their errors.
    assert!(shared.len() as u64 <= 2 + (seed - first) / 8, "one node differs from the reference too often");
}

fn compare(pair: &Pair, time: Duration) {
    let untuned = pair.tune().expect("both servers answer");
    let common = pair.commands().expect("both servers answer");
    let is_chosen = chosen_rows(pair.against);
    let allowed = |row: &Row| {
        let name = row.command().to_lowercase();
        is_chosen(row) && (common.contains(&name) || name.starts_with("nosuch"))
    };
    let first = first_seed();

    let deadline = Instant::now() + time;
    let mut mistakes = Mistakes::new();
    let (mut seed, mut steps) = (first, 0);
    while mistakes.len() < ENOUGH && (seed == first || Instant::now() < deadline) {
        let sequence = Sequence::draw(seed, Allowed { against: pair.against, row: &allowed });
        steps += sequence.steps.len();
        if let Some(found) = pair
            .play(&sequence)
            .unwrap_or_else(|e| panic!("SHOAL_DIFF_SEED={seed}: the reference fails: {e}"))
        {
            if let Some((seen, _)) = mistakes.get_mut(&found.kind()) {
                *seen += 1;
            } else {
                let (shortest, found) = shrink(pair, &sequence, found).expect("the reference answers");
                let shown: Vec<String> =
                    found.request.iter().map(|w| shoal_testkit::notation::word(w)).collect();
                let text = format!(
                    "SHOAL_DIFF_SEED={seed}\n{}  to: {}\n  reference: {}\n  subject:   {}\n",
                    shortest.text(found.at),
                    shown.join(" "),
                    found.reference,
                    found.subject
                );
                mistakes.insert(found.kind(), (1, text));
            }
        }
        seed += 1;
    }
    println!("{} sequences, {steps} requests; limits not set: {untuned:?}", seed - first);
    verdict(&mistakes);
}

fn compare_memcached<P: Protocol>(reference: &Server, subject: &Server, time: Duration) {
    let deadline = Instant::now() + time;
    let first = first_seed();
    let mut mistakes = Mistakes::new();
    let (mut seed, mut steps) = (first, 0);
    while mistakes.len() < ENOUGH && (seed == first || Instant::now() < deadline) {
        let requests = drawn::draw::<P>(seed);
        steps += requests.len();
        if let Some(found) = P::play(&requests, reference, subject).expect("the reference answers") {
            let kind = P::kind(&requests[found.at], &found);
            if let Some((seen, _)) = mistakes.get_mut(&kind) {
                *seen += 1;
            } else {
                let shortest = drawn::shortest::<P>(&requests, found, reference, subject);
                let text = format!("SHOAL_DIFF_SEED={seed}\n{}", shortest.expect("the reference answers"));
                mistakes.insert(kind, (1, text));
            }
        }
        seed += 1;
    }
    println!("{} sequences, {steps} requests", seed - first);
    verdict(&mistakes);
}

/// The first seed.
fn first_seed() -> u64 {
    env::var("SHOAL_DIFF_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or(1)
}

/// For each kind of difference, the number of occurrences and a report of the first one.
type Mistakes = BTreeMap<String, (u64, String)>;

fn verdict(mistakes: &Mistakes) {
    let report: Vec<String> = mistakes
        .iter()
        .map(|(kind, (seen, text))| format!("--- {kind} (seen {seen} times)\n{text}"))
        .collect();
    assert!(mistakes.is_empty(), "{} different mistakes\n{}", mistakes.len(), report.join("\n"));
}
