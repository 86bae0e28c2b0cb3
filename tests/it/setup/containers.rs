//! What nodes in containers need: the memory limit, addresses for clients outside, and members that go without a word.

mod addresses;
mod forgetting;
mod memory;
