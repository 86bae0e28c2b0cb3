//! Tests of Shoal's behaviour as seen by clients, with the built binary, real sockets and every command.

mod cluster;
mod cluster_admin;
mod commands;
mod compose;
mod connections;
mod cuts;
mod distributed;
mod embedded;
mod excerpts;
mod failover;
mod full_disk;
mod harness;
mod histories;
mod joining;
mod keyspace;
mod lifecycle;
mod machine;
mod memcache;
mod memcache_admin;
mod migrate;
mod outage;
mod reach;
mod tls;
mod transactions;
mod transcripts;
mod transfers;
