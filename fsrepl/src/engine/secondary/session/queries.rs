//! Answers the primary's queries on the bulk connection.

use super::{Secondary, SecondaryDirectory};
use crate::op::{self, Query, QueryRequest, QueryResponse, QueryResult, kind};
use crate::replica::Hello;
use crate::replica::secondary::Session;
use crate::resync::digest;
use crate::verify;
use fsrepl_net::transport::{self, Link, ReaderThread, Receiver};
use fsrepl_net::wire::{self, Established, FrameReader, Header};
use fsrepl_types::identity::{Cache, Role};
use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use uuid::Uuid;

impl Secondary {
    pub(super) fn serve_resync_connection(
        &self,
        stream: TcpStream,
        established: Established,
    ) -> io::Result<()> {
        let Ok(Hello::Bulk {
            session: session_id,
        }) = op::decode(&established.peer_hello)
        else {
            return Err(io::Error::other(
                "the primary sent the wrong handshake message on the resync connection",
            ));
        };
        let (link, receiver) =
            transport::open_link(stream, self.options.transport, ReaderThread::Fixed)?;
        // Check the ID again, because another session may have been admitted since the handshake.
        match self.current.lock().as_mut() {
            Some(current) if current.session_id == session_id => current.bulk = Some(link.clone()),
            _ => {
                link.shutdown();
                return Ok(());
            }
        }
        let outcome = self.serve_resync_queries(session_id, &link, receiver, established);
        // Close the connection now, so that the primary does not wait for a response until the
        // session ends.
        link.shutdown();
        outcome
    }

    fn serve_resync_queries(
        &self,
        session_id: Uuid,
        link: &Link,
        receiver: Receiver,
        established: Established,
    ) -> io::Result<()> {
        let mut reader = FrameReader::new(receiver, established.opener);
        let mut sealer = established.sealer;
        let mut out = Vec::new();

        let mut features = op::RECORDS_DIFFERENCES | op::REPORTS_UNCHANGED_PAGES;
        if self.points.is_enabled() {
            features |= op::SAVES_EARLY;
        }
        // Nothing is answered if another session has been admitted.
        let flushed = self.current.lock().as_ref().and_then(|it| it.flushed);
        loop {
            while let Some(frame) = reader.next_frame().map_err(io::Error::other)? {
                if frame.header.kind != kind::QUERY {
                    return Err(io::Error::other(
                        "the primary sent a message other than a query on the resync connection",
                    ));
                }
                let query: Query = op::decode(frame.body).map_err(io::Error::other)?;
                let Some(session) = self.wait_until_applied(session_id, frame.header.after.get())
                else {
                    return Ok(());
                };
                let index = usize::from(frame.header.directory.get());
                let Some(directory) = self.directories.get(index) else {
                    return Err(io::Error::other(format!(
                        "the directory index {index} in the primary's query is out of range"
                    )));
                };

                let response = QueryResponse {
                    number: query.number,
                    result: self.answer_query(&session, directory, &query.request),
                };

                out.clear();
                sealer
                    .seal(
                        &mut Header::new(kind::ANSWER)
                            .with_sequence(0, flushed.unwrap_or(0))
                            .with_kind_specific_fields(features, 0),
                        &op::encode(&response),
                        &[],
                        &mut out,
                    )
                    .map_err(io::Error::other)?;
                link.send_all(&out)?;
            }

            match reader.fill_buffer() {
                Err(wire::WireError::Closed) => return Ok(()),
                other => other.map_err(io::Error::other)?,
            };
        }
    }

    fn answer_query(
        &self,
        session: &Session,
        directory: &SecondaryDirectory,
        request: &QueryRequest,
    ) -> QueryResult {
        let objects = &session.directories()[directory.index].objects;
        match request {
            QueryRequest::Digests {
                block,
                ranges: chunks,
            } => {
                let direct = self.may_have_stale_pages();
                QueryResult::Digests(digest::compute_digests(objects, direct, *block, chunks))
            }
            QueryRequest::Stats(ids) => QueryResult::Stats(digest::stat_files(objects, ids)),
            QueryRequest::Marks(from) => directory.build_dirty_regions_batch(*from),
            QueryRequest::Created => QueryResult::Created(
                session.take_created_objects_to_report_to_primary(directory.index),
            ),

            QueryRequest::PreserveModified {
                request,
                unmodified,
            } => QueryResult::PreservedModified(
                self.save_conflict_copy_of_files_modified_on_primary(
                    directory, session, *request, unmodified,
                )
                .map_err(|err| err.to_string()),
            ),

            QueryRequest::Details(ids) => verify::build_details_response(objects, ids),
            QueryRequest::Entries { dir, after } => {
                verify::build_entries_response(objects, *dir, after)
            }
            QueryRequest::Blocks {
                direct,
                block,
                ranges: chunks,
            } => QueryResult::Blocks(digest::compute_digests(objects, *direct, *block, chunks)),
            QueryRequest::Data(id, from) => verify::build_data_response(objects, *id, *from),
            &QueryRequest::Read(id, offset, length) => {
                verify::build_read_response(objects, (id, offset, length))
            }

            QueryRequest::Preserve(selection) => {
                let copy = crate::preserve::conflict_copy::save_selection_as_conflict_copy(
                    objects,
                    &directory.meta_dir,
                    selection,
                    Role::Secondary,
                );
                self.status.notify_watchers();
                QueryResult::Preserved(copy)
            }
            QueryRequest::RecordDifferences(known) => {
                let stored = directory.replace_differences(known.clone());
                QueryResult::DifferencesRecorded(stored.map_err(|err| err.to_string()))
            }
            QueryRequest::PreserveDifferences(known) => {
                let saved = self.save_reported_differences(directory, session, known);
                QueryResult::DifferencesRecorded(saved.map_err(|err| err.to_string()))
            }

            &QueryRequest::Unchanged(id, offset) => QueryResult::Unchanged(
                !self.may_have_stale_pages() && directory.is_page_unchanged(objects, id, offset),
            ),
            &QueryRequest::SaveEarly(id, from, to) => {
                QueryResult::SavedEarly(objects.save_early(id, from..to))
            }
        }
    }

    /// Waits until session `session_id` has applied everything up to `seq`, and returns it. Returns
    /// `None` if that session has ended.
    pub(super) fn wait_until_applied(&self, session_id: Uuid, seq: u64) -> Option<Arc<Session>> {
        loop {
            let session = self
                .current
                .lock()
                .as_ref()
                .filter(|current| current.session_id == session_id)?
                .active_session
                .clone();
            if let Some(session) = session.filter(|session| session.last_applied_seq() >= seq) {
                return Some(session);
            }
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// Returns true if digests must be read with direct I/O, because the page cache can hold data
    /// that a failed flush did not write.
    ///
    /// A reboot empties the cache, and a later failure ends the session. The first session after a
    /// power cut thus reads each block once, instead of once for each digest and again for
    /// the snapshot.
    pub(super) fn may_have_stale_pages(&self) -> bool {
        let cache = self
            .identity()
            .and_then(|identity| identity.state.page_cache_state());
        let is_cache_fresh = self
            .sessions_since_boot
            .as_ref()
            .is_some_and(|count| count.load(SeqCst) <= 1);
        cache == Some(Cache::Lost) && !is_cache_fresh
    }
}
