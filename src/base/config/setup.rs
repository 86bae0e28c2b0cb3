//! Builds and checks a configuration, before threads share it.

use super::table::Id;
use super::value::Reason;
use super::{
    Config, NO_CLUSTER_PORT, PORTS, encoding, file, id, memcached, optional, parse, parse_given, secrets,
    to_bytes,
};
use crate::error::{Error, Place};
use crate::os;
use std::path::Path;

impl Config {
    /// Reads a configuration file. Directives that it does not contain keep their defaults.
    pub fn load(path: impl AsRef<Path>) -> Result<Config, Error> {
        let mut config = Config::default();
        file::load(&mut config, path.as_ref())?;
        memcached::finish(&mut config)?;
        config.check()?;
        Ok(config)
    }

    /// Sets one directive like a line in a file: `set("save", "900 1")`. For embedding and tests. Any
    /// directive may be set; call [`Config::check`] afterwards.
    pub fn set(&mut self, name: &str, value: &str) -> Result<&mut Config, Error> {
        file::apply(self, &Place::Program, &[name.to_string(), encoding::to_text(value.as_bytes())], 0)?;
        Ok(self)
    }

    /// Has CONFIG REWRITE refused, as for a node that has no file.
    #[doc(hidden)]
    pub fn forget_file(&mut self) {
        self.file = None;
    }

    /// Has a directive that names a file go on meaning it when `dir` changes.
    #[doc(hidden)]
    pub fn make_absolute(&self, id: Id) {
        if let Some(path) = self.path(id) {
            self.show(id, &encoding::to_text(path.as_os_str().as_encoded_bytes()));
        }
    }

    /// Leaves the node without a directory: it finds no file by a relative path, and can write none.
    #[doc(hidden)]
    pub fn remove_dir(&mut self) {
        self.show(id::DIR, os::NO_DIR);
    }

    /// Checks that the directives are consistent with each other, and need no cargo feature that is off.
    pub fn check(&self) -> Result<(), Error> {
        for id in Id::all() {
            optional::check(id, &self.value(&self.texts.read(), id))
                .map_err(|reason| Error::Conflict(format!("{}: {reason}", id.name())))?;
        }
        for id in Id::all().filter(|id| id.row().sensitive) {
            secrets::check_unpublished(id, self.text(id).as_bytes())
                .map_err(|reason| Error::Conflict(format!("{}: {reason}", id.name())))?;
        }
        if self.flag(id::CLUSTER_ENABLED) && !self.text(id::REPLICAOF).is_empty() {
            return Err(Error::Conflict("replicaof directive not allowed in cluster mode".into()));
        }
        self.check_gateway(None).map_err(|(id, why)| Error::Conflict(format!("{}: {why}", id.name())))?;
        for (place, &port) in PORTS.iter().enumerate() {
            let number = self.int(port);
            if let Some(&other) =
                PORTS[..place].iter().find(|&&other| number != 0 && self.int(other) == number)
            {
                let (port, other) = (port.name(), other.name());
                return Err(Error::Conflict(format!(
                    "{other} and {port} are both {number}: one of them must change"
                )));
            }
        }
        self.upstreams().map_err(Error::Conflict)?;
        self.check_caches().map_err(Error::Conflict)
    }

    /// Checks that a gateway has a cluster to follow, and is asked for nothing that only members do, by its files or by a `change`.
    #[doc(hidden)]
    pub fn check_gateway(&self, change: Option<&super::ConfigChange>) -> Result<(), (Id, &'static str)> {
        const NO_DATA: &str = "a gateway holds no data and writes no files: set this at the cluster's nodes";
        let is_set = |id| !self.text(id).is_empty();
        let wrong = [
            (id::JOIN, !is_set(id::JOIN), "a gateway needs the addresses of its cluster's nodes"),
            (
                id::WITNESS,
                self.flag(id::WITNESS),
                "a witness votes and a gateway does not, so a node cannot be both",
            ),
            // A change is meant for the cluster.
            (id::SAVE, change.is_none() && self.is_named(id::SAVE) && is_set(id::SAVE), NO_DATA),
            (id::APPENDONLY, change.is_none() && self.flag(id::APPENDONLY), NO_DATA),
            // Whoever sends this means the data, and would only limit the gateway's requests.
            (
                id::MAXMEMORY,
                change.is_some_and(|change| change.touches(id::MAXMEMORY)),
                "a gateway holds no data: use CLUSTER EACH CONFIG SET to set this at the nodes",
            ),
        ];
        let first = wrong.into_iter().find(|(_, is_wrong, _)| *is_wrong && self.flag(id::GATEWAY));
        first.map_or(Ok(()), |(id, _, why)| Err((id, why)))
    }

    /// Checks that other nodes could reach this one, and that no file has two uses. A lone node may start without that.
    pub(super) fn check_listeners(&self) -> Result<(), Error> {
        let is_cluster_port = |port: &Id| {
            *port != id::CLUSTER_PORT && self.cluster_port().map(i64::from) == Some(self.int(*port))
        };
        let files = [
            id::UNIXSOCKET,
            id::MEMCACHED_UNIXSOCKET,
            id::LOGFILE,
            id::PIDFILE,
            id::DBFILENAME,
            id::APPENDDIRNAME,
        ];
        let shared = files.iter().enumerate().find_map(|(at, file)| {
            let path = self.path(*file).filter(|path| path != Path::new("/dev/null"))?;
            let other = files[at + 1..].iter().find(|other| self.path(**other).as_ref() == Some(&path))?;
            Some((file.name(), other.name()))
        });
        Err(Error::Conflict(if let Some(port) = PORTS.into_iter().find(is_cluster_port) {
            let (name, number) = (port.name(), self.int(port));
            format!(
                "{name} and cluster-port, which is port + 10000 unless it is set, are both {number}: one of them must change"
            )
        } else if self.cluster_port().is_none() && !self.text(id::JOIN).is_empty() && !self.flag(id::GATEWAY)
        {
            NO_CLUSTER_PORT.into()
        } else if let Some((file, other)) = shared {
            format!("{file} and {other} are the same file: one of them must change")
        } else {
            return Ok(());
        }))
    }

    /// Parses and stores the words of a directive.
    pub(super) fn assign(&mut self, id: Id, words: &[&str]) -> Result<(), Reason> {
        let value = parse(id, words, &self.texts.read()[id.place()])?;
        optional::check(id, &value)?;
        self.store(&mut self.texts.write(), id, value);
        self.named[id.place()] = true;
        self.named_later[id.place()] = true;
        let is_closed = self.avoids_plain_tcp(&self.texts.read());
        self.preset(id::MEMCACHED_PORT, if is_closed { "0" } else { id::MEMCACHED_PORT.row().default });
        Ok(())
    }

    /// Gives a directive another default: the `value` applies unless the directive is named.
    #[doc(hidden)]
    pub fn preset(&self, id: Id, value: &str) {
        if !self.is_named(id) {
            let value = parse_given(id, &to_bytes(value), "").expect("a default is valid");
            self.store(&mut self.texts.write(), id, value);
        }
    }
}
