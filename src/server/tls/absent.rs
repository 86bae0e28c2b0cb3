//! The setup of TLS without the feature `tls`. The configuration has refused the `tls-` directives, so there is nothing to
//! load. Connections to other servers that want TLS are refused here.

use crate::config::optional::NO_TLS;
use crate::config::table::Id;
use crate::config::{Config, ConfigChange, id};
use crate::error::Error;
use crate::server::listeners::Listeners;
use crate::state::State;
use crate::tls::{ServerStream, TlsConnector};

pub(crate) struct Tls;

impl Tls {
    pub(crate) fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    pub(crate) fn install(self, _: &State, _: &Listeners, _: &mut [u8; 32]) {}
}

pub(crate) fn touched(_: &ConfigChange) -> Option<Id> {
    None
}

pub(crate) fn load(_: &Config) -> Result<Tls, Error> {
    Ok(Tls)
}

pub(crate) fn user_names<S>(_: &Config, _: &ServerStream<S>) -> std::io::Result<Vec<String>> {
    Ok(Vec::new())
}

pub(crate) fn note_outgoing(_: &State) {}

pub(crate) fn connector(_: &Config) -> Result<TlsConnector, Error> {
    Err(Error::Conflict(format!("cannot connect with TLS: {NO_TLS}")))
}

pub(crate) fn for_upstreams(config: &Config) -> Result<Option<TlsConnector>, Error> {
    let upstreams = config.upstreams().map_err(Error::Conflict)?;
    if upstreams.iter().flatten().any(|settings| settings.is_tls) {
        return Err(Error::Tls { directive: id::UPSTREAM_TLS.name().into(), reason: NO_TLS.into() });
    }
    Ok(None)
}

pub(crate) mod reload {
    use super::{Listeners, State};
    use std::sync::Arc;

    pub(crate) async fn run(_: Arc<State>, _: Arc<Listeners>) {}
}
