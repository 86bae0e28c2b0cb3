//! Keeps openraft out of the log of a program that embeds a node, as it is kept out of the server's.
//!
//! It logs every heartbeat, and an error for each attempt to reach a node that restarts. The program's subscriber is not ours to
//! change, so the thread that runs openraft gets one that passes the other events on.

use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{DefaultGuard, Interest, NoSubscriber};
use tracing::{Dispatch, Event, Metadata, Subscriber};

/// Filters the events of this thread until the result is dropped. Without a subscriber it does nothing, or one that the program
/// installs later would not hear from this thread at all.
pub(crate) fn hide_openraft() -> Option<DefaultGuard> {
    let host = Dispatch::default();
    (!host.is::<NoSubscriber>()).then(|| tracing::subscriber::set_default(Filtered(host)))
}

struct Filtered(Dispatch);

fn is_hidden(site: &Metadata) -> bool {
    site.target().starts_with("openraft")
}

impl Subscriber for Filtered {
    /// All subscribers are asked about each site, and if they differ, it is checked at every call.
    fn register_callsite(&self, site: &'static Metadata<'static>) -> Interest {
        if is_hidden(site) { Interest::never() } else { self.0.register_callsite(site) }
    }

    /// The highest of all subscribers counts, which leaves it to the program's.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn enabled(&self, site: &Metadata) -> bool {
        !is_hidden(site) && site.is_event() && self.0.enabled(site)
    }

    fn event(&self, event: &Event) {
        self.0.event(event);
    }

    // Shoal has no spans of its own.
    fn new_span(&self, _: &Attributes) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
