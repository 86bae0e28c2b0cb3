//! The Helm chart in `conf/chart`: what it renders, what Kubernetes makes of that, and how its pods behave.

mod api_server;
mod changes;
mod helm;
mod pods;
mod rendering;
