//! `--nodes`: a cluster of child processes, which a test can kill and start again.
//!
//! Each member ends when its pipe to this process closes, so none outlives it.

use super::Server;
use super::child::{Access, Child, Role, Seat};
use super::lone::{self, random_word};
use super::options::Options;
use super::protocol::{Instruction, NodeStatus, Status};
use crate::config::{Config, id};
use crate::error::Error;
use crate::os;
use crate::server::free_port::FreePort;
use futures_util::future::try_join_all;
use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout_at};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const REAP_INTERVAL: Duration = Duration::from_millis(500);
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// How long the members may make no progress in forming their cluster or making it whole.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Cluster<'a> {
    options: &'a Options,
    members: Vec<Member>,
    /// The directory of the members' directories, unless the user has named one.
    temporary: Option<PathBuf>,
    /// Keeps other programs from getting the ports of a member that is down.
    ports: Vec<FreePort>,
    socket: Option<String>,
}

struct Member {
    seat: Seat,
    address: SocketAddr,
    url: String,
    child: Option<Child>,
}

impl<'a> Cluster<'a> {
    /// `access` is for the first member.
    pub(super) async fn start(
        options: &'a Options,
        config: &Config,
        access: Option<Access>,
    ) -> Result<Cluster<'a>, Error> {
        if let Some(named) = [id::JOIN, id::CLUSTER_PORT].into_iter().find(|id| config.is_named(*id)) {
            return Err(Error::Conflict(format!(
                "--nodes forms a cluster of its own, so it takes no {}",
                named.name()
            )));
        }
        lone::preset(config);
        let socket = config.path(id::UNIXSOCKET).map(|path| path.display().to_string());
        let mut cluster =
            Cluster { options, members: Vec::new(), temporary: None, ports: Vec::new(), socket };
        cluster.assign_seats(config, access)?;
        for index in 0..options.nodes {
            cluster.spawn(index)?;
        }
        cluster.settle().await?;
        Ok(cluster)
    }

    fn assign_seats(&mut self, config: &Config, access: Option<Access>) -> Result<(), Error> {
        let base = match config.path(id::DIR).filter(|_| config.is_named(id::DIR)) {
            Some(dir) => dir,
            None => {
                self.temporary.insert(std::env::temp_dir().join(format!("shoal-{}", random_word()?))).clone()
            }
        };
        let named_port = lone::main_port(config).map(|id| config.int(id) as u16).filter(|port| *port != 0);
        let mut first_port = named_port.or(access.as_ref().map(|access| access.port));
        let password = access.map_or_else(random_word, |access| Ok(access.password))?;
        let secret = random_word()?;
        let mut addresses = Vec::new();
        for index in 0..self.options.nodes {
            let dir = base.join(format!("node-{index}"));
            os::create_private_dir(&dir).map_err(|source| Error::Write { path: dir.clone(), source })?;
            let for_clients = FreePort::find(config, id::PORT)?;
            let for_members = FreePort::find(config, id::CLUSTER_PORT)?;
            let port = first_port.take().unwrap_or(for_clients.port());
            let cluster_port = for_members.port();
            let address = SocketAddr::new(for_clients.ip(), port);
            addresses.push(format!("{address}@{cluster_port}"));
            self.ports.extend([for_clients, for_members]);
            let access = Access { port, password: password.clone() };
            let seat = Seat {
                index,
                access,
                cluster_port,
                secret: secret.clone(),
                dir,
                is_temporary: self.temporary.is_some(),
                members: Vec::new(),
            };
            self.members.push(Member { seat, address, url: String::new(), child: None });
        }
        for member in &mut self.members {
            member.seat.members.clone_from(&addresses);
        }
        Ok(())
    }

    fn member(&mut self, index: usize) -> Result<&mut Member, Error> {
        let last = self.members.len() - 1;
        let member = self.members.get_mut(index);
        member
            .ok_or_else(|| Error::Failed(format!("there is no member {index}: they count from 0 to {last}")))
    }

    fn spawn(&mut self, index: usize) -> Result<(), Error> {
        let options = self.options;
        let member = self.member(index)?;
        if member.child.is_some() {
            return Err(Error::Failed(format!("member {index} is running")));
        }
        member.child = Some(Child::spawn(&mut Role::Member(member.seat.clone()).command(options)?)?);
        Ok(())
    }

    async fn restart(&mut self, index: usize) -> Result<(), Error> {
        self.spawn(index)?;
        self.members[index].listens().await
    }

    fn running(&mut self, index: usize) -> Result<&mut Child, Error> {
        self.member(index)?
            .child
            .as_mut()
            .ok_or_else(|| Error::Failed(format!("member {index} is not running")))
    }

    /// Forgets the members that have ended without an order, as by SHUTDOWN or a signal.
    async fn reap(&mut self) {
        for member in &mut self.members {
            if let Some(mut child) = member.child.take_if(|child| child.pid().is_none())
                && let Err(error) = child.wait().await
            {
                tracing::warn!("member {}: {}", member.seat.index, crate::error::chain(&error));
            }
        }
    }

    /// Waits until the running members serve, unless they are too few for that.
    async fn settle(&mut self) -> Result<(), Error> {
        let running = self.members.iter().filter(|member| member.child.is_some()).count();
        if running <= self.members.len() / 2 {
            return Ok(());
        }
        let mut obstacle = "a member does not answer".to_string();
        let mut seen = HashSet::new();
        let mut deadline = Instant::now() + SETTLE_TIMEOUT;
        while Instant::now() < deadline {
            let asked = try_join_all(self.members.iter_mut().map(|member| member.obstacle(running)));
            let Ok(answers) = timeout_at(deadline, asked).await else { break };
            let Some(first) = answers?.into_iter().flatten().next() else { return Ok(()) };
            // An obstacle tells how much is left to do, so a new one means progress.
            if seen.insert(first.clone()) {
                deadline = Instant::now() + SETTLE_TIMEOUT;
            }
            obstacle = first;
            sleep(CHECK_INTERVAL).await;
        }
        Err(Error::Failed(format!(
            "the cluster is not whole, and has made no progress for {SETTLE_TIMEOUT:?}: {obstacle}"
        )))
    }

    fn children(&mut self) -> impl Iterator<Item = &mut Child> {
        self.members.iter_mut().filter_map(|member| member.child.as_mut())
    }

    /// Kills the members, and removes their files if those are temporary.
    fn clean_up(&mut self) -> Result<(), Error> {
        self.children().for_each(Child::kill);
        let Some(path) = self.temporary.take().filter(|path| path.exists()) else { return Ok(()) };
        std::fs::remove_dir_all(&path).map_err(|source| Error::Write { path, source })
    }
}

