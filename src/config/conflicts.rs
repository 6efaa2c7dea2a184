//! Checks that no two processes use the same address or state directory.
//!
//! Addresses must be unique across the cluster. State directories conflict only on the same
//! machine. So does `0.0.0.0`, which binds its port on every interface. Only the metaserver and the
//! servers that it spawns are known to share a machine.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use toml::Spanned;

use super::Address;
use super::error::{ConfigError, ConfigSource};

/// The addresses and the state directory of one process.
pub(super) struct ProcessResources {
    /// The process's name in error messages.
    pub name: String,
    /// The process's section in the file.
    pub section: &'static str,
    /// Whether the process is known to run on the metaserver's machine.
    pub on_metaserver_host: bool,
    /// The listen addresses, each with its TOML key.
    pub listen: Vec<(&'static str, Spanned<Address>)>,
    /// The advertised addresses, each with its TOML key.
    pub advertise: Vec<(&'static str, Spanned<Address>)>,
    pub state: Spanned<PathBuf>,
}

/// Checks that all processes can run at the same time.
///
/// # Errors
/// Two processes conflict. The error describes the first conflict in the file.
pub(super) fn check_conflicts(
    source: ConfigSource<'_>,
    processes: &[ProcessResources],
) -> Result<(), ConfigError> {
    let mut taken = UsedResources::default();
    for (index, process) in processes.iter().enumerate() {
        check_within(source, process)?;
        if taken.may_conflict(process) {
            processes[..index]
                .iter()
                .try_for_each(|earlier| check_pair(source, earlier, process))?;
        }
        taken.add(process);
    }
    Ok(())
}

/// The addresses and directories of all earlier processes, so that the check takes linear time.
#[derive(Default)]
struct UsedResources<'a> {
    listen: HashSet<&'a Address>,
    advertise: HashSet<&'a Address>,
    /// On the metaserver's machine: all ports, the wildcard ports, and the state directories.
    ports: HashSet<u16>,
    any: HashSet<u16>,
    states: HashSet<&'a Path>,
}

impl<'a> UsedResources<'a> {
    /// Whether `process` may conflict with an earlier process.
    fn may_conflict(&self, process: &ProcessResources) -> bool {
        let listens = |it: &AddressSetting| {
            let address = it.1.get_ref();
            let port = address.port();
            let shared = process.on_metaserver_host
                && (self.any.contains(&port) || is_wildcard(address) && self.ports.contains(&port));
            shared || self.listen.contains(address)
        };
        process.listen.iter().any(listens)
            || process.advertise.iter().any(|it| self.advertise.contains(it.1.get_ref()))
            || process.on_metaserver_host && self.states.contains(process.state.get_ref().as_path())
    }

    fn add(&mut self, process: &'a ProcessResources) {
        let listen = || process.listen.iter().map(|it| it.1.get_ref());
        self.listen.extend(listen());
        self.advertise.extend(process.advertise.iter().map(|it| it.1.get_ref()));
        if process.on_metaserver_host {
            self.ports.extend(listen().map(Address::port));
            self.any.extend(listen().filter(|it| is_wildcard(it)).map(Address::port));
            self.states.insert(process.state.get_ref());
        }
    }
}

/// Checks that two processes can run at once.
fn check_pair(
    source: ConfigSource<'_>,
    earlier: &ProcessResources,
    process: &ProcessResources,
) -> Result<(), ConfigError> {
    let shared = process.on_metaserver_host && earlier.on_metaserver_host;
    let listen = pairs(&earlier.listen, &process.listen)
        .find(|(a, b)| collide(a.1.get_ref(), b.1.get_ref(), shared));
    let dialled =
        pairs(&earlier.advertise, &process.advertise).find(|(a, b)| a.1.get_ref() == b.1.get_ref());
    if let Some((taken, claim)) = listen.or(dialled) {
        return Err(conflict_error(source, process, claim, earlier, taken));
    }
    if shared && earlier.state.get_ref() == process.state.get_ref() {
        return Err(source.error(
            &process.state.span(),
            &format!("{}.state", process.section),
            format!(
                "{} is already the state directory of {} on line {}",
                process.state.get_ref().display(),
                earlier.name,
                source.line(&earlier.state.span())
            ),
            "give each process its own directory",
        ));
    }
    Ok(())
}

type AddressSetting = (&'static str, Spanned<Address>);

/// Checks that the addresses of one process differ.
fn check_within(source: ConfigSource<'_>, process: &ProcessResources) -> Result<(), ConfigError> {
    for claims in [&process.listen, &process.advertise] {
        for (index, claim) in claims.iter().enumerate() {
            let taken =
                claims[..index].iter().find(|a| collide(a.1.get_ref(), claim.1.get_ref(), true));
            if let Some(taken) = taken {
                return Err(conflict_error(source, process, claim, process, taken));
            }
        }
    }
    Ok(())
}

fn pairs<'a>(
    a: &'a [AddressSetting],
    b: &'a [AddressSetting],
) -> impl Iterator<Item = (&'a AddressSetting, &'a AddressSetting)> {
    a.iter().flat_map(move |a| b.iter().map(move |b| (a, b)))
}

/// Whether two listen addresses conflict. `shared` means that they are on the same machine.
fn collide(a: &Address, b: &Address, shared: bool) -> bool {
    if is_wildcard(a) || is_wildcard(b) { shared && a.port() == b.port() } else { a == b }
}

/// Whether the address is a wildcard, which binds its port on every interface.
fn is_wildcard(address: &Address) -> bool {
    address.ip().is_some_and(|it| it.ip().is_unspecified())
}

fn conflict_error(
    source: ConfigSource<'_>,
    process: &ProcessResources,
    claim: &AddressSetting,
    earlier: &ProcessResources,
    taken: &AddressSetting,
) -> ConfigError {
    let key = format!("{}.{}", process.section, claim.0);
    let line = source.line(&taken.1.span());
    let problem =
        format!("{} is already used by {} on line {line}", claim.1.get_ref(), earlier.name);
    source.error(&claim.1.span(), &key, problem, "give each listener its own address or port")
}
