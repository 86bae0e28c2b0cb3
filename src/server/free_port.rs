//! Lets the kernel choose a port before a node starts, as directives and other members need its number.

use super::listen::bound;
use super::listeners::{Unavailable, at_each_address};
use crate::config::Config;
use crate::config::table::Id;
use socket2::Socket;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// A port that a node can listen on. While this exists, Linux chooses it for no other socket.
pub(crate) struct FreePort {
    address: SocketAddr,
    _reservation: Option<Socket>,
}

impl FreePort {
    /// A port of the first address of `bind`. An error names the `directive`.
    pub(crate) fn find(config: &Config, directive: Id) -> Result<FreePort, Unavailable> {
        let mut found = None;
        at_each_address(config, directive, 0, |at| {
            if found.is_none() {
                found = Some(FreePort::at(at)?);
            }
            Ok(())
        })?;
        found.ok_or_else(|| Unavailable {
            directive: directive.name(),
            address: "any address of `bind`".into(),
            source: io::ErrorKind::AddrNotAvailable.into(),
        })
    }

    fn at(any_port: SocketAddr) -> io::Result<FreePort> {
        let socket = bound(any_port, false)?;
        let address = socket.local_addr()?.as_socket().expect("it is an IP socket");
        // Other systems would refuse the port to the node too. They hand out ports in turn, so it is not chosen again soon.
        let can_stay = bound(address, false).is_ok();
        Ok(FreePort { address, _reservation: can_stay.then_some(socket) })
    }

    pub(crate) fn port(&self) -> u16 {
        self.address.port()
    }

    /// The address by which this machine reaches it.
    pub(crate) fn ip(&self) -> IpAddr {
        reachable(self.address.ip())
    }
}

/// The address by which this machine reaches a socket that listens on `ip`.
pub(crate) fn reachable(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    }
}
