//! Runs commands that must succeed.

use std::process::{ChildStdin, Command, Output, Stdio};

use anyhow::{Context, Result, ensure};

/// Runs `command` to its end, and returns its standard output.
///
/// # Errors
/// The command cannot be started, or fails.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("starting {command:?}"))?;
    check(command, &output)
}

/// Like `run`, with the standard input that `write` produces.
///
/// # Errors
/// The command cannot be started or fails, or `write` fails.
pub fn run_with_input(
    command: &mut Command,
    write: impl FnOnce(ChildStdin) -> std::io::Result<()> + Send,
) -> Result<String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("starting {command:?}"))?;
    let input = child.stdin.take().context("the process has no stdin")?;
    // A program whose output is not being read would stop reading its input.
    let (output, written) = std::thread::scope(|scope| {
        let writer = scope.spawn(move || write(input));
        (child.wait_with_output(), writer.join().expect("a write does not panic"))
    });
    // The program's own error explains a broken pipe, so it comes first.
    let printed = check(command, &output?)?;
    written.with_context(|| format!("writing to {command:?}"))?;
    Ok(printed)
}

/// Returns the standard output of `command`, which has exited with `output`.
///
/// # Errors
/// The command has failed. The message includes the start of its standard error.
pub fn check(command: &Command, output: &Output) -> Result<String> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {stderr:.4000}", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
