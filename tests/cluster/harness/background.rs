//! A client command that runs in the background, with its output collected.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::spawn;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::wait;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A child process that is killed on drop.
pub struct Background {
    child: Child,
    pub stdout: Stream,
    pub stderr: Stream,
}

/// The captured standard output or standard error of a process.
pub struct Stream {
    text: Arc<Mutex<String>>,
    /// The end of the last match of `until`.
    seen: usize,
}

impl Background {
    pub fn start(command: &mut Command) -> Background {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the program starts");
        let stdout = Stream::collect(child.stdout.take().expect("a pipe"));
        let stderr = Stream::collect(child.stderr.take().expect("a pipe"));
        Background { child, stdout, stderr }
    }

    pub fn id(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(self.id(), signal).expect("it is a child");
    }

    pub fn write(&mut self, text: &str) {
        self.write_bytes(text.as_bytes());
    }

    pub fn write_bytes(&mut self, bytes: &[u8]) {
        self.child.stdin.as_mut().expect("a pipe").write_all(bytes).expect("it reads");
    }

    /// Waits for the exit code; none if a signal killed the process.
    pub fn exit_code(&mut self) -> Option<i32> {
        wait::until("the exit", TIMEOUT, || {
            self.child.try_wait().expect("it is a child").ok_or_else(|| self.stderr.text())
        })
        .code()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

impl Stream {
    fn collect(mut output: impl Read + Send + 'static) -> Stream {
        let text = Arc::new(Mutex::new(String::new()));
        let shared = text.clone();
        spawn(move || {
            let mut buffer = [0; 1_024];
            while let Ok(count @ 1..) = output.read(&mut buffer) {
                let chunk = String::from_utf8_lossy(&buffer[..count]);
                shared.lock().expect("no reader panics").push_str(&chunk);
            }
        });
        Stream { text, seen: 0 }
    }

    pub fn text(&self) -> String {
        self.text.lock().expect("the writer does not panic").clone()
    }

    /// Waits for `expected`, and returns the text between the last match and this one.
    pub fn until(&mut self, expected: &str) -> String {
        let before = wait::until(expected, TIMEOUT, || {
            let new = self.text().split_off(self.seen);
            new.split_once(expected).map(|(before, _)| before.to_owned()).ok_or(new.clone())
        });
        self.seen += before.len() + expected.len();
        before
    }
}