impl Member {
    /// Waits until it accepts clients. Without a majority, that is as far as it gets.
    async fn listens(&mut self) -> Result<(), Error> {
        while TcpStream::connect(self.address).await.is_err() {
            if let Some(mut child) = self.child.take_if(|child| child.pid().is_none()) {
                return child.wait().await;
            }
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// What keeps its cluster of `running` members from being settled, in its view.
    async fn obstacle(&mut self, running: usize) -> Result<Option<String>, Error> {
        let Some(child) = &mut self.child else { return Ok(None) };
        child.send(&format!("check {running}"));
        let answer = child
            .answer()
            .await
            .map_err(|error| Error::Failed(format!("member {}: {error}", self.seat.index)));
        match answer? {
            Ok(status) => {
                self.url = status.url;
                Ok(None)
            }
            Err(obstacle) => Ok(Some(obstacle)),
        }
    }
}

impl Server for Cluster<'_> {
    fn status(&self) -> Status {
        let of_member = |member: &Member| NodeStatus {
            url: member.url.clone(),
            pid: member.child.as_ref().and_then(Child::pid),
        };
        Status::new(self.members.iter().map(of_member).collect(), self.socket.clone())
    }

    async fn obey(&mut self, order: Instruction) -> Result<(), Error> {
        self.reap().await;
        match order {
            Instruction::Kill(index) => {
                self.running(index)?.kill();
                self.members[index].child = None;
                Ok(())
            }
            Instruction::Stop(index) => {
                let child = self.running(index)?;
                child.quit();
                child.wait().await
            }
            Instruction::Start(index) => {
                self.restart(index).await?;
                self.settle().await
            }
            Instruction::Check { .. } => self.settle().await,
            Instruction::Advance { .. } => Err(Error::Failed(crate::state::time::NOT_ALONE.into())),
        }
    }

    /// It goes on without any member, as they can be started again.
    async fn ended(&mut self) -> Result<(), Error> {
        loop {
            sleep(REAP_INTERVAL).await;
            self.reap().await;
            // Nobody can order a shared cluster to start a member.
            if self.options.shared.is_some()
                && let Some(index) = self.members.iter().position(|member| member.child.is_none())
                && let Err(error) = self.restart(index).await
            {
                tracing::warn!("member {index} cannot start again: {}", crate::error::chain(&error));
                sleep(RESTART_DELAY).await;
            }
        }
    }

    async fn stop(mut self) -> Result<(), Error> {
        self.reap().await;
        let mut saved = Ok(());
        if self.temporary.is_none() {
            self.children().for_each(Child::quit);
            for child in self.children() {
                saved = saved.and(child.wait().await);
            }
        }
        saved.and(self.clean_up())
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.clean_up() {
            tracing::warn!("{}", crate::error::chain(&error));
        }
    }
}
