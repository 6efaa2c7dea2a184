//! The namespaces whose applications get errors.

use tandem_protocol::message::{NamespaceStatus, Overview};

use super::{Problem, ProblemKind};

/// A problem names this many.
const NAMES_MAX: usize = 5;

pub(super) fn find(overview: &Overview) -> impl Iterator<Item = Problem> {
    let names = |is_affected: fn(&&NamespaceStatus) -> bool| {
        let all = overview.namespaces.iter().filter(is_affected);
        let mut names = Vec::from_iter(all.take(NAMES_MAX + 1).map(|it| it.name.as_str()));
        names.iter_mut().skip(NAMES_MAX).for_each(|name| *name = "and others");
        Some(names.join(", ")).filter(|text| !text.is_empty())
    };
    let full = names(|it| it.size.fills(&it.options)).map(|names| {
        let summary = format!("Full namespaces refuse writes that add data: {names}.");
        let remedy = "Delete keys, or run `tandem namespace set NAME --size SIZE`.";
        Problem::critical(ProblemKind::NamespaceFull, "namespace-full", summary, remedy)
    });
    let offline = names(|it| it.options.is_offline).map(|names| {
        let summary = format!("Namespaces are offline while they are resharded: {names}.");
        let remedy = "If `tandem namespace reshard` has been interrupted, run it again.";
        Problem::critical(ProblemKind::NamespaceOffline, "namespace-offline", summary, remedy)
    });
    full.into_iter().chain(offline)
}
