//! Clusters whose nodes die, pause, slow down or are cut off, and how they recover.

mod catching_up;
mod clocks;
mod cut_off;
mod cuts;
mod failover;
mod machine;
pub mod once;
mod outage;
mod overload;
mod paused;
mod probation;
mod recovery;
mod surroundings;
