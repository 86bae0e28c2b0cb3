//! The checker of real processes under faults: clients record what they see while nodes fail, and that history is judged.
//!
//! `driver.rs` runs the clients of a [`driver::Workload`] and reports what is wrong. `connection.rs` judges how their
//! connections break, by one rule for all workloads. `nodes.rs` has the faults, and `campaign.rs` causes one after the other.
//!
//! The workloads are `delivery.rs`, `mixed.rs`, `registers.rs`, `serializable.rs`, `transfers.rs` and `requests/contention/load.rs`.

mod campaign;
mod checker;
pub mod connection;
mod delivery;
pub mod driver;
mod mixed;
pub mod nodes;
mod registers;
mod serializable;
mod transfers;
