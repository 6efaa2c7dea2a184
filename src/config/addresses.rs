//! Checks that no two processes use the same address or the same state folder.
//!
//! Addresses must differ in the whole cluster. State folders conflict only on one machine, and so
//! does `0.0.0.0`, which takes the port of every address there. Only the metaserver and the servers
//! that it spawns are known to share a machine.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use toml::Spanned;

use super::Address;
use super::error::{ConfigError, Source};

/// The addresses and the folder of one process.
pub(super) struct Party {
    /// Its name in messages.
    pub name: String,
    /// Its section in the file.
    pub section: &'static str,
    /// Whether it certainly runs on the metaserver's machine.
    pub beside_meta: bool,
    /// Where it listens, with the key of each address.
    pub listen: Vec<(&'static str, Spanned<Address>)>,
    /// Where it is dialled, with the key of each address.
    pub advertise: Vec<(&'static str, Spanned<Address>)>,
    pub state: Spanned<PathBuf>,
}

/// Checks that all parties can run at once.
///
/// # Errors
/// Two parties conflict; the error names the first conflict in the file.
pub(super) fn check_parties(source: Source<'_>, parties: &[Party]) -> Result<(), ConfigError> {
    let mut taken = Taken::default();
    for (index, party) in parties.iter().enumerate() {
        check_within(source, party)?;
        if taken.excludes(party) {
            parties[..index].iter().try_for_each(|earlier| check_pair(source, earlier, party))?;
        }
        taken.add(party);
    }
    Ok(())
}

/// The addresses and folders of all earlier parties, so that the check takes linear time.
#[derive(Default)]
struct Taken<'a> {
    listen: HashSet<&'a Address>,
    advertise: HashSet<&'a Address>,
    /// On the metaserver's machine: all ports, those of every address, and folders.
    ports: HashSet<u16>,
    any: HashSet<u16>,
    states: HashSet<&'a Path>,
}

impl<'a> Taken<'a> {
    /// Whether `party` may collide with an earlier one.
    fn excludes(&self, party: &Party) -> bool {
        let listens = |it: &Claim| {
            let address = it.1.get_ref();
            let port = address.port();
            let shared = party.beside_meta
                && (self.any.contains(&port) || is_any(address) && self.ports.contains(&port));
            shared || self.listen.contains(address)
        };
        party.listen.iter().any(listens)
            || party.advertise.iter().any(|it| self.advertise.contains(it.1.get_ref()))
            || party.beside_meta && self.states.contains(party.state.get_ref().as_path())
    }

    fn add(&mut self, party: &'a Party) {
        let listen = || party.listen.iter().map(|it| it.1.get_ref());
        self.listen.extend(listen());
        self.advertise.extend(party.advertise.iter().map(|it| it.1.get_ref()));
        if party.beside_meta {
            self.ports.extend(listen().map(Address::port));
            self.any.extend(listen().filter(|it| is_any(it)).map(Address::port));
            self.states.insert(party.state.get_ref());
        }
    }
}

/// Checks that two processes can run at once.
fn check_pair(source: Source<'_>, earlier: &Party, party: &Party) -> Result<(), ConfigError> {
    let shared = party.beside_meta && earlier.beside_meta;
    let listen = pairs(&earlier.listen, &party.listen)
        .find(|(a, b)| collide(a.1.get_ref(), b.1.get_ref(), shared));
    let dialled =
        pairs(&earlier.advertise, &party.advertise).find(|(a, b)| a.1.get_ref() == b.1.get_ref());
    if let Some((taken, claim)) = listen.or(dialled) {
        return Err(taken_error(source, party, claim, earlier, taken));
    }
    if shared && earlier.state.get_ref() == party.state.get_ref() {
        return Err(source.error(
            &party.state.span(),
            &format!("{}.state", party.section),
            format!(
                "{} is already the state directory of {} on line {}",
                party.state.get_ref().display(),
                earlier.name,
                source.line(&earlier.state.span())
            ),
            "give each process its own directory",
        ));
    }
    Ok(())
}

type Claim = (&'static str, Spanned<Address>);

/// Checks that the addresses of one process differ.
fn check_within(source: Source<'_>, party: &Party) -> Result<(), ConfigError> {
    for claims in [&party.listen, &party.advertise] {
        for (index, claim) in claims.iter().enumerate() {
            let taken =
                claims[..index].iter().find(|a| collide(a.1.get_ref(), claim.1.get_ref(), true));
            if let Some(taken) = taken {
                return Err(taken_error(source, party, claim, party, taken));
            }
        }
    }
    Ok(())
}

fn pairs<'a>(a: &'a [Claim], b: &'a [Claim]) -> impl Iterator<Item = (&'a Claim, &'a Claim)> {
    a.iter().flat_map(move |a| b.iter().map(move |b| (a, b)))
}

/// Whether two processes, on one machine if `shared`, cannot both listen.
fn collide(a: &Address, b: &Address, shared: bool) -> bool {
    if is_any(a) || is_any(b) { shared && a.port() == b.port() } else { a == b }
}

/// Whether the address is a wildcard, which takes the port of every address.
fn is_any(address: &Address) -> bool {
    address.ip().is_some_and(|it| it.ip().is_unspecified())
}

fn taken_error(
    source: Source<'_>,
    party: &Party,
    claim: &Claim,
    earlier: &Party,
    taken: &Claim,
) -> ConfigError {
    source.error(
        &claim.1.span(),
        &format!("{}.{}", party.section, claim.0),
        format!(
            "{} is already used by {} on line {}",
            claim.1.get_ref(),
            earlier.name,
            source.line(&taken.1.span())
        ),
        "give each listener its own address or port",
    )
}
