//! Counts what a link carries, once for each write and not for each request.
//!
//! Requests and their answers are *work*. All else is *chatter*, whose amount depends on time: pings, receipts, messages
//! without an answer, and what a sender [declares](super::Sender::as_chatter) to be so.

/// What one or more links have carried.
#[derive(Clone, Copy, Default, Debug)]
pub struct Traffic {
    /// The batches of frames that were written, and the reads that brought data.
    pub sent: u64,
    pub received: u64,
    pub received_bytes: u64,
    /// The batches with work in them, and the bytes of that work.
    pub work_messages: u64,
    pub work_bytes: u64,
    /// Those of them that had a request.
    pub round_trips: u64,
}

impl std::ops::AddAssign for Traffic {
    fn add_assign(&mut self, other: Traffic) {
        self.sent += other.sent;
        self.received += other.received;
        self.received_bytes += other.received_bytes;
        self.work_messages += other.work_messages;
        self.work_bytes += other.work_bytes;
        self.round_trips += other.round_trips;
    }
}

#[derive(Default)]
pub(super) struct Meter {
    pub(super) traffic: Traffic,
    pub(super) chatter_bytes: u64,
    pub(super) chatter_requests: u64,
    /// The requests that were work, up to the last batch.
    work_requests: u64,
}

impl Meter {
    /// Counts a batch, at whose end the link has had so many `bytes` and `requests` in all.
    pub(super) fn note_batch(&mut self, bytes: u64, requests: u64) {
        let (bytes, requests) = (bytes - self.chatter_bytes, requests - self.chatter_requests);
        self.traffic.sent += 1;
        self.traffic.work_messages += u64::from(bytes > self.traffic.work_bytes);
        self.traffic.round_trips += u64::from(requests > self.work_requests);
        (self.traffic.work_bytes, self.work_requests) = (bytes, requests);
    }
}
