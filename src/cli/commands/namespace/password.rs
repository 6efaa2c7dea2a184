//! `tandem namespace rotate-password`, and the generation of passwords.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use tandem_client::block_on;
use tandem_protocol::identity::IdentityRole;
use tandem_protocol::message::{NamespacePassword, Revocations, SidecarStatus};
use tandem_protocol::settings::{Namespace, PasswordHash};
use tandem_server::logins::hash_password;
use tandem_server::{Exit, print_stderr};

use crate::command::{ClientTask, TaskProfile};
use crate::commands::setup::node_sidecars;
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::{namespaces, status};

const DEFAULT_ADDRESS: &str = "127.0.0.1:6379";

/// The password is printed even if the metaserver has just failed.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Add a new password, or retire the previous one.
///
/// Prints a URL with a new password. Both passwords work until you run the command again with
/// --retire, which closes the connections that use the previous one.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the namespace.
    name: String,
    /// Retire the previous password, after the applications have switched.
    #[arg(long)]
    retire: bool,
    /// Replace the new password of an unfinished rotation, and keep the previous one.
    #[arg(long, conflicts_with = "retire")]
    again: bool,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let name = &self.name;
        if self.retire {
            namespaces::update(context, name, |namespace| {
                namespace.passwords.drain(..namespace.passwords.len().saturating_sub(1));
                Ok(())
            })?;
            return context
                .succeed(|| json!({ "name": name }), "only the newest password is valid");
        }
        let password = NewPassword::generate()?;
        namespaces::update(context, name, |namespace| {
            if namespace.passwords.len() >= Namespace::PASSWORDS_MAX && !self.again {
                return Err(CommandError::refused(
                    "a rotation is in progress; finish it with --retire, or use --again to replace \
                     its new password".to_owned()));
            }
            namespace.passwords.truncate(Namespace::PASSWORDS_MAX - 1);
            namespace.passwords.push(password.hash);
            Ok(())
        })?;
        password.print(context, name)
    }
}

pub struct NewPassword {
    pub text: String,
    pub hash: PasswordHash,
}

pub fn random<const BYTES: usize>() -> Result<[u8; BYTES], CommandError> {
    let mut bytes = [0; BYTES];
    let failed = |_| CommandError::usage("cannot get random bytes from the kernel".to_owned());
    aws_lc_rs::rand::fill(&mut bytes).map_err(failed)?;
    Ok(bytes)
}

impl NewPassword {
    pub fn generate() -> Result<NewPassword, CommandError> {
        let text = format!("{}{}", NamespacePassword::PREFIX, NewPassword::random_digits()?);
        Ok(NewPassword::chosen(&text).expect("it has the prefix and 32 digits"))
    }

    /// 128 random bits in hexadecimal.
    pub fn random_digits() -> Result<String, CommandError> {
        Ok(format!("{:032x}", u128::from_le_bytes(random()?)))
    }

    /// Returns `None` unless the text can be a random password that needs no escaping in a URL. The
    /// hash has no salt, so a weak password could be recovered from a backup.
    pub fn chosen(text: &str) -> Option<NewPassword> {
        let random = text.strip_prefix(NamespacePassword::PREFIX)?;
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_".contains(it);
        let password = NamespacePassword::new(text.as_bytes())?;
        (random.len() >= NamespacePassword::RANDOM_CHARACTERS_MIN && random.chars().all(is_plain))
            .then(|| NewPassword { hash: hash_password(&password), text: text.to_owned() })
    }

    /// The URL names a node sidecar if the cluster has them, because every host can reach those.
    pub fn url(&self, context: &CommandContext, name: &str) -> String {
        let sidecars = block_on(status::fetch(context, STATUS_TIMEOUT)).map(|it| it.sidecars);
        let mut running = sidecars.unwrap_or_default();
        running.retain(|sidecar| !sidecar.is_silent);
        if let Some(old) = running.iter().find(|it| it.report.version.starts_with("0.2.")) {
            print_stderr(format_args!(
                "tandem: warning: the sidecar on {} runs version {}, and may put this application \
                 into the shared keyspace; upgrade it first",
                old.report.host.escape_debug(),
                old.report.version.escape_debug()
            ));
        }
        // The sidecars of a new cluster may not have reported yet.
        let configured = || context.config.cluster().and_then(node_sidecars::first_address);
        match node_address(&running).or_else(configured) {
            Some(address) => format!("rediss://{name}:{}@{address}", self.text),
            None => format!("redis://{name}:{}@{}", self.text, local_address(&running)),
        }
    }

    pub fn print(&self, context: &CommandContext, name: &str) -> Result<Exit, CommandError> {
        let url = self.url(context, name);
        context.succeed(|| json!({ "name": name, "password": self.text, "url": url }), &url)
    }
}

/// The address of the first node sidecar. It reports the host that its certificate names.
fn node_address(sidecars: &[SidecarStatus]) -> Option<String> {
    let identity = Revocations::holder(IdentityRole::Client.name(), node_sidecars::CLIENT);
    let nodes = sidecars.iter().filter(|sidecar| sidecar.identity == identity);
    let addresses = nodes.filter_map(|SidecarStatus { report, .. }| {
        let port = report.address.parse::<SocketAddr>().ok()?.port();
        let ip = report.host.parse().map(|ip| SocketAddr::new(ip, port).to_string());
        Some(ip.unwrap_or_else(|_| format!("{}:{port}", report.host)))
    });
    addresses.min()
}

/// The address of the sidecars that listen on loopback, if they agree.
fn local_address(sidecars: &[SidecarStatus]) -> String {
    let addresses = sidecars.iter().filter_map(|it| it.report.address.parse::<SocketAddr>().ok());
    let mut local = Vec::from_iter(addresses.filter(|address| address.ip().is_loopback()));
    local.sort_unstable_by_key(|address| (address.to_string() != DEFAULT_ADDRESS, *address));
    local.first().map_or(DEFAULT_ADDRESS.to_owned(), SocketAddr::to_string)
}
