//! The program of `--sidecar-client`, which runs next to each sidecar.

use std::path::Path;
use std::process::{Child, Command};

use anyhow::{Context, Result};

use super::sidecars::PORT;
use crate::apps::AppContext;
use crate::nodes::{Node, SIDECARS};

#[derive(Default)]
pub struct ClientPrograms(Vec<Child>);

impl ClientPrograms {
    /// # Errors
    /// A process cannot start.
    pub fn start(context: &AppContext, program: &Path) -> Result<ClientPrograms> {
        let start = |number: u8| {
            let mut command = Command::new(program);
            command.args([PORT.to_string(), number.to_string()]).arg(&context.directory);
            context.spawn(Node::Sidecar(number), &mut command)
        };
        Ok(ClientPrograms((1..=SIDECARS).map(start).collect::<Result<_>>()?))
    }

    /// Asks the programs to end, and returns their failures.
    ///
    /// # Errors
    /// A process cannot be awaited.
    pub fn finish(self, context: &AppContext) -> Result<Vec<String>> {
        std::fs::write(context.directory.join("healed"), "").context("creating a file")?;
        let mut failures = Vec::new();
        for (node, mut child) in (1..).map(Node::Sidecar).zip(self.0) {
            let status = child.wait()?;
            if !status.success() {
                failures.push(format!("the program at {node} failed ({status}); see its log"));
            }
        }
        Ok(failures)
    }
}
