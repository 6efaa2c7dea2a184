//! The namespaces in the status, and in `tandem namespace list`.

use std::cmp::Reverse;

use tandem_protocol::message::{NamespaceStatus, Overview};
use tandem_server::status::KeySetCondition;
use tandem_server::status::namespaces::key_set_fault;

use super::columns::Align::{Left, Right};
use super::columns::{self, Column};
use super::table::bytes;

/// `status` shows this many.
const SHOWN_MAX: usize = 20;

const HEADER: [Column; 9] = [
    ("namespace", Left),
    ("key set", Right),
    ("used", Right),
    ("size", Right),
    ("caches", Left),
    ("connections", Right),
    ("commands/s", Right),
    ("errors/min", Right),
    ("slow/min", Right),
];

/// The namespaces that are full or have a failing key set, and then the largest.
pub(super) fn section(overview: &Overview) -> String {
    let mut shown = Vec::from_iter(&overview.namespaces);
    if shown.is_empty() {
        return String::new();
    }
    let sets = KeySetCondition::of_all(overview);
    shown.sort_by_cached_key(|it| {
        Reverse((it.size.fills(&it.options), key_set_fault(it, &sets).is_some(), it.size.bytes))
    });
    let more = match shown.split_off(shown.len().min(SHOWN_MAX)).len() {
        0 => String::new(),
        count => format!("and {count} more; see `tandem namespace list`\n"),
    };
    shown.sort_by_key(|it| &it.name);
    format!("\n{}{more}", table(overview, shown.into_iter()))
}

/// One line for each namespace, and then one for each that needs attention.
pub fn table<'a>(
    overview: &Overview,
    namespaces: impl Iterator<Item = &'a NamespaceStatus> + Clone,
) -> String {
    let rows =
        namespaces.clone().map(|NamespaceStatus { name, key_set, options, size, activity }| {
            let caches = Vec::from_iter(options.cache_databases.iter().map(u8::to_string));
            vec![
                name.clone(),
                key_set.map_or("all".to_owned(), |set| set.0.to_string()),
                bytes(size.bytes),
                options.bytes_max.map_or("-".to_owned(), bytes),
                if caches.is_empty() { "-".to_owned() } else { format!("db {}", caches.join(",")) },
                activity.connections.to_string(),
                activity.commands_per_second.to_string(),
                activity.errors_per_minute.to_string(),
                activity.slow_commands_per_minute.to_string(),
            ]
        });
    let mut text = columns::render(&HEADER, rows);
    let capacity = overview.spaces.iter().map(|(_, space)| space.capacity).min();
    let sets = KeySetCondition::of_all(overview);
    for namespace in namespaces {
        let NamespaceStatus { name, key_set, options, size, .. } = namespace;
        if let Some(fault) = key_set_fault(namespace, &sets) {
            text += &format!("AFFECTED: {name}: {fault}.\n");
        }
        if size.fills(options) {
            text += &format!(
                "FULL: {name} refuses its applications' writes that add data. Delete keys, or run \
                 `tandem namespace set {name} --size SIZE`.\n"
            );
        }
        if key_set.is_some() && capacity.is_some_and(|capacity| size.bytes > capacity / 3) {
            text += &format!(
                "LARGE: {name} takes over a third of a server. Spread it over all servers with \
                 `tandem namespace reshard {name} --sharded on`, which needs space for a copy.\n"
            );
        }
        if options.is_offline {
            text += &format!(
                "OFFLINE: {name} is being resharded. If `tandem namespace reshard` has been \
                 interrupted, run it again.\n"
            );
        }
    }
    text
}
