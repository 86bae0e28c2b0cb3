//! Configuring, starting and stopping nodes, and the reference pages.

mod check_config;
pub mod compose;
mod configure;
mod containers;
mod edits;
mod first_steps;
mod lifecycle;
pub mod reference;
mod shared_settings;
