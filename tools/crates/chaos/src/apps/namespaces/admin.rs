//! The `tandem` commands that manage one name, each repeated until it succeeds.
//!
//! A command that fails may have taken effect, or may take effect later. Each method therefore
//! accepts the refusals that an earlier attempt explains, and no others of that kind.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::NamespacesContext;
use crate::nodes::Node;
use crate::threads::lock;

/// Shorter than many faults, so that outcomes are often unknown.
const TIMEOUT: &str = "2s";

/// The exit codes for an unavailable cluster, an unknown outcome and a refusal.
const RETRIED_EXITS: [i32; 3] = [3, 4, 5];

const NAME_TAKEN: &str = "a namespace with this name exists already";
const NAME_UNKNOWN: &str = "no namespace is named";

/// A name is always of one kind, so a delayed `create` makes the same namespace as a later one.
#[derive(Clone, Copy)]
pub struct NamespaceSpec {
    pub name: &'static str,
    pub is_sharded: bool,
}

pub struct Administrator<'a> {
    context: &'a NamespacesContext,
    pub spec: NamespaceSpec,
    /// The failed attempts of `create` that may have created a namespace, or may still do so.
    open_creates: u32,
}

/// The JSON output of a command, or its error message.
type CommandOutput = Result<Value, String>;

impl<'a> Administrator<'a> {
    pub fn new(context: &'a NamespacesContext, spec: NamespaceSpec) -> Administrator<'a> {
        Administrator { context, spec, open_creates: 0 }
    }

    /// Returns the namespace's only password.
    pub fn create(&mut self) -> Result<String> {
        let mut words = vec!["namespace", "create", self.spec.name];
        words.extend(self.spec.is_sharded.then_some("--sharded"));
        let password = self.context.insist("namespace create", || match self.run(&words)? {
            Ok(output) => password_in(&output).map(Some),
            Err(error) if error.contains(NAME_TAKEN) => {
                ensure!(self.open_creates > 0, "the deleted namespace {} exists", self.spec.name);
                self.open_creates -= 1;
                // The password of that attempt was never printed.
                let password = self.add_password()?;
                self.retire_password()?;
                Ok(Some(password))
            }
            Err(_) => {
                self.open_creates += 1;
                Ok(None)
            }
        })?;
        lock(&self.context.report).created += 1;
        Ok(password)
    }

    /// The attempt that succeeds changes the revision, after which delayed attempts are refused.
    pub fn add_password(&self) -> Result<String> {
        let mut again = None;
        self.context.insist("rotate-password", || {
            let mut words = vec!["namespace", "rotate-password", self.spec.name];
            words.extend(again.replace("--again"));
            self.run(&words)?.ok().as_ref().map(password_in).transpose()
        })
    }

    pub fn retire_password(&self) -> Result<()> {
        self.repeat(&["namespace", "rotate-password", self.spec.name, "--retire"])
    }

    /// A delayed attempt names the namespace by its ID, so it cannot delete a later one.
    pub fn delete(&self) -> Result<()> {
        let name = self.spec.name;
        let mut is_repeated = false;
        self.context.insist("namespace delete", || {
            let may_be_gone = std::mem::replace(&mut is_repeated, true);
            match self.run(&["namespace", "delete", name, "--confirm", name])? {
                Err(error) if error.contains(NAME_UNKNOWN) => {
                    ensure!(may_be_gone, "the namespace {name} is gone before its deletion");
                    Ok(Some(()))
                }
                output => Ok(output.ok().map(drop)),
            }
        })?;
        lock(&self.context.report).deleted += 1;
        Ok(())
    }

    /// Replaces `directory` by a backup of the whole cluster.
    pub fn back_up(&self, directory: &Path) -> Result<()> {
        self.context.insist("admin backup", || {
            if directory.exists() {
                std::fs::remove_dir_all(directory).context("removing a backup")?;
            }
            Ok(self.run(&["admin", "backup", &directory.to_string_lossy()])?.ok().map(drop))
        })
    }

    /// Gives the namespace the keys that `source` has in the backup. Only `replaces` allows it to
    /// have keys, apart from those of a failed attempt.
    pub fn restore(&self, directory: &Path, source: &str, replaces: bool) -> Result<()> {
        let directory = directory.to_string_lossy();
        let mut words = vec!["admin", "restore", &directory, "--namespace", self.spec.name];
        if source != self.spec.name {
            words.extend(["--from-namespace", source]);
        }
        if replaces || self.run(&words)?.is_err() {
            words.push("--replace");
            self.repeat(&words)?;
        }
        lock(&self.context.report).restored += 1;
        Ok(())
    }

    fn repeat(&self, words: &[&str]) -> Result<()> {
        self.context.insist(&words.join(" "), || Ok(self.run(words)?.ok().map(drop)))
    }

    /// Runs a command once, and adds its result to the observer's log.
    fn run(&self, words: &[&str]) -> Result<CommandOutput> {
        let app = &self.context.app;
        let mut command = app.cluster.admin_command();
        command.args(["--timeout", TIMEOUT, "-o", "json"]).args(words);
        let line = words.join(" ");
        let output = app.cluster.topology.on(Node::Observer, || command.output())?;
        let output = output.with_context(|| format!("starting `{line}`"))?;
        let errors = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        let event = format!("`{line}` ended with {}; {errors}", output.status);
        app.record(Node::Observer, &event)?;
        match output.status.code() {
            Some(0) => Ok(Ok(serde_json::from_slice(&output.stdout).context(event)?)),
            Some(code) if RETRIED_EXITS.contains(&code) => {
                lock(&self.context.report).failed_commands += 1;
                Ok(Err(errors))
            }
            _ => bail!(event),
        }
    }
}

fn password_in(output: &Value) -> Result<String> {
    Ok(output["password"].as_str().context("the output has no password")?.to_owned())
}
