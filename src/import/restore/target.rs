//! A connection to the node or cluster that is filled, which outlasts failovers and lost connections.

use crate::client::deployment::Deployment;
use crate::client::{Address, Client, ClientError, Endpoint, Info, mentions, shown};
use crate::text::error_code::ErrorCode;
use shoal_protocol::resp::{Reply, parse_u64};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The pause before another attempt.
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) struct Target {
    pub(super) deployment: Deployment,
    /// Since when no request has succeeded.
    failing_since: Option<Instant>,
}

impl Target {
    /// Connects to a node of Shoal.
    pub(super) async fn open(endpoint: &Endpoint) -> Result<Target, String> {
        let failed = |error| describe(&endpoint.address, &error);
        let deployment = Deployment::open(endpoint.clone()).await.map_err(failed)?;
        Ok(Target { deployment, failing_since: None })
    }

    /// Sends a request to the node, again while it fails in a way that passes. The reply may be another error.
    pub(super) async fn call(&mut self, request: &[&[u8]]) -> Result<Reply, String> {
        loop {
            let address = self.deployment.endpoint.address.clone();
            match self.deployment.call(&address, request).await {
                Ok(Reply::Error(text)) if passes(&text) => self.bear(ClientError::Refused(text)).await?,
                Ok(reply) => {
                    self.note_success();
                    return Ok(reply);
                }
                Err(error) => self.bear(error).await?,
            }
        }
    }

    /// Sends a request that changes something; returns why it is refused, if it is.
    pub(super) async fn change(&mut self, request: &[&[u8]]) -> Result<Option<String>, String> {
        Ok(if let Reply::Error(text) = self.call(request).await? { Some(shown(&text)) } else { None })
    }

    /// The value of a directive; `None` if the node does not tell.
    pub(super) async fn directive(&mut self, name: &str) -> Result<Option<String>, String> {
        let Reply::Array(pair) = self.call(&[b"CONFIG", b"GET", name.as_bytes()]).await? else {
            return Ok(None);
        };
        Ok(if let [_, Reply::Bulk(value)] = &pair[..] {
            Some(String::from_utf8_lossy(value).into())
        } else {
            None
        })
    }

    /// The value of a directive that is a number.
    pub(super) async fn number(&mut self, name: &str) -> Result<Option<usize>, String> {
        Ok(self.directive(name).await?.and_then(|value| value.parse().ok()))
    }

    /// Its `maxmemory-policy`, which INFO tells even if CONFIG is disabled; empty if it does not.
    pub(super) async fn policy(&mut self) -> Result<String, String> {
        let Reply::Bulk(text) = self.call(&[b"INFO", b"memory"]).await? else { return Ok(String::new()) };
        Ok(Info(String::from_utf8_lossy(&text).into()).field("maxmemory_policy").unwrap_or_default().into())
    }

    /// How many keys each node has evicted, by the id of its process.
    pub(super) async fn evictions(&mut self) -> Result<BTreeMap<Vec<u8>, u64>, String> {
        let mut reply = self.call(&[b"CLUSTER", b"EACH", b"INFO", b"server", b"stats"]).await?;
        if let Reply::Error(_) = reply {
            reply = self.call(&[b"INFO", b"server", b"stats"]).await?;
        }
        let (mut left, mut all) = (vec![reply], BTreeMap::new());
        while let Some(reply) = left.pop() {
            match reply {
                Reply::Array(parts) => left.extend(parts),
                Reply::Bulk(info) => {
                    let field = |name: &[u8]| {
                        info.split(|byte| *byte == b'\n')
                            .find_map(|line| line.trim_ascii().strip_prefix(name))
                    };
                    all.extend(
                        field(b"run_id:")
                            .map(<[u8]>::to_vec)
                            .zip(field(b"evicted_keys:").and_then(parse_u64)),
                    );
                }
                _ => {}
            }
        }
        Ok(all)
    }

    /// For each of `keys` in database `db`, the reply to the request that `queue` adds for its place. Those that fail in a
    /// way that passes are sent again.
    pub(super) async fn run(
        &mut self,
        db: usize,
        keys: &[&[u8]],
        queue: impl Fn(&mut Client, usize),
    ) -> Result<Vec<Reply>, String> {
        let (mut replies, mut left) = (vec![Reply::Null; keys.len()], (0..keys.len()).collect::<Vec<_>>());
        loop {
            let names: Vec<&[u8]> = left.iter().map(|at| keys[*at]).collect();
            let answered =
                match self.deployment.run(db, &names, |client, at, _| queue(client, left[at])).await {
                    Ok(answered) => answered,
                    Err(error) => {
                        self.bear(error).await?;
                        continue;
                    }
                };
            let mut refusal = None;
            for (at, [reply]) in std::mem::take(&mut left).into_iter().zip(answered) {
                match reply {
                    Reply::Error(text) if passes(&text) => {
                        left.push(at);
                        refusal = Some(text);
                    }
                    reply => {
                        replies[at] = reply;
                        self.note_success();
                    }
                }
            }
            let Some(text) = refusal else { return Ok(replies) };
            self.bear(ClientError::Refused(text)).await?;
        }
    }

    /// Records that a request has succeeded.
    pub(super) fn note_success(&mut self) {
        self.failing_since = None;
    }

    /// Waits before another attempt after `error`; fails if that will not pass, or has lasted for the timeout.
    pub(super) async fn bear(&mut self, error: ClientError) -> Result<(), String> {
        let (since, endpoint) =
            (*self.failing_since.get_or_insert_with(Instant::now), &self.deployment.endpoint);
        let is_final = match &error {
            ClientError::Refused(text) => !passes(text),
            ClientError::Garbled(_) => true,
            ClientError::Connect(_) | ClientError::Write(_) | ClientError::Read(_) => false,
        };
        if is_final || since.elapsed() >= endpoint.timeout {
            return Err(describe(&endpoint.address, &error));
        }
        tokio::time::sleep(RETRY_DELAY).await;
        // If this fails, so does the next attempt.
        let _ = self.deployment.refresh().await;
        Ok(())
    }
}

fn passes(error: &[u8]) -> bool {
    ErrorCode::of(error).is_transient()
}

fn describe(address: &Address, error: &ClientError) -> String {
    let lacks_password = matches!(error, ClientError::Refused(text) if mentions(text, "NOAUTH"));
    let advice =
        if lacks_password { " Set SHOAL_TARGET_PASSWORD, or put the password into TARGET" } else { "" };
    format!("the target {address}: {error}{advice}")
}
