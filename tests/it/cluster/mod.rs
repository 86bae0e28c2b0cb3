//! Running a cluster: its members, gateways, local reads and regions.

mod admin;
mod basics;
mod clones;
pub mod gateways;
mod interrupted;
pub mod joining;
mod local_reads;
mod membership;
mod reach;
mod regions;
mod scans;
