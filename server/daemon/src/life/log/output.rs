//! Writes the lines of the log in a thread of its own. The log usually ends on the system disk, and
//! a daemon must keep serving, or step back in order, if that disk hangs.
//!
//! Invariant: while the output works, a line is written before its caller continues. So a crash
//! loses none.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

/// How long a caller waits for its line. After that, no caller waits until the output moves again.
const WRITE_TIME_MAX: Duration = Duration::from_millis(250);
/// The maximum number of lines that wait for the output. Further ones are dropped.
const LINES_MAX: usize = 1024;

struct Line {
    text: Vec<u8>,
    /// The caller waits until this is dropped.
    _unwritten: SyncSender<()>,
}

/// The way to the thread. Each call of `write` is one line.
pub(super) struct Output {
    lines: SyncSender<Line>,
    is_stuck: Arc<AtomicBool>,
}

impl Output {
    pub(super) fn start(mut sink: impl Write + Send + 'static) -> io::Result<Output> {
        let (lines, queue) = mpsc::sync_channel::<Line>(LINES_MAX);
        let is_stuck = Arc::new(AtomicBool::new(false));
        let output = Output {
            lines,
            is_stuck: is_stuck.clone(),
        };

        let write_lines = move || {
            for line in queue {
                // A full file system costs the line, and there is no other place to report that.
                let _ = sink.write_all(&line.text);
                is_stuck.store(false, Ordering::Relaxed);
            }
        };
        let thread = std::thread::Builder::new().name("log".into());
        thread.spawn(write_lines)?;
        Ok(output)
    }
}

impl Write for &Output {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let was_stuck = self.is_stuck.load(Ordering::Relaxed);
        let (unwritten, written) = mpsc::sync_channel(0);
        let line = Line {
            text: text.to_vec(),
            _unwritten: unwritten,
        };

        if self.lines.try_send(line).is_ok()
            && !was_stuck
            && written.recv_timeout(WRITE_TIME_MAX) == Err(mpsc::RecvTimeoutError::Timeout)
        {
            self.is_stuck.store(true, Ordering::Relaxed);
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    /// Nobody reads the pipe at first, and the lines exceed both its buffer and the queue.
    #[test]
    fn a_hanging_output_holds_no_caller() {
        let (mut reader, writer) = io::pipe().unwrap();
        let output = Output::start(writer).unwrap();
        let line = [b'x'; 4096];
        for _ in 0..2 * LINES_MAX {
            (&output).write_all(&line).unwrap();
        }

        drop(output);
        let mut text = Vec::new();
        reader.read_to_end(&mut text).unwrap();
        let lines = text.len() / line.len();
        assert!((LINES_MAX..2 * LINES_MAX).contains(&lines), "{lines}");
    }
}
