//! The wire protocols of Shoal: parsing requests, writing replies. This crate has no sockets, clocks or async
//! runtime.

pub mod memcache;
pub mod resp;
pub mod state_server;
