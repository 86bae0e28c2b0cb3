//! The servers that speak RESP and that Shoal is compared with.

use std::io;

use shoal_testkit::Server;

/// A server whose replies are correct by definition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reference {
    /// redis-server 7.0, which Debian 12 has.
    Redis7,
    /// Redis 8.8.
    Redis8,
    /// Valkey 9.1.
    Valkey9,
}

// The sets of servers for which a row or a known difference holds.
pub const ALL: &[Reference] = &[Reference::Redis7, Reference::Redis8, Reference::Valkey9];
pub const NEWER: &[Reference] = &[Reference::Redis8, Reference::Valkey9];
pub const REDIS: &[Reference] = &[Reference::Redis7, Reference::Redis8];
pub const REDIS_7: &[Reference] = &[Reference::Redis7];
pub const REDIS_8: &[Reference] = &[Reference::Redis8];
pub const VALKEY_9: &[Reference] = &[Reference::Valkey9];

impl Reference {
    /// Starts the server.
    pub fn start(self) -> io::Result<Server> {
        let program = match self {
            Reference::Redis7 => "redis-server",
            Reference::Redis8 => "redis-server-8",
            Reference::Valkey9 => "valkey-server",
        };
        Server::like_redis(program, &[])
    }
}
