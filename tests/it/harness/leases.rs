//! Lease times for tests that share a machine. With the default of half a second, a node that other tests keep waiting may
//! lose its lease. Each constant is one argument, so that it fits into any list of directives.
//!
//! A test that reckons with the length of a lease sets that itself.

/// The maximum, for tests that a failover would spoil, and for those that load the machine heavily.
pub const LONGEST_LEASE: &str = "--cluster-lease-time 5000";

/// Outlasts the stalls of a busy machine, and ends sooner if a test stops a node.
pub const LONG_LEASE: &str = "--cluster-lease-time 3000";

/// Outlasts the usual stalls, and is short enough for tests that wait for failovers.
pub const MODERATE_LEASE: &str = "--cluster-lease-time 2000";
