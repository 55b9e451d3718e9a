//! The secondary's acknowledgements: whoever has the reader's lock reads them for everybody, and answers the requests that they complete.

use super::{Primary, Source};
use crate::apply::ReplicationSink;
use crate::id::Seq;
use crate::op::{self, kind};
use crate::replica::mode::{PEER_FAILED, Stop};
use crate::wire::FrameReader;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

impl Primary {
    /// Reads acknowledgements until none is expected. Returns at once if another thread is
    /// already reading.
    pub(super) fn read_expected(&self) {
        while self.expected.load(SeqCst) > 0 {
            let Some(mut reader) = self.reader.try_lock() else {
                return;
            };
            let Some(source) = reader.as_mut() else {
                return;
            };
            let mut outcome = Ok(());
            while outcome.is_ok() && self.expected.load(SeqCst) > 0 {
                outcome = self.read_some(source);
            }
            self.after_reading(reader, outcome);
            // Another thread may have failed `try_lock` while we held the lock, so recheck for
            // pending acknowledgements.
        }
    }

    /// Reads what is there and completes what it acknowledges.
    fn read_some(&self, reader: &mut FrameReader<Source>) -> Result<(), Stop> {
        reader.fill()?;
        let (mut completed, mut unheard) = (Vec::new(), false);
        let mut ended = None;
        while let Some(frame) = reader.next()? {
            let applied = frame.header.seq.get();
            match frame.header.kind {
                kind::ACK => {
                    let stable = frame
                        .body
                        .chunks_exact(8)
                        .map(|seq| Seq::from_le_bytes(seq.try_into().expect("eight bytes")));
                    self.acked.fetch_max(applied, SeqCst);
                    self.write_order.arrived(applied);
                    unheard |= frame.header.aux.get() == op::UNHEARD;
                    self.in_flight
                        .lock()
                        .acknowledge(applied, stable, &mut completed);
                }
                kind::FAILED => {
                    let failed: op::Failed = op::decode(frame.body).map_err(Stop::Garbled)?;
                    ended = Some(failed.reason);
                }
                other => {
                    return Err(Stop::Garbled(format!(
                        "a frame of kind {other} from the secondary"
                    )));
                }
            }
        }
        self.heard.store(self.clock(), SeqCst);
        if unheard {
            let stuck = reader
                .source()
                .0
                .flow()
                .filter(|flow| flow.on_way && flow.repeated > 0);
            self.small
                .store(stuck.map_or(0, |flow| flow.arrived + 1), SeqCst);
        }
        if !completed.is_empty() {
            self.expected.fetch_sub(completed.len(), SeqCst);
            for done in completed {
                done(Ok(()));
            }
        }
        ended.map_or(Ok(()), |reason| Err(Stop::Told(reason)))
    }

    /// Waits until something can be read, at most `patience`, without being the reader.
    pub fn wait_readable(&self, patience: Duration) {
        let link = self.shutting.lock().link.clone();
        match link {
            // Whatever is wrong with it, the reader will find.
            Some(link) => drop(link.readable(patience)),
            None => std::thread::sleep(patience),
        }
    }

    /// Reads once as the connection's reader, if nobody else is and bytes are there within `patience`.
    pub fn read_within(&self, patience: Duration) {
        let outcome = match self.reader.try_lock() {
            Some(mut reader) => match reader
                .as_mut()
                .map(|source| (source.source().0.readable(patience), source))
            {
                Some((Ok(true), source)) => {
                    let outcome = self.read_some(source);
                    self.after_reading(reader, outcome);
                    true
                }
                Some((Ok(false), _)) => true,
                Some((Err(why), _)) => {
                    self.after_reading(reader, Err(Stop::Wire(why.into())));
                    true
                }
                None => false,
            },
            None => false,
        };
        if !outcome {
            std::thread::sleep(patience.min(Duration::from_millis(1)));
        }
        self.help();
    }

    fn after_reading(
        &self,
        mut reader: parking_lot::MutexGuard<'_, Option<FrameReader<Source>>>,
        outcome: Result<(), Stop>,
    ) {
        let Err(stop) = outcome else { return };
        let Some(ended) = reader.take() else { return };
        drop(reader);
        let link = &ended.source().0;
        let why = match stop {
            Stop::Wire(_) => self.explain(&**link, stop.words()),
            _ => stop.words(),
        };
        if why.1 == PEER_FAILED {
            *self.told.lock() = Some(why.0.clone());
        }
        self.hang_up(link, why);
    }

    /// What the secondary said before the connection ended, if it did: whoever sends finds the connection closed
    /// before the reason has been read. For the supervisor, after the loss.
    pub fn last_words(&self) -> Option<String> {
        let reader = self.reader.lock().take();
        if let Some(mut reader) = reader {
            // Only the reason matters: what these frames acknowledge is complete or held by now.
            let mut rest = || -> Result<(), Stop> {
                loop {
                    while let Some(frame) = reader.next()? {
                        if frame.header.kind == kind::FAILED {
                            let failed: op::Failed =
                                op::decode(frame.body).map_err(Stop::Garbled)?;
                            return Err(Stop::Told(failed.reason));
                        }
                    }
                    if reader.fill()? == 0 {
                        return Ok(());
                    }
                }
            };
            if let Err(Stop::Told(reason)) = rest() {
                return Some(reason);
            }
        }
        self.told.lock().take()
    }

    /// Waits until the secondary has applied `seq`, reading acknowledgements meanwhile. False when the
    /// connection is gone.
    pub fn wait_applied(&self, seq: Seq) -> bool {
        while self.acked.load(SeqCst) < seq {
            if self.stream.lock().link.is_none() {
                return false;
            }
            self.read_within(Duration::from_millis(20));
        }
        true
    }
}
