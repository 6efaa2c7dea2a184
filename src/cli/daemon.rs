//! `--role meta` and `--role server` without a command.

use tandem_protocol::types::ServerId;
use tandem_server::{Exit, startup};

use crate::command::{LocalTask, ValidatedTask};
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;

#[derive(Debug)]
pub struct RunMetaserverTask;

impl LocalTask for RunMetaserverTask {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        Ok(startup::metaserver(&globals.config, globals.id, &globals.overrides))
    }
}

#[derive(Debug)]
pub struct RunServerTask {
    pub id: ServerId,
}

impl RunServerTask {
    pub fn validate(globals: &GlobalOptions) -> Result<ValidatedTask, String> {
        match globals.id {
            Some(id @ 1..) => Ok(ValidatedTask::process(RunServerTask { id: ServerId(id) })),
            Some(0) | None => {
                Err("--role server requires --id N, where N is 1 or greater".to_owned())
            }
        }
    }
}

impl LocalTask for RunServerTask {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        Ok(startup::server(&globals.config, self.id, &globals.overrides))
    }
}
