//! The versions of Redis and Valkey that a node reports.

/// The Redis version whose behaviour clients and scripts may expect, as text and as a number. 7.4 introduced
/// the expiry of hash fields and is the oldest version for which redis-py supports client-side caching.
pub const REDIS_VERSION: (&str, i64) = ("7.4.0", 0x0007_0400);

/// The Valkey version up to which commands are supported, as text and as a number.
pub const VALKEY_VERSION: (&str, i64) = ("9.0.0", 0x0009_0000);
