//! Runs every codec on its fuzz corpus and on mutations of it, with the checks of the fuzz targets.

use std::path::Path;

#[path = "../fuzz/checks/memcache.rs"]
mod memcache;
#[path = "../fuzz/checks/memcache_binary.rs"]
mod memcache_binary;
#[path = "../fuzz/checks/replication.rs"]
mod replication;
#[path = "../fuzz/checks/resp_reply.rs"]
mod resp_reply;
#[path = "../fuzz/checks/resp_request.rs"]
mod resp_request;

/// Texts that mean something to RESP.
const RESP: &[&[u8]] =
    &[b"\r\n", b"*2\r\n", b"$3\r\n", b"|1\r\n", b"%1\r\n", b"\r", b"-1", b"\"", b"\\x4", b"99999999999"];
/// Texts that mean something to the memcached text protocol.
const MEMCACHE: &[&[u8]] = &[
    b"\r\n",
    b"\n",
    b" ",
    b"noreply",
    b"set a 0 0 2\r\n",
    b"ms a 2 ",
    b"mg a ",
    b" O1",
    b" T",
    b" b",
    b"-1",
    b"99999999999",
];

#[test]
fn resp_requests_keep_their_promises() {
    replay("resp_request", RESP, resp_request::check);
}

#[test]
fn resp_replies_keep_their_promises() {
    replay("resp_reply", RESP, resp_reply::check);
}

#[test]
fn replication_streams_keep_their_promises() {
    replay("replication", RESP, replication::check);
}

#[test]
fn memcached_requests_keep_their_promises() {
    replay("memcache", MEMCACHE, memcache::check);
}

#[test]
fn binary_memcached_requests_keep_their_promises() {
    replay("memcache_binary", &[b"\x80"], memcache_binary::check);
}

/// Runs `check` on each file of a fuzz corpus and on a fixed sequence of mutations of them.
fn replay(target: &str, tokens: &[&[u8]], check: fn(&[u8])) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target);
    let mut files: Vec<_> = folder.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let corpus: Vec<Vec<u8>> = files.iter().map(|path| std::fs::read(path).unwrap()).collect();
    assert!(corpus.len() > 10, "the corpus is in the repository");
    corpus.iter().for_each(|data| check(data));
    let mut random = fastrand::Rng::with_seed(0x5eed);
    for _ in 0..20_000 {
        let mut data = corpus[random.usize(..corpus.len())].clone();
        for _ in 0..random.usize(1..5) {
            mutate(&mut data, &corpus, tokens, &mut random);
        }
        check(&data);
    }
}

fn mutate(data: &mut Vec<u8>, corpus: &[Vec<u8>], tokens: &[&[u8]], random: &mut fastrand::Rng) {
    let at = random.usize(..=data.len());
    match random.u8(..7) {
        0 if at < data.len() => data[at] = random.u8(..),
        // Small numbers are plausible lengths.
        1 if at < data.len() => data[at] = random.u8(..40),
        2 if at < data.len() => data[at] = data[at].wrapping_add(1),
        3 => data.truncate(at),
        4 => {
            let end = (at + random.usize(..8)).min(data.len());
            data.drain(at..end);
        }
        5 => {
            let other = &corpus[random.usize(..corpus.len())];
            data.splice(at..at, other[random.usize(..=other.len())..].iter().copied());
        }
        _ => {
            let token = tokens[random.usize(..tokens.len())];
            data.splice(at..at, token.iter().copied());
        }
    }
}
