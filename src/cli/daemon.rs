//! `--role meta` and `--role server` without a command.

use tandem_protocol::types::ServerId;
use tandem_server::{Exit, startup};

use crate::command::{LocalTask, Task};
use crate::failure::CommandError;
use crate::parser::globals::Globals;

#[derive(Debug)]
pub struct Metaserver;

impl LocalTask for Metaserver {
    fn run(&self, globals: &Globals) -> Result<Exit, CommandError> {
        Ok(startup::metaserver(&globals.config, globals.id, &globals.overrides))
    }
}

#[derive(Debug)]
pub struct Server {
    pub id: ServerId,
}

impl Server {
    pub fn validate(globals: &Globals) -> Result<Task, String> {
        match globals.id {
            Some(id @ 1..) => Ok(Task::process(Server { id: ServerId(id) })),
            Some(0) | None => {
                Err("--role server requires --id N, where N is 1 or greater".to_owned())
            }
        }
    }
}

impl LocalTask for Server {
    fn run(&self, globals: &Globals) -> Result<Exit, CommandError> {
        Ok(startup::server(&globals.config, self.id, &globals.overrides))
    }
}
