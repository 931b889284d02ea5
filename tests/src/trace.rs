//! Watches, with strace, when processes flush to disk.
//!
//! strace writes one file for each thread (`-ff`), so that no call is split between two lines:
//! `1700000000.123456 fdatasync(7</path>) = 0 <0.000140>`.
//!
//! The log of a node is written by asynchronous direct writes, which are on stable storage when
//! io_getevents(2) reports their end:
//! `io_getevents(0x7f…, 0, 1, [{data=0, obj=0x7f…, res=4096, res2=0}], {…}) = 1 <0.000005>`.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::Sandbox;
use crate::environment::{HANG, wait_for};
use crate::process::spawn;

/// The calls that bring data to stable storage.
const FLUSHES: &str = "trace=fsync,fdatasync,sync_file_range,syncfs,msync,io_getevents";
/// A placeholder for the file of an asynchronous write, which strace does not show. Only the log is written
/// this way.
pub const DIRECT: &str = "(written directly)";

/// A running strace of one process.
#[derive(Debug)]
pub struct Trace {
    strace: Child,
    prefix: PathBuf,
}

/// strace may wait forever for a process that forks or ends at the moment when it is told to stop. Its lines
/// are written already.
const DETACHING_MAX: Duration = Duration::from_secs(5);

/// One successful flush.
#[derive(Clone, Debug, PartialEq)]
pub struct Flush {
    /// The Unix time at which the flush completed.
    pub done: Duration,
    /// The file.
    pub file: String,
}

/// This moment, on the clock of [`Flush::done`].
pub fn now() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("later than 1970")
}

impl Trace {
    /// Watches the process `id` and its threads, present and future.
    pub fn attach(sandbox: &Sandbox, name: &str, id: i32) -> Trace {
        let prefix = sandbox.make_directory(format!("trace-{name}")).join("thread");
        let mut command = Command::new("strace");
        command
            .args([
                "-ff",
                "-y",
                "-ttt",
                "-T",
                "-e",
                FLUSHES,
                "-e",
                "signal=none",
                "-p",
                &id.to_string(),
                "-o",
            ])
            .arg(&prefix)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let strace = spawn(command).expect("start strace");
        let tracer = format!("TracerPid:\t{}", strace.id());
        wait_for("strace watches every thread", HANG, || {
            let threads = std::fs::read_dir(format!("/proc/{id}/task")).expect("the process runs");
            threads.flatten().all(|thread| {
                std::fs::read_to_string(thread.path().join("status"))
                    .is_ok_and(|status| status.contains(&tracer))
            })
        });
        Trace { strace, prefix }
    }

    /// Stops tracing, and returns the successful flushes in order of completion.
    pub fn stop(mut self) -> Vec<Flush> {
        kill(Pid::from_raw(self.strace.id() as i32), Signal::SIGTERM).expect("end strace");
        let start = Instant::now();
        while self.strace.try_wait().expect("wait for strace").is_none() {
            if start.elapsed() > DETACHING_MAX {
                self.strace.kill().expect("kill strace");
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        let folder = self.prefix.parent().expect("the prefix lies in a folder");
        let mut flushes: Vec<Flush> = std::fs::read_dir(folder)
            .expect("read the folder of traces")
            .flatten()
            .flat_map(|entry| parse_file(&entry.path()))
            .collect();
        flushes.sort_by_key(|flush| flush.done);
        flushes
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        // After `stop` it has ended already.
        let _ = self.strace.kill();
        let _ = self.strace.wait();
    }
}

fn parse_file(path: &Path) -> Vec<Flush> {
    let text = std::fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&text)
        .lines()
        .filter_map(parse_line)
        .collect()
}

fn parse_line(line: &str) -> Option<Flush> {
    let (entered, rest) = line.split_once(' ')?;
    let (call, result) = rest.rsplit_once(" = ")?;
    let is_direct = call.starts_with("io_getevents(");
    // The number of writes that ended.
    let success = if is_direct { "1 <" } else { "0 <" };
    let took = result.strip_prefix(success)?.strip_suffix('>')?;
    let seconds: f64 = took.parse().ok()?;
    let (whole, fraction) = entered.split_once('.')?;
    let entered = Duration::from_secs(whole.parse().ok()?) + Duration::from_micros(fraction.parse().ok()?);
    let file = if is_direct {
        // A failed write has a negative result.
        (!call.contains("res=-")).then_some(DIRECT)?
    } else {
        let named = call.split_once('<').and_then(|(_, file)| file.split_once('>'));
        named.map_or("", |(file, _)| file)
    };
    Some(Flush {
        done: entered + Duration::from_secs_f64(seconds),
        file: file.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_strace_are_understood() {
        assert_eq!(
            parse_line("1700000000.000100 fdatasync(7</data/wal/1.log>) = 0 <0.000200>"),
            Some(Flush {
                done: Duration::from_micros(1_700_000_000_000_300),
                file: "/data/wal/1.log".into()
            })
        );
        assert_eq!(
            parse_line("1700000000.000100 fsync(7</x>) = -1 EIO (Input/output error) <0.1>"),
            None
        );
        assert_eq!(parse_line("1700000000.000100 +++ exited with 0 +++"), None);
        let direct = |result: i32, count: u8| {
            parse_line(&format!(
                "1700000000.000100 io_getevents(0x7f0, 0, 1, [{{data=0, obj=0x7f1, res={result}, res2=0}}], {{}}) = {count} <0.000001>"
            ))
        };
        assert_eq!(direct(4096, 1).map(|flush| flush.file), Some(DIRECT.to_string()));
        assert_eq!(direct(-5, 1), None);
        assert_eq!(direct(4096, 0), None);
    }

    #[test]
    fn a_flush_of_a_traced_process_is_seen() {
        let sandbox = Sandbox::light("trace");
        let file = sandbox.path("file");
        let mut writer = Command::new("sh");
        writer
            .args([
                "-c",
                "while :; do echo x >>\"$0\"; sync -d \"$0\"; sleep 0.05; done",
            ])
            .arg(&file);
        let mut writer = spawn(writer).unwrap();
        // sh forks for each `sync`: strace follows.
        let trace = Trace::attach(&sandbox, "writer", writer.id() as i32);
        let before = now();
        let lines = || std::fs::read(&file).map_or(0, |text| text.len());
        let lines_at_first = lines();
        // Each line is written before its flush, so at least two flushes complete before the fourth new line.
        wait_for("some flushes", Duration::from_secs(60), || {
            lines() >= lines_at_first + 4 * "x\n".len()
        });
        let after = now();
        let flushes = trace.stop();
        writer.kill().unwrap();
        writer.wait().unwrap();
        let seen = flushes
            .iter()
            .filter(|f| before <= f.done && f.done <= after && f.file.ends_with("/file"))
            .count();
        assert!(seen >= 2, "{flushes:?}");
    }
}
