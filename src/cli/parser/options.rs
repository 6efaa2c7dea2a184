//! Groups of options that several commands share.
//!
//! The structs have no doc comments, because clap would use them as the help of the command.

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use tandem_client::WriteTo;

use super::values;

#[derive(Debug, clap::Args)]
#[group(multiple = false)]
pub struct KeyPrefixArgs {
    /// Include only keys that start with PREFIX [default: all keys]
    #[arg(value_name = "PREFIX")]
    pub positional: Option<OsString>,
    /// Same as the PREFIX argument.
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
}

impl KeyPrefixArgs {
    /// The prefix from either spelling. The empty prefix selects all keys.
    pub fn validate(self) -> Result<Bytes, String> {
        values::bytes("PREFIX", self.positional.or(self.prefix).unwrap_or_default())
    }
}

#[derive(Debug, clap::Args)]
pub struct TtlArgs {
    /// Expire the key after TIME, such as 30s, measured by the primary's clock [default: no expiry]
    #[arg(long, value_name = "TIME", value_parser = values::ttl)]
    pub ttl: Option<Duration>,
}

#[derive(Debug, clap::Args)]
pub struct AckModeArgs {
    /// Wait for every replica to acknowledge the write, or only for the primary. With `primary`,
    /// the write is lost if the primary fails before replicating it.
    #[arg(long, value_name = "REPLICAS", value_enum, default_value = "every")]
    ack: AckMode,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum AckMode {
    Every,
    Primary,
}

impl AckModeArgs {
    pub fn write_to(&self) -> WriteTo {
        match self.ack {
            AckMode::Every => WriteTo::Every,
            AckMode::Primary => WriteTo::Primary,
        }
    }
}

#[derive(Debug, clap::Args)]
pub struct LockArgs {
    /// TTL of the key: how long other clients wait if this process or its machine dies. At least
    /// 1s.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = values::lease_ttl)]
    pub ttl: Duration,
    /// Exit with 1 if another client still holds NAME after TIME; 0s tries once [default: wait
    /// indefinitely]
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    pub wait: Option<Duration>,
}

#[derive(Debug, clap::Args)]
pub struct HealthExitCodeArgs {
    /// Exit with 6 if key sets are under-replicated, or with 7 if any keys are unavailable.
    #[arg(long)]
    pub exit_code: bool,
}
