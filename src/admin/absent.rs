//! The admin port without the feature `admin`. The configuration refuses `admin-port`, so its thread ends at once.

use crate::cache::host::Host;
use crate::server::listeners::Listeners;
use std::io;
use std::sync::Arc;

pub(crate) const MAX_CONNECTIONS: usize = 0;

pub(crate) fn prepare(_: Arc<Host>, _: Arc<Listeners>) -> io::Result<impl FnOnce() + Send> {
    Ok(|| ())
}
