//! One run of an import, from its full sync to the cut-over or a failure: what its tasks share.

use super::recorder::{Recorder, Request};
use super::shard::{Fate, Shard};
use super::writer::Writer;
use super::{cluster, scan, standby};
use crate::client::deployment::Deployment;
use crate::client::{Address, Client, ClientError, Endpoint};
use crate::config::id;
use crate::os::{AsyncLocalStream, LocalStream};
use crate::server::tls;
use crate::state::State;
use crate::state::import::{Phase, Plan, Progress};
use crate::text::error_code::ErrorCode;
use crate::transport::LOOKUP_TIMEOUT;
use crate::worker::tasks::erased;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::runtime::LocalOptions;
use tokio::sync::{Mutex, mpsc, oneshot};

/// How often the progress is published.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);
/// The pause before the source is tried again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long to wait for a reply on connections that carry no replication stream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How the source is followed.
#[derive(Clone, Debug)]
pub(super) enum Method {
    Psync,
    /// With PSYNC at each shard of a cluster.
    Cluster,
    /// With SCAN, DUMP and key events, as the source has refused PSYNC with these words.
    Scan(String),
}

/// Why a session ends before the cut-over. The texts are printable.
#[derive(Debug)]
pub(super) enum End {
    /// It is unknown what has been applied, or the source is another one.
    Restart(String),
    /// The data would differ from the source's, and trying again would not help.
    Stop(String),
    Switch(Method),
    /// The source is one that cannot be followed at all.
    Unfit(String),
}

/// Why the work with the source is interrupted.
pub(super) enum Break {
    /// Another connection may do.
    Link(String),
    End(End),
}

impl From<ClientError> for Break {
    fn from(error: ClientError) -> Break {
        let needs_password =
            matches!(&error, ClientError::Refused(text) if ErrorCode::of(text) == ErrorCode::NoAuth);
        Break::Link(if needs_password { format!("{error} Set masterauth.") } else { error.to_string() })
    }
}

impl From<End> for Break {
    fn from(end: End) -> Break {
        Break::End(end)
    }
}

/// What a session starts with.
pub(super) struct Setup {
    pub(super) state: Arc<State>,
    pub(super) requests: mpsc::UnboundedSender<Request>,
    /// The id under which it writes.
    pub(super) client: u64,
    pub(super) method: Method,
    /// Whether the import has begun to replace the data. Before that, a cut-over simply calls it off.
    pub(super) has_begun: Arc<AtomicBool>,
}

/// What the tasks of a session share.
pub(super) struct Session {
    pub(super) state: Arc<State>,
    pub(super) has_begun: Arc<AtomicBool>,
    pub(super) recorder: Recorder,
    /// Held from the first request of a batch until its last reply.
    pub(super) writer: Mutex<Writer>,
    pub(super) shards: RefCell<Vec<Rc<Shard>>>,
    /// The progress, apart from that of `shards`.
    pub(super) progress: RefCell<Progress>,
}

/// Runs a session, which writes to `socket`, until it has `ended` or nobody waits for that.
pub(super) fn run(setup: Setup, socket: LocalStream, mut ended: oneshot::Sender<Result<(), End>>) {
    let failed = |error| End::Restart(format!("cannot begin: {error}"));
    let runtime =
        match tokio::runtime::Builder::new_current_thread().enable_all().build_local(LocalOptions::default())
        {
            Ok(runtime) => runtime,
            Err(error) => return drop(ended.send(Err(failed(error)))),
        };
    let outcome = runtime.block_on(erased(async {
        let Setup { state, requests, client, method, has_begun } = setup;
        let own = Client::over(AsyncLocalStream::from_std(socket).map_err(failed)?, Duration::MAX);
        let session = Rc::new(Session {
            writer: Mutex::new(Writer::new(Arc::clone(&state), own)),
            recorder: Recorder::new(&state, requests),
            shards: RefCell::default(),
            progress: RefCell::new(Progress { client, ..Progress::default() }),
            state,
            has_begun,
        });
        let until_cut_over = async {
            follow(&session, method).await?;
            session.recorder.check_cut_over(&session).await
        };
        tokio::select! {
            outcome = until_cut_over => outcome,
            Err(end) = session.recorder.run(&session) => Err(end),
            () = session.report() => Ok(()),
            () = ended.closed() => Ok(()),
        }
    }));
    runtime.shutdown_timeout(LOOKUP_TIMEOUT);
    let _ = ended.send(outcome);
}

async fn follow(session: &Rc<Session>, method: Method) -> Result<(), End> {
    let (source, record) = (session.source(), session.recorder.record().await);
    if let Some(why) = record.distrust.filter(|_| record.source == source.to_string()) {
        return if session.is_ending() { Ok(()) } else { Err(End::Stop(why)) };
    }
    let is_redirected = async {
        session.state.import.changes.wait_for(|_| session.source() != source).await;
        Err(End::Restart("REPLICAOF has named another source".into()))
    };
    match method {
        Method::Psync => follow_server(session).await,
        Method::Cluster => tokio::select! {
            outcome = cluster::follow(session) => outcome,
            outcome = is_redirected => outcome,
        },
        Method::Scan(refusal) => tokio::select! {
            outcome = scan::follow(session, &refusal) => outcome,
            outcome = is_redirected => outcome,
        },
    }
}

