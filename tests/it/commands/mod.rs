//! What commands reply and do, for each type of value.

mod details;
mod json;
pub mod keyspace;
mod migrate;
pub mod modules;
mod newer_commands;
mod search;
mod transcripts;
