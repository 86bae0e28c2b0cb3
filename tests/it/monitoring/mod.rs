//! What operators see: the admin port, statistics, logs and views of the whole cluster.

mod admin_port;
mod log_format;
mod statistics;
mod views;
