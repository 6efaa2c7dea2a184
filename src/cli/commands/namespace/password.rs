//! `tandem namespace rotate-password`, and the generation of passwords.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use tandem_client::block_on;
use tandem_protocol::message::NamespacePassword;
use tandem_protocol::settings::{Namespace, PasswordHash};
use tandem_server::Exit;
use tandem_server::logins::hash_password;

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::{namespaces, status};

/// With letters and digits, that is 128 bits.
const RANDOM_CHARACTERS_MIN: usize = 22;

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
        let text = format!("{}{:032x}", NamespacePassword::PREFIX, u128::from_le_bytes(random()?));
        Ok(NewPassword::chosen(&text).expect("it has the prefix and 32 digits"))
    }

    /// Returns `None` unless the text can be a random password that needs no escaping in a URL. The
    /// hash has no salt, so a weak password could be recovered from a backup.
    pub fn chosen(text: &str) -> Option<NewPassword> {
        let random = text.strip_prefix(NamespacePassword::PREFIX)?;
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_".contains(it);
        let password = NamespacePassword::new(text.as_bytes())?;
        (random.len() >= RANDOM_CHARACTERS_MIN && random.chars().all(is_plain))
            .then(|| NewPassword { hash: hash_password(&password), text: text.to_owned() })
    }

    /// The URL has the address of the sidecars that listen on loopback, if they agree.
    pub fn url(&self, context: &CommandContext, name: &str) -> String {
        let sidecars = block_on(status::fetch(context, STATUS_TIMEOUT)).map(|it| it.sidecars);
        let running = sidecars.unwrap_or_default().into_iter().filter(|it| !it.is_silent);
        let addresses = running.filter_map(|it| it.report.address.parse::<SocketAddr>().ok());
        let mut local = Vec::from_iter(addresses.filter(|address| address.ip().is_loopback()));
        local.dedup();
        let address =
            if let [only] = local[..] { only.to_string() } else { DEFAULT_ADDRESS.to_owned() };
        format!("redis://{name}:{}@{address}", self.text)
    }

    pub fn print(&self, context: &CommandContext, name: &str) -> Result<Exit, CommandError> {
        let url = self.url(context, name);
        context.succeed(|| json!({ "name": name, "password": self.text, "url": url }), &url)
    }
}
