//! `--shared` as a program sees it: a small child that keeps the directory's server running, and starts it if need be.

use super::Server;
use super::child::{Access, Child, Role};
use super::options::Options;
use super::protocol::{Order, Status};
use super::shared::{HOLDERS, LockFile, SERVING, STARTING, STATUS, WATCH_INTERVAL, read_status};
use crate::client::Url;
use crate::error::Error;
use crate::os;
use std::fs::{File, TryLockError};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};
use tokio::time::sleep;

/// The server's warnings. It outlives the program that has started it, and so cannot use that one's standard error.
const LOG: &str = "server.log";
const LOCK_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Holder<'a> {
    options: &'a Options,
    dir: &'a Path,
    status: Status,
    _holding: LockFile,
    /// Stays open, so that the server is still seen if somebody removes the directory.
    serving: LockFile,
}

impl<'a> Holder<'a> {
    pub(super) async fn start(options: &'a Options, dir: &'a Path) -> Result<Holder<'a>, Error> {
        prepare(dir)?;
        let holding = lock(dir, HOLDERS, File::try_lock_shared).await?;
        holding.with(|file| file.set_modified(SystemTime::now()))?;
        let starting = lock(dir, STARTING, File::try_lock).await?;
        let serving = LockFile::open(dir, SERVING)?;
        let status = match (is_locked(&serving)?, read_status(&dir.join(STATUS))?) {
            (true, Some(status)) => {
                if starting.with(|file| io::read_to_string(file))? != fingerprint(options) {
                    tracing::warn!(
                        "the server of {dir:?} keeps the version and directives that it has started with"
                    );
                }
                status
            }
            (true, None) => {
                return Err(Error::Failed(format!("a server runs in {dir:?}, but its {STATUS} is gone")));
            }
            (false, None) => launch(options, dir, &starting, None).await?,
            // After a reboot, another program may have the old port.
            (false, Some(crashed)) => match launch(options, dir, &starting, access_of(&crashed)).await {
                Ok(status) => status,
                Err(_) => launch(options, dir, &starting, None).await?,
            },
        };
        Ok(Holder { options, dir, status, _holding: holding, serving })
    }
}

impl Server for Holder<'_> {
    fn status(&self) -> Status {
        self.status.clone()
    }

    async fn obey(&mut self, _: Order) -> Result<(), Error> {
        Err(Error::Failed("a shared server takes no orders, as other programs use it too".into()))
    }

    async fn ended(&mut self) -> Result<(), Error> {
        loop {
            sleep(WATCH_INTERVAL).await;
            let starting = lock(self.dir, STARTING, File::try_lock).await;
            if is_locked(&self.serving)? {
                continue;
            }
            let Some(crashed) = read_status(&self.dir.join(STATUS))? else { return Ok(()) };
            tracing::warn!("the server of {:?} has died, and is started again", self.dir);
            self.status = launch(self.options, self.dir, &starting?, access_of(&crashed)).await?;
        }
    }

    async fn stop(self) -> Result<(), Error> {
        Ok(())
    }
}

fn prepare(dir: &Path) -> Result<(), Error> {
    let metadata = os::create_private_dir(dir).and_then(|()| dir.metadata());
    // They could point this program to a server of their own.
    if os::is_writable_by_others(&metadata.map_err(|source| Error::Write { path: dir.into(), source })?) {
        return Err(Error::Conflict(format!(
            "--shared: other users may write to {dir:?}; name a directory of your own"
        )));
    }
    Ok(())
}

/// Polls, so that the wait can end with the parent.
async fn lock(dir: &Path, name: &str, how: fn(&File) -> Result<(), TryLockError>) -> Result<LockFile, Error> {
    let file = LockFile::open(dir, name)?;
    while !file.attempt(how)? {
        sleep(LOCK_INTERVAL).await;
    }
    Ok(file)
}

fn is_locked(file: &LockFile) -> Result<bool, Error> {
    let is_free = file.attempt(File::try_lock_shared)?;
    if is_free {
        file.with(File::unlock)?;
    }
    Ok(!is_free)
}

/// Starts the server, and notes in `starting` with what.
async fn launch(
    options: &Options,
    dir: &Path,
    starting: &LockFile,
    access: Option<Access>,
) -> Result<Status, Error> {
    let path = dir.join(LOG);
    let log = os::private_file().append(true).create(true).open(&path);
    let mut command = Role::Shared { dir: dir.into(), access }.command(options)?;
    command.stderr(log.map_err(|source| Error::Write { path, source })?);
    os::detached(&mut command);
    let mut child = Child::spawn(&mut command)?;
    let answer = child.answer().await?;
    child.release()?;
    let status = answer.map_err(Error::Failed)?;
    starting.with(|mut file| file.write_all(fingerprint(options).as_bytes()))?;
    Ok(status)
}

/// It has a fixed length, so a new one overwrites all of the old one.
fn fingerprint(options: &Options) -> String {
    let all = format!("{} {} {:?}", crate::process::version::line(), options.nodes, options.of_node);
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(all.as_bytes()))
}

fn access_of(status: &Status) -> Option<Access> {
    let url = Url::parse(&status.url).ok()?;
    let password = match url.password {
        Some(password) => String::from_utf8(password).ok()?,
        // The new server may have other directives, and then must not be left open.
        None => super::lone::random_word().ok()?,
    };
    Some(Access { port: url.address.port, password })
}
