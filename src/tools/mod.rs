//! The subcommands with which an administrator sets a cluster up, and looks at it. They run no node.

pub mod init;
pub mod status;
