//! `tandem lease grant`: creates a named lease.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use humantime::format_duration;
use serde_json::json;
use tandem_client::block_on;
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::{Exit, print_stderr};

use crate::command::{CliCommand, ClientTask, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
use crate::parser::values;

const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// Create a named lease.
///
/// Exits with 1 if the lease already exists. Unlike in etcdctl, the argument is a name and not
/// a TTL, so a numeric name requires an explicit --ttl.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the new lease.
    #[arg(value_name = "NAME")]
    lease: OsString,
    /// Time until the lease expires unless it is renewed. At least 1s [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = values::lease_ttl)]
    ttl: Option<Duration>,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        // In etcdctl the argument is the TTL, so such a name is probably a mistake.
        let name = self.lease.display();
        if self.ttl.is_none() && is_number(&self.lease) {
            return Err(format!(
                "`lease grant` takes a lease name, but {name} looks like a TTL\n\n  \
                 For a TTL of {name} seconds: tandem lease grant NAME --ttl {name}s\n  \
                 For a lease named {name}: tandem lease grant {name} --ttl {}s",
                DEFAULT_TTL.as_secs()
            ));
        }
        if self.ttl.is_none() && is_duration(&self.lease) {
            return Err(format!(
                "`lease grant` takes a lease name, but {name} looks like a TTL; write `tandem \
                 lease grant NAME --ttl {name}`, or pass --ttl to use {name} as the name"
            ));
        }
        let name = values::bytes("NAME", self.lease)?;
        let ttl = self.ttl.unwrap_or(DEFAULT_TTL);
        Ok(ValidatedTask::client(LeaseGrantTask { name, ttl }))
    }
}

fn is_duration(word: &OsString) -> bool {
    word.to_str().is_some_and(|it| humantime::parse_duration(it).is_ok())
}

fn is_number(word: &OsString) -> bool {
    !word.is_empty() && word.as_bytes().iter().all(u8::is_ascii_digit)
}

#[derive(Debug)]
struct LeaseGrantTask {
    name: Key,
    ttl: Duration,
}

impl ClientTask for LeaseGrantTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let LeaseGrantTask { ref name, ttl } = *self;
        if block_on(context.session().grant_lease(name.clone(), ttl))?.is_none() {
            print_stderr(format_args!("tandem: lease {} already exists", text::in_quotes(name)));
            return Ok(Exit::NotFound);
        }
        let json = || json!({ "lifetime_ms": ttl.as_millis() as u64 });
        context.succeed(json, &format!("lease granted, TTL {}", format_duration(ttl)))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a TTL in etcdctl's position is never taken for the name of a lease.
    //! Method: parse names that look like TTLs, with and without `--ttl`.

    use super::*;
    use crate::parser::testing::{client, error, task};

    #[test]
    fn a_numeric_lease_name_requires_an_explicit_ttl() {
        let message = error("lease grant 60");
        assert!(message.contains("tandem lease grant NAME --ttl 60s"), "{message}");
        assert!(message.contains("tandem lease grant 60 --ttl 30s"), "{message}");
        assert!(error("lease grant 5m").contains("NAME --ttl 5m"));
        let grant = LeaseGrantTask { name: "60".into(), ttl: Duration::from_secs(30) };
        assert_eq!(task("lease grant 60 --ttl 30s"), client(grant));
    }
}
