//! Tests of Shoal's behaviour as seen by clients, with the built binary, real sockets and every command.

mod applications;
mod clients;
mod cluster;
mod commands;
mod costs;
mod failures;
mod harness;
mod histories;
mod limits;
mod memory;
mod migration;
mod monitoring;
mod operator;
mod packages;
mod persistence;
mod requests;
mod scripting;
mod security;
mod setup;
mod upgrade;
