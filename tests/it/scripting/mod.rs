//! Lua scripts and functions, on one node and across several.

mod function_state;
mod parallel_scripts;
mod sandbox;
mod script_errors;
pub mod scripts;
mod undo;
