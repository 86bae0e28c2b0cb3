//! Gives a standby the directives `sharded` and `cache` of its source. The keys are worth having even if that fails, so a
//! refusal is shown and the change is tried again.

use super::session::{End, Session};
use super::writer::Writer;
use crate::client::shown;
use crate::config::cache::Caches;
use crate::config::id;
use shoal_protocol::resp::Reply;
use std::time::{Duration, Instant};

/// The pause before another attempt, which holds all requests up for a moment.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Directives that the nodes have not taken.
pub(super) struct Refused {
    sharded: Vec<u8>,
    caches: Vec<u8>,
    at: Instant,
}

/// Sets both directives, after all that `writer` has been given.
pub(super) async fn define(
    session: &Session,
    writer: &mut Writer,
    sharded: &[u8],
    caches: &[u8],
) -> Result<(), End> {
    let (config, own) = (&session.state.config, session.state.config.named_caches());
    let refusal =
        match Caches::parse(&String::from_utf8_lossy(caches)).map(|theirs| theirs.at_site_with(&own)) {
            Ok(wanted) if wanted == own && config.print(id::SHARDED).as_bytes() == sharded => None,
            Ok(wanted) => {
                match writer
                    .call(&[b"CONFIG", b"SET", b"sharded", sharded, b"cache", wanted.to_string().as_bytes()])
                    .await?
                {
                    Reply::Error(text) => Some(text),
                    _ => None,
                }
            }
            Err(why) => Some(why.into_bytes()),
        };
    if let Some(text) = refusal {
        session.warn(format!("the caches cannot be defined as at the source: {}", shown(&text)));
        writer.refused_caches =
            Some(Refused { sharded: sharded.into(), caches: caches.into(), at: Instant::now() });
    } else if writer.refused_caches.take().is_some() {
        session.progress.borrow_mut().warning = None;
    }
    Ok(())
}

/// Tries again what was refused some time ago.
pub(super) async fn retry_if_due(session: &Session) -> Result<(), End> {
    let mut writer = session.writer.lock().await;
    let Some(due) = writer.refused_caches.as_ref().filter(|refused| refused.at.elapsed() > RETRY_DELAY)
    else {
        return Ok(());
    };
    let (sharded, caches) = (due.sharded.clone(), due.caches.clone());
    define(session, &mut writer, &sharded, &caches).await
}
