//! Which server of a pool has a key: the one to which twemproxy or libmemcached would have sent it.
//!
//! A server that fails keeps its keys, as with the defaults of both. One that is ejected is left out as twemproxy does it.

use super::hash::{self, Hash};
use crate::config::to_bytes;
use crate::config::upstream::{Server, Settings};
use crate::ordered::ColdSort;

/// The port that is left out of a server's name.
const MEMCACHED_PORT: u16 = 11211;
/// The points of each server on libmemcached's ring without weights.
const PLAIN_POINTS: usize = 100;

/// Maps keys to places in the list of servers.
pub(super) struct Placement {
    hash: Hash,
    tag: Option<[u8; 2]>,
    prefixes: Vec<Vec<u8>>,
    /// The places of the servers that have keys. The method chooses one of these.
    members: Vec<usize>,
    method: Method,
}

enum Method {
    /// There is one server.
    Only,
    /// Points and their servers, in ascending order. A key belongs to the first point at or above its hash.
    Ring(Vec<(u32, usize)>),
    /// Each server has a range of the remainders of the hash: where that ends, and the server.
    Remainders(Vec<(u32, usize)>),
    /// Any of so many servers may have a key.
    Anywhere(usize),
}

impl Placement {
    /// The placement on the servers with these places, of which there is at least one.
    pub(super) fn new(settings: &Settings, members: Vec<usize>) -> Placement {
        let servers: Vec<&Server> = members.iter().map(|at| &settings.servers[*at]).collect();
        let hash = hash::by_name(&settings.hash);
        let names: Vec<Vec<u8>> = servers.iter().map(|server| name(server, &settings.distribution)).collect();
        let mut order: Vec<usize> = (0..servers.len()).collect();
        let method = match &*settings.distribution {
            _ if servers.len() == 1 => Method::Only,
            "modula" => {
                // twemproxy sorts its servers.
                order.cold_sort_by_key(|at| (names[*at].len(), &names[*at]));
                remainders(&order, |at| servers[at].weight)
            }
            "libmemcached-modula" => remainders(&order, |_| 1),
            // libmemcached turns to the ring with weights as soon as a server has one.
            "libmemcached-consistent" if servers.iter().all(|server| server.weight == 1) => {
                ring(&names, |_| PLAIN_POINTS, |label| [hash(label)])
            }
            "ketama" | "libmemcached-consistent" => {
                let total: u32 = servers.iter().map(|server| server.weight).sum();
                // The rounding errors of 32-bit floats are part of the format.
                let share = |at: usize| servers[at].weight as f32 / total as f32;
                ring(&names, |at| (share(at) * 160.0 / 4.0 * servers.len() as f32) as usize, hash::md5)
            }
            _ => Method::Anywhere(servers.len()),
        };
        Placement { hash, tag: settings.hash_tag, prefixes: settings.key_prefixes.clone(), members, method }
    }

    pub(super) fn members(&self) -> &[usize] {
        &self.members
    }

    /// Whether a key may be at any server.
    pub(super) fn is_unknown(&self) -> bool {
        matches!(self.method, Method::Anywhere(_))
    }

    /// The server of `key`; a random one if it may be at any.
    #[inline]
    pub(super) fn server(&self, key: &[u8]) -> usize {
        let chosen = match &self.method {
            Method::Only => 0,
            Method::Ring(points) => {
                let hash = self.hash(key);
                points.get(points.partition_point(|(point, _)| *point < hash)).unwrap_or(&points[0]).1
            }
            Method::Remainders(ends) => {
                let remainder = self.hash(key) % ends[ends.len() - 1].0;
                ends[ends.partition_point(|(end, _)| *end <= remainder)].1
            }
            Method::Anywhere(servers) => fastrand::usize(..*servers),
        };
        self.members[chosen]
    }

    fn hash(&self, key: &[u8]) -> u32 {
        let rests = self.prefixes.iter().filter_map(|prefix| key.strip_prefix(&prefix[..]));
        let key = rests.min_by_key(|rest| rest.len()).unwrap_or(key);
        let tagged = self.tag.and_then(|[open, close]| {
            let rest = &key[memchr::memchr(open, key)? + 1..];
            Some(&rest[..memchr::memchr(close, rest).filter(|len| *len > 0)?])
        });
        if key.is_empty() { 0 } else { (self.hash)(tagged.unwrap_or(key)) }
    }
}

/// What stands for a server when keys are placed.
fn name(server: &Server, distribution: &str) -> Vec<u8> {
    match &server.name {
        Some(name) => to_bytes(name),
        // For a socket, twemproxy writes an empty port, and libmemcached 0.
        None if server.is_socket() && !distribution.starts_with("libmemcached") => {
            to_bytes(&format!("{}:", server.host))
        }
        None if server.port == MEMCACHED_PORT => server.host.clone().into_bytes(),
        None => format!("{}:{}", server.host, server.port).into_bytes(),
    }
}

fn remainders(order: &[usize], weight: impl Fn(usize) -> u32) -> Method {
    let ends = order.iter().scan(0, |end, at| {
        *end += weight(*at);
        Some((*end, *at))
    });
    Method::Remainders(ends.collect())
}

/// The ring on which each server has so many `labels`, `name-0` and so on, each of which gives some `points`.
fn ring<const N: usize>(
    names: &[Vec<u8>],
    labels: impl Fn(usize) -> usize,
    points: impl Fn(&[u8]) -> [u32; N],
) -> Method {
    let mut ring = Vec::new();
    for (at, name) in names.iter().enumerate() {
        for number in 0..labels(at) {
            let label = [name, format!("-{number}").as_bytes()].concat();
            ring.extend(points(&label).map(|point| (point, at)));
        }
    }
    ring.cold_sort();
    Method::Ring(ring)
}
