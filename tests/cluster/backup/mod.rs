//! Backups, archives, restores and offline exports.

pub mod archive;
mod archive_size;
mod collections;
mod export;
mod full_backups;
mod leases;
mod order;
mod paged_values;
mod restore;
mod revisions;
mod transactions;
