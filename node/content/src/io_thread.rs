//! The thread that writes and flushes for its callers. One flush serves all puts that arrived during the
//! previous one.
//!
//! Puts are admitted by bytes ([`PUT_QUEUE_BYTES_MAX`]) before they enter the queue, so it is bounded.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::thread::JoinHandle;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::error::ContentError;
use super::writer::SegmentWriter;
use quorumfs_proto::Chunk;

/// Maximum total size of chunks in the queue: about a second of work for a slow disk, and more than one flush
/// can use.
const PUT_QUEUE_BYTES_MAX: usize = 64 << 20;
/// A flush starts once this many bytes have been written, so that the first of many puts does not wait for
/// all of them.
const FLUSH_BYTES_MAX: usize = 16 << 20;

struct Put {
    chunk: Chunk,
    // The put's share of the queue, which is released when the put completes.
    admission: OwnedSemaphorePermit,
    done: oneshot::Sender<Result<(), ContentError>>,
}

enum Job {
    Put(Put),
    Flush {
        done: Option<oneshot::Sender<Result<(), ContentError>>>,
    },
}

/// The thread and its queue.
#[derive(Debug)]
pub struct IoThread {
    // `None` only while the value is being dropped.
    queue: Option<mpsc::Sender<Job>>,
    admission: Arc<Semaphore>,
    thread: Option<JoinHandle<()>>,
}

impl IoThread {
    pub fn start(writer: Arc<SegmentWriter>) -> std::io::Result<IoThread> {
        let (queue, jobs) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("content-io".to_string())
            .spawn(move || run(&writer, &jobs))?;
        Ok(IoThread {
            queue: Some(queue),
            admission: Arc::new(Semaphore::new(PUT_QUEUE_BYTES_MAX)),
            thread: Some(thread),
        })
    }

    /// Writes `chunk`. It is durable when the call returns.
    #[quorumfs_macros::compiled_once]
    pub async fn put(&self, chunk: Chunk) -> Result<(), ContentError> {
        let admission = Arc::clone(&self.admission)
            .acquire_many_owned(chunk.length())
            .await
            .map_err(|_| stopped())?;
        let (done, answer) = oneshot::channel();
        self.send(Job::Put(Put {
            chunk,
            admission,
            done,
        }))?;
        answer.await.map_err(|_| stopped())?
    }

    /// Flushes, and blocks until the flush has ended.
    pub fn flush(&self) -> Result<(), ContentError> {
        let (done, answer) = oneshot::channel();
        self.send(Job::Flush { done: Some(done) })?;
        // On a runtime's thread, a task that has used up its budget would be woken only after it has yielded.
        futures::executor::block_on(tokio::task::unconstrained(answer)).map_err(|_| stopped())?
    }

    /// Requests a flush without waiting for it.
    pub fn flush_soon(&self) -> Result<(), ContentError> {
        self.send(Job::Flush { done: None })
    }

    fn send(&self, job: Job) -> Result<(), ContentError> {
        self.queue
            .as_ref()
            .and_then(|queue| queue.send(job).ok())
            .ok_or_else(stopped)
    }
}

impl Drop for IoThread {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            // The thread ends when the queue closes; the panic hook has reported a panic in it.
            let _ = thread.join();
        }
    }
}

fn stopped() -> ContentError {
    ContentError::Fatal {
        reason: "its I/O thread has ended".into(),
    }
}

fn run(writer: &SegmentWriter, jobs: &mpsc::Receiver<Job>) {
    while let Ok(first) = jobs.recv() {
        writer.statistics.is_writing.store(true, Ordering::Relaxed);
        let mut put_waiters = Vec::new();
        let mut flush_waiters = Vec::new();
        let mut written_bytes = 0;
        let mut arrived = std::iter::once(first).chain(jobs.try_iter());
        // Puts that arrive during these writes share the same flush.
        loop {
            let mut together = Vec::new();
            while written_bytes < FLUSH_BYTES_MAX
                && let Some(job) = arrived.next()
            {
                match job {
                    Job::Put(put) => {
                        written_bytes += put.chunk.payload().len();
                        together.push(put);
                    }
                    Job::Flush { done } => flush_waiters.extend(done),
                }
            }
            if together.is_empty() {
                break;
            }
            writer.append_full_size(together.iter().map(|put| &put.chunk));
            for put in together {
                writer.fault.count_step();
                match writer.append(&put.chunk) {
                    Ok(_) => put_waiters.push((put.done, put.admission)),
                    // Here and below: a caller that has stopped waiting does not receive the result.
                    Err(error) => {
                        writer.fault.detect_read_only();
                        drop(put.done.send(Err(error)));
                    }
                }
            }
        }
        let flushed = if writer.is_flushed() {
            writer.fault.check()
        } else {
            writer.flush()
        };
        writer.statistics.is_writing.store(false, Ordering::Relaxed);
        if flushed.is_ok() {
            writer
                .statistics
                .puts
                .fetch_add(put_waiters.len() as u64, Ordering::Relaxed);
        } else if writer.fault.is_read_only() {
            // The store stays in use, and these chunks will never be durable in it.
            writer.index.remove_unflushed();
        }
        let waiters = put_waiters
            .into_iter()
            .map(|(done, _admission)| done)
            .chain(flush_waiters);
        for done in waiters {
            let _ = done.send(flushed.clone().map_err(ContentError::from));
        }
    }
}
