//! `--shared` as a program sees it: a small child that keeps the directory's server running, and starts it if need be.

use super::Server;
use super::child::{Access, Child, Role};
use super::options::Options;
use super::protocol::{Instruction, Status};
use super::shared::{
    HOLDERS, LockFile, SERVING, STARTING, STATUS, WATCH_INTERVAL, open_private, read_status,
};
use crate::client::Url;
use crate::error::Error;
use crate::os;
use percent_encoding::percent_decode_str;
use std::fs::{File, TryLockError};
use std::io::{self, Seek, Write};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};
use tokio::time::sleep;

/// The server's warnings. It outlives the program that has started it, and so cannot use that one's standard error.
const LOG: &str = "server.log";
const LOCK_INTERVAL: Duration = Duration::from_millis(10);
/// How long a server may keep its lock after it has removed its status.
const EXIT_TIME: Duration = Duration::from_secs(5);
/// How often a restart may fail in a row. The members of a crashed cluster keep their ports until they have stopped.
const MAX_FAILURES: u32 = 100;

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
        let serving = LockFile::open(dir, SERVING)?;
        let starting = await_turn(dir, &serving).await?;
        let holding = lock(dir, HOLDERS, File::try_lock_shared).await?;
        holding.with(|file| file.set_modified(SystemTime::now()))?;
        let path = dir.join(STATUS);
        let mut unlisted_since = None;
        let status = loop {
            match (is_locked(&serving)?, read_status(&path)?) {
                (true, Some(status)) => break status,
                // The server is starting or stopping.
                (true, None)
                    if path.exists()
                        || unlisted_since.get_or_insert_with(Instant::now).elapsed() < EXIT_TIME =>
                {
                    sleep(LOCK_INTERVAL).await
                }
                (true, None) => {
                    return Err(Error::Failed(format!("a server runs in {dir:?}, but its {STATUS} is gone")));
                }
                (false, crashed) => {
                    match launch(options, dir, &starting, crashed.as_ref().and_then(access_of)).await {
                        Ok(status) => break status,
                        // The server of a holder that was killed has been quicker.
                        Err(_) if is_locked(&serving)? => {}
                        // After a reboot, another program may have the old port.
                        Err(_) if crashed.is_some() => break launch(options, dir, &starting, None).await?,
                        Err(error) => return Err(error),
                    }
                }
            }
        };
        if starting.with(|mut file| file.rewind().and_then(|()| io::read_to_string(file)))?
            != fingerprint(options)
        {
            tracing::warn!("the server of {dir:?} keeps the version and directives that it has started with");
        }
        Ok(Holder { options, dir, status, _holding: holding, serving })
    }
}

impl Server for Holder<'_> {
    fn status(&self) -> Status {
        self.status.clone()
    }

    async fn obey(&mut self, _: Instruction) -> Result<(), Error> {
        Err(Error::Failed("a shared server takes no orders, as other programs use it too".into()))
    }

    async fn ended(&mut self) -> Result<(), Error> {
        let mut failures = 0;
        loop {
            sleep(WATCH_INTERVAL).await;
            let starting = lock(self.dir, STARTING, File::try_lock).await;
            if is_locked(&self.serving)? {
                failures = 0;
                continue;
            }
            // A directory that was made anew has a server and holders of its own.
            if !self.dir.join(STATUS).exists() || is_locked(&LockFile::open(self.dir, SERVING)?)? {
                return Ok(());
            }
            match launch(self.options, self.dir, &starting?, access_of(&self.status)).await {
                Ok(_) => tracing::warn!("the server of {:?} has died, and was started again", self.dir),
                Err(_) if failures < MAX_FAILURES => failures += 1,
                Err(error) => return Err(error),
            }
        }
    }

    async fn stop(self) -> Result<(), Error> {
        Ok(())
    }
}

fn prepare(dir: &Path) -> Result<(), Error> {
    if dir.is_file() {
        return Err(Error::Conflict(format!("--shared: {dir:?} is not a directory")));
    }
    let metadata = os::create_private_dir(dir).and_then(|()| dir.metadata());
    // They could point this program to a server of their own.
    if os::is_writable_by_others(&metadata.map_err(|source| Error::Write { path: dir.into(), source })?) {
        return Err(Error::Conflict(format!(
            "--shared: other users may write to {dir:?}; name a directory of your own, with the mode 700"
        )));
    }
    Ok(())
}

/// Locks [`STARTING`] for a new holder. A crashed server is left to its holders, as it has to return at the URL that they have.
async fn await_turn(dir: &Path, serving: &LockFile) -> Result<LockFile, Error> {
    loop {
        let starting = lock(dir, STARTING, File::try_lock).await?;
        let has_crashed = !is_locked(serving)? && dir.join(STATUS).exists();
        if !has_crashed || LockFile::open(dir, HOLDERS)?.attempt(File::try_lock)? {
            return Ok(starting);
        }
        drop(starting);
        sleep(WATCH_INTERVAL).await;
    }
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
        file.with(os::unlock)?;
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
    let log = open_private(&path, os::private_file().append(true).create(true));
    let mut command = Role::Shared(access).command(options)?;
    command.stderr(log.map_err(|source| Error::Write { path, source })?);
    starting.with(|mut file| file.rewind().and_then(|()| file.write_all(fingerprint(options).as_bytes())))?;
    let mut child = Child::spawn(&mut command)?;
    let answer = child.answer().await?;
    child.release()?;
    answer.map_err(Error::Failed)
}

/// It has a fixed length, so a new one overwrites all of the old one.
fn fingerprint(options: &Options) -> String {
    let all = format!("{} {} {:?}", crate::process::version::line(), options.nodes, options.of_node);
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(all.as_bytes()))
}

fn access_of(status: &Status) -> Option<Access> {
    if let Some(rest) = status.url.strip_prefix("unix://:") {
        let password = percent_decode_str(rest.split_once('@')?.0).decode_utf8().ok()?;
        return Some(Access { port: 0, password: password.into() });
    }
    let url = Url::parse(&status.url).ok()?;
    let password = match url.password {
        Some(password) => String::from_utf8(password).ok()?,
        // The new server may have other directives, and then must not be left open.
        None => super::lone::random_word().ok()?,
    };
    Some(Access { port: url.address.port, password })
}