/// Follows a server that sends all keys in one stream.
async fn follow_server(session: &Rc<Session>) -> Result<(), End> {
    let shard = session.add_shard(None, session.source());
    let steer = async {
        let mut named = session.source();
        loop {
            let seen = session.state.import.changes.get();
            shard.change(|shard| {
                if std::mem::replace(&mut named, session.source()) != named {
                    shard.address = named.clone();
                }
                shard.fate = if session.is_ending() { Fate::CutOver } else { Fate::Follow };
            });
            session.state.import.changes.wait_for(|changes| changes != seen).await;
        }
    };
    tokio::select! {
        outcome = shard.follow(session) => outcome,
        never = steer => never,
        Err(end) = standby::steer(session, &shard) => Err(end),
    }
}

/// How to connect to the node of the source at `address`.
pub(super) fn endpoint(state: &State, address: Address) -> Result<Endpoint, String> {
    let login = state.import_login();
    let tls = login.is_tls.then(|| tls::connector(&state.config)).transpose();
    let tls = tls.map_err(|error| crate::error::chain(&error))?;
    let source = state.config.text(id::BIND_SOURCE_ADDR);
    Ok(Endpoint { address, source, login: login.words, tls, timeout: REQUEST_TIMEOUT })
}

impl Session {
    fn plan(&self) -> Plan {
        self.state.import.plan().unwrap_or_default()
    }

    /// The address that REPLICAOF has named.
    pub(super) fn source(&self) -> Address {
        let Plan { host, port, .. } = self.plan();
        Address { host, port }
    }

    /// Whether REPLICAOF NO ONE has asked to cut over.
    pub(super) fn is_ending(&self) -> bool {
        self.plan().is_ending
    }

    /// Whether this session has loaded a full sync of each shard, and none is being loaded.
    pub(super) fn is_loaded(&self) -> bool {
        let (shards, progress) = (self.shards.borrow(), self.progress.borrow());
        if progress.is_scanning {
            return progress.phase() == Phase::Following;
        }
        !shards.is_empty() && shards.iter().all(|shard| shard.feed().applied.is_some())
    }

    /// How long the source may be silent.
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_secs(self.state.config.size(id::REPL_TIMEOUT) as u64)
    }

    /// Connects to a node of the source.
    pub(super) async fn connect(&self, address: Address) -> Result<Client, Break> {
        self.log_in(address, async |endpoint| Client::connect(&endpoint).await).await
    }

    /// Connects to the source, or to its cluster by the node at `address`.
    pub(super) async fn open(&self, address: Address) -> Result<Deployment, Break> {
        self.log_in(address, Deployment::open).await
    }

    /// Has `connect` try the latest login, and then this node's own. A password in a file has no time, so it shows only by working
    /// that it is newer than one that a command has set.
    async fn log_in<T>(
        &self,
        address: Address,
        connect: impl AsyncFn(Endpoint) -> Result<T, ClientError>,
    ) -> Result<T, Break> {
        let (latest, own) =
            (endpoint(&self.state, address).map_err(Break::Link)?, self.state.own_import_login().words);
        match connect(latest.clone()).await {
            Err(ClientError::Refused(why))
                if ErrorCode::of(&why) == ErrorCode::WrongPass && !own.is_empty() && own != latest.login =>
            {
                Ok(connect(Endpoint { login: own, ..latest }).await?)
            }
            outcome => Ok(outcome?),
        }
    }

    /// Adds a shard, which has a `number` if the source is a cluster.
    pub(super) fn add_shard(&self, number: Option<usize>, address: Address) -> Rc<Shard> {
        let shard = Rc::new(Shard::new(number, address));
        self.shards.borrow_mut().push(Rc::clone(&shard));
        shard
    }

    /// Shows and logs what holds up the whole import, or that nothing does.
    pub(super) fn note_problem(&self, problem: Option<String>) {
        let mut progress = self.progress.borrow_mut();
        if let Some(problem) = problem.as_ref().filter(|_| progress.problem != problem) {
            tracing::warn!(
                "the import from {} is held up: {}",
                self.source(),
                self.state.config.for_log(problem)
            );
        }
        progress.problem = problem;
    }

    /// Shows and logs what the import may miss.
    pub(super) fn warn(&self, warning: String) {
        let mut progress = self.progress.borrow_mut();
        if progress.warning.as_ref() != Some(&warning) {
            tracing::warn!("import from {}: {warning}", self.source());
            progress.warning = Some(warning);
        }
    }

    /// Publishes the progress, for ever.
    async fn report(&self) {
        loop {
            let mut progress = self.progress.borrow().clone();
            progress.shards.extend(
                self.shards.borrow().iter().map(|shard| shard.progress(self.state.import.is_standby())),
            );
            self.state.note_import_progress(progress);
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }
}
